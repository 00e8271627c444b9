package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/mount/ioprofile"
	"github.com/benchfs/benchfs/test/support/hosts"
)

// programPrelude precedes the script of a [program]. $OWN is a name in the file system for this group and host, $NEXT
// is that of the next host, and $INPUT holds the [realInput].
//
// $GATE is a local file that the benchmark keeps locked until it starts the clock. A rank that is ready appends a
// byte, and waits for the lock.
const programPrelude = `export OWN=$A/%[1]s.$RANK NEXT=$A/%[1]s.%d LOCAL_RANK=%d SEED=%d INPUT=%q GATE=%q
	export OPENBLAS_NUM_THREADS=1 # idle threads would spin
	await_gate() { echo >>"$GATE"; flock --shared "$GATE" true; }
`

func (s *site) runScripts(st step, gate string) error {
	p := st.program
	seed := s.workload.seed
	return inParallel(siteHosts*p.ranks, func(rank int) error {
		host := rank / p.ranks
		prelude := fmt.Sprintf(programPrelude, st.group, (host+1)%siteHosts, rank%p.ranks, seed, s.inputDir(seed), gate)
		_, err := s.runOn(host, prelude+p.script, s.timeout)
		return err
	})
}

// runProgram measures the time from the opening of the gate until the last rank has exited.
func (s *site) runProgram(st step) (sample, error) {
	p := st.program
	if st.row == "" {
		err := s.runScripts(st, "")
		if err != nil && p.isCheck && !isBenchFS(s.system.name) { // the others promise no coherent caches
			time.Sleep(peerCacheTime)
			err = s.runScripts(st, "")
		}
		s.lastUse = time.Now()
		return sample{}, err
	}

	gate, err := os.CreateTemp(s.Home, "gate")
	if err != nil {
		return sample{}, err
	}
	defer gate.Close()
	if err := errors.Join(gate.Chmod(0o666), unix.Flock(int(gate.Fd()), unix.LOCK_EX)); err != nil {
		return sample{}, err
	}
	done := make(chan error, 1)
	go func() { done <- s.runScripts(st, gate.Name()) }()
	finish := sync.OnceValue(func() error {
		err := errors.Join(unix.Flock(int(gate.Fd()), unix.LOCK_UN), <-done)
		s.lastUse = time.Now()
		return err
	})
	err = poll(func() error {
		info, err := gate.Stat()
		if err == nil && int(info.Size()) < siteHosts*p.ranks && len(done) == 0 {
			return errors.New("not all ranks have reached the gate")
		}
		return err
	})
	if err != nil || len(done) > 0 {
		return sample{}, errors.Join(errors.New("start ranks"), err, finish())
	}
	result, err := s.measure(s, st, finish)
	if err != nil {
		_ = finish() // no rank may run into the next row
		return sample{}, err
	}
	result.Ops = siteHosts * p.ranks * p.ops
	result.Seed = s.workload.seed
	return result, nil
}

const (
	// profileTimeout exceeds the interval at which a mount saves its profile. It saves none if nothing has changed.
	profileTimeout = 3300 * time.Millisecond
	// profileSaveTime is how much older than its file a profile's counters may be.
	profileSaveTime = 50 * time.Millisecond
)

// addIOProfiles adds what the mounts have recorded for the job's report, once that includes the last step.
func (s *site) addIOProfiles(c *counters) error {
	c.fuse = map[string]float64{}
	for i, h := range s.Hosts {
		p, err := s.awaitIOProfile(h)
		if err != nil {
			return fmt.Errorf("read I/O profile of %s: %w", h.Name, err)
		}
		c.waiting[i] = p.Waiting
		for op, stats := range p.Ops {
			c.fuse[op] += float64(stats.Count)
		}
	}
	return nil
}

func (s *site) awaitIOProfile(h *hosts.Host) (*ioprofile.Profile, error) {
	name := ""
	for _, p := range h.Find(hosts.Mount) {
		if i := slices.Index(p.Args, "--profile"); i >= 0 {
			name = fmt.Sprintf("/proc/%d/root%s", p.PID, p.Args[i+1])
		}
	}
	if name == "" {
		return nil, errors.New("no mount has --profile")
	}
	for time.Since(s.lastUse) < profileTimeout {
		if info, err := os.Stat(name); err == nil && info.ModTime().Sub(s.lastUse) > profileSaveTime {
			break
		}
		time.Sleep(20 * time.Millisecond)
	}
	data, err := os.ReadFile(name)
	if err != nil {
		return nil, err
	}
	return ioprofile.Parse(data)
}
