package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/benchfs/benchfs/test/support/hosts"
)

const siteHosts = 3

// site is a [deployment] on several hosts, each with a server and a mount of an ordinary user.
type site struct {
	*trial
	*hosts.Site // nil until start
	ranks       [siteHosts][]net.Conn
	lastUse     time.Time // when the last program ended
}

func newSite(t *trial) deployment { return &site{trial: t} }

func (s *site) binDir() string { return s.dir + "/bin" }

// runOn runs a script on the host of a rank. The job's variables are defined once it has started.
func (s *site) runOn(rank int, script string, timeout time.Duration) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	const format = `export RANK=%d REPLICAS=%d MNT=$TMPDIR/fs A=$TMPDIR/fs/work B=$TMPDIR/fs/work LC_ALL=C
		[ ! -e job.env ] || . ./job.env
		exec bash -euo pipefail -c '%s'`
	quoted := strings.ReplaceAll(script, "'", `'\''`)
	out, err := s.Hosts[rank].Run(ctx, fmt.Sprintf(format, rank, s.system.replicas, quoted))
	if err != nil {
		return "", errors.Join(ctx.Err(), fmt.Errorf("%s: failed on %s: %s", script, s.Hosts[rank].Name, tail(out)))
	}
	return out, nil
}

func (s *site) runOnAll(script string, timeout time.Duration) error {
	return inParallel(siteHosts, func(rank int) error {
		_, err := s.runOn(rank, script, timeout)
		return err
	})
}

func (s *site) run(script string) (string, error) { return s.runOn(0, script, s.timeout) }

func (s *site) administer(script string) (string, error) { return s.runOn(0, script, time.Minute) }

// settleTime keeps what servers do after their start, and after the kernel has dropped its caches, out of the next row.
const settleTime = time.Second

func (s *site) start() (err error) {
	// The user may have no access to the directories of the programs.
	install := shell{}.with("BIN="+s.binDir(), "PATH="+s.system.searchPath())
	script := `mkdir "$BIN"; for p in ` + s.system.needs + `; do cp "$(command -v $p)" "$BIN"; done`
	if _, err := install.run(script); err != nil {
		return err
	}
	s.Site, err = hosts.Open(hosts.Config{Hosts: siteHosts, Bin: s.binDir(), Delay: s.system.delay})
	if err != nil {
		return err
	}
	if err := errors.Join(os.Symlink(s.Self(), s.Home+"/peerbench"), s.checkDelay()); err != nil {
		return err
	}
	// The first writes open connections, which no row should pay for.
	const prepare = `echo ready | dd of="$A/.ready$RANK" conv=fsync status=none`
	for _, script := range slices.Concat(s.system.launch, []string{prepare}) {
		if err := s.runOnAll(launchPrelude+script, 2*time.Minute); err != nil {
			return err
		}
	}
	s.lastUse = time.Now()
	// The ranks start while the servers settle.
	settled := time.After(settleTime)
	err = errors.Join(inParallel(siteHosts, s.startRanks), s.syncDisk())
	<-settled
	return err
}

func (s *site) checkDelay() error {
	if s.system.delay == 0 {
		return nil
	}
	rtt, err := s.Hosts[0].MeasureRTT(s.Hosts[1])
	if err != nil {
		return err
	}
	log.Printf("  round-trip time: %v", rtt.Round(time.Microsecond))
	if want := 2 * s.system.delay; rtt < want || rtt > 2*want {
		return fmt.Errorf("want a round-trip time of about %v, got %v", want, rtt)
	}
	return nil
}

// emptyCaches leaves the mounts running, as in a job.
func (s *site) emptyCaches() error {
	var dirs []string
	for _, h := range s.Hosts {
		dirs = append(dirs, h.Scratch.Dir)
	}
	if err := s.evictCaches(append(dirs, s.Shared.Dir)...); err != nil {
		return err
	}
	defer time.Sleep(settleTime)
	// Programs are not what a cold row should read from the disk.
	return s.runOnAll(`cat $(command -v ./peerbench `+s.system.needs+`) >/dev/null`, time.Minute)
}

func (s *site) readCounters() (c counters, _ error) {
	if !isBenchFS(s.system.name) {
		return c, nil
	}
	if s.system.name == pausedSystem {
		if err := s.addIOProfiles(&c); err != nil {
			return c, err
		}
	}
	replies, err := s.callRanks(task{Op: opCountRPCs, Hosts: []int{0}, Ranks: 1}, true)
	c.rpcs = replies[0].RPCs
	c.raftIndex = replies[0].RaftIndex
	return c, err
}

func (s *site) readUsage() (u usage, err error) {
	for _, h := range s.Hosts {
		sent, err := h.CountSentBytes()
		if err := errors.Join(err, u.addHost(s.listDaemons(h))); err != nil {
			return u, err
		}
		u.sentBytes += sent
	}
	return u, nil
}

// listDaemons returns the PIDs of a host's servers and mount.
func (s *site) listDaemons(h *hosts.Host) (pids []int) {
	for _, p := range h.ListProcesses() {
		program, _, _ := strings.Cut(p.Args[0], " ") // some peers set a title
		isPeer := p.Role == hosts.Task && slices.Contains(strings.Fields(s.system.needs), filepath.Base(program))
		if isPeer || p.Role == hosts.Daemon || p.Role == hosts.Mount {
			pids = append(pids, p.PID)
		}
	}
	return pids
}

func (s *site) verify() error {
	for _, h := range s.Hosts {
		if s.system.name != "local" && !slices.Contains(h.ListMounts(), s.Temp+"/fs") {
			return fmt.Errorf("%s has no FUSE mount", h.Name)
		}
	}
	if isBenchFS(s.system.name) {
		return errors.Join(checkReplicas(s.administer, s.system.replicas), checkNetworkPath(s.administer))
	}
	_, err := s.administer(s.system.check)
	return err
}

func (s *site) readLog() (text []byte) {
	if s.Site != nil {
		text, _ = os.ReadFile(s.Home + "/log") // missing if there is no daemon
	}
	return text
}

func (s *site) stop() (err error) {
	if s.Site != nil {
		_ = s.runOnAll(`fusermount3 -uz "$MNT"; sleep 0.2`, 5*time.Second) // lets JuiceFS remove its socket from /tmp
		err = s.Close()
	}
	for _, conn := range slices.Concat(s.ranks[:]...) {
		_ = conn.Close() // already closed if a call has failed
	}
	return errors.Join(err, os.RemoveAll(s.binDir()))
}
