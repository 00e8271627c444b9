package main

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/support/proctree"
	"github.com/benchfs/benchfs/test/support/rpccount"
)

// machine is a [deployment] on one host, with servers and mounts of root.
type machine struct {
	*trial
	data, logFile string
	root          shell
	mountPoints   []string
	servers       []*daemon
	mounts        []*daemon
	metricsAddrs  []string // BenchFS only
}

func newMachine(t *trial) deployment {
	dir := t.dir + "/trial"
	m := &machine{trial: t, data: dir + "/data", logFile: dir + "/log", mountPoints: []string{dir + "/a"}}
	if m.workload.twoMounts {
		m.mountPoints = append(m.mountPoints, dir+"/b")
	}
	m.root = shell{}.with("DATA="+m.data, "MNT="+m.mountPoints[0], fmt.Sprint("REPLICAS=", m.system.replicas),
		"PATH="+m.system.searchPath())
	return m
}

func (m *machine) start() error {
	for _, dir := range append([]string{m.data}, m.mountPoints...) {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return err
		}
	}
	if m.system.start != nil {
		if err := m.system.start(m); err != nil {
			return err
		}
	}
	if err := m.mount(); err != nil {
		return err
	}
	// The first write opens connections, which no row should pay for.
	_, err := m.root.run(fmt.Sprintf(`%s
		install -d -o %d -g %[2]d "$MNT/work"
		echo ready | dd of="$MNT/ready" conv=fsync status=none`, m.system.setup, nobody))
	return errors.Join(err, m.syncDisk())
}

func (m *machine) mount() error {
	for _, point := range m.mountPoints {
		if m.system.mount == "" {
			if err := unix.Mount(m.data, point, "", unix.MS_BIND, ""); err != nil {
				return fmt.Errorf("bind %s: %w", point, err)
			}
			continue
		}
		sh := m.root.with("MNT=" + point)
		d, err := sh.start(m.system.mount, m.logFile)
		if err != nil {
			return err
		}
		m.mounts = append(m.mounts, d)
		// Without this wait, a late mount would have the local disk measured in its place.
		wait := fmt.Sprintf(`until mountpoint -q "$MNT"; do kill -0 %d; sleep 0.02; done`, d.process.Pid)
		if _, err := sh.run(wait); err != nil {
			return err
		}
	}
	return nil
}

// emptyCaches restarts the mounts and evicts the servers' files from the page cache. The servers'
// own memory stays warm.
func (m *machine) emptyCaches() error {
	for _, point := range m.mountPoints {
		// A mount is busy until the kernel has released the files of the previous step.
		if err := poll(func() error { return unix.Unmount(point, 0) }); err != nil {
			return fmt.Errorf("unmount %s: %w", point, err)
		}
	}
	for _, d := range m.mounts {
		d.stop(time.Minute)
	}
	m.mounts = nil
	if err := m.evictCaches(m.data); err != nil {
		return err
	}
	return m.mount()
}

func (m *machine) run(script string) (string, error) {
	return m.user.with("A="+m.mountPoints[0]+"/work", "B="+m.mountPoints[len(m.mountPoints)-1]+"/work").run(script)
}

func (m *machine) readCounters() (counters, error) {
	rpcs, err := rpccount.Scrape(nil, m.metricsAddrs)
	return counters{rpcs: rpcs}, err
}

func (m *machine) readUsage() (u usage, err error) {
	var pids []int // JuiceFS serves its mount from a child process, and benchfsd its metrics
	for _, d := range slices.Concat(m.servers, m.mounts) {
		for _, p := range proctree.List(d.process.Pid) {
			pids = append(pids, p.PID)
		}
	}
	err = u.addHost(pids)
	return u, err
}

func (m *machine) verify() error {
	if !isBenchFS(m.system.name) {
		return nil
	}
	return checkReplicas(m.root.run, m.system.replicas)
}

func (m *machine) readLog() []byte {
	text, _ := os.ReadFile(m.logFile) // missing if there is no daemon
	return text
}

func (m *machine) stop() error {
	for _, point := range m.mountPoints {
		_ = unix.Unmount(point, unix.MNT_DETACH) // not mounted after some failures
	}
	for _, d := range m.mounts {
		d.stop(time.Second) // lets JuiceFS remove its socket from /tmp
	}
	for _, d := range m.servers {
		d.stop(0)
	}
	return os.RemoveAll(m.dir + "/trial")
}
