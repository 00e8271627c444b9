package e2e

import (
	"bytes"
	"os"
	"os/exec"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// Mount is a mount point and the FUSE process that serves it.
type Mount struct {
	Dir     string
	Process *os.Process
	Exited  <-chan struct{} // closed when the process exits
	Status  int             // its exit code, once Exited is closed

	c   *Cluster
	log bytes.Buffer // safe to read after Exited is closed
}

// MountForeground mounts the cluster on a new directory, using a child process, until the test
// ends. args are passed to 'benchfs mount'. While the cluster is down, access the directory only
// from another process with a timeout.
func (c *Cluster) MountForeground(args ...string) *Mount {
	c.t.Helper()
	m := &Mount{Dir: c.t.TempDir(), c: c}
	cmd := c.Command(append([]string{"mount", m.Dir, "--foreground"}, args...)...)
	cmd.Stdout = &m.log
	cmd.Stderr = &m.log
	if err := cmd.Start(); err != nil {
		c.t.Fatal(err)
	}
	ended := make(chan struct{})
	m.Process = cmd.Process
	m.Exited = ended
	go func() {
		defer close(ended)
		_ = cmd.Wait()
		m.Status = cmd.ProcessState.ExitCode()
	}()
	c.t.Cleanup(m.cleanup)
	for deadline := time.Now().Add(time.Minute); !m.IsMounted(); time.Sleep(time.Millisecond) {
		select {
		case <-ended:
			c.t.Fatalf("benchfs mount: %s\n%s", cmd.ProcessState, m.log.String())
		default:
		}
		if time.Now().After(deadline) {
			c.t.Fatal("not mounted after a minute")
		}
	}
	return m
}

func (m *Mount) cleanup() {
	_ = m.Process.Signal(unix.SIGTERM)
	select {
	case <-m.Exited:
	case <-time.After(time.Minute):
		m.c.t.Error("benchfs mount is still running one minute after SIGTERM")
		_ = m.Process.Kill()
		_ = m.Detach()
		<-m.Exited
	}
	if log := m.log.String(); m.c.t.Failed() || strings.Contains(log, "panic") || strings.Contains(log, "DATA RACE") {
		m.c.t.Errorf("the mount's log:\n%s", log[max(0, len(log)-8000):])
	}
}

// Detach unmounts lazily, without the help of the mount's process.
func (m *Mount) Detach() error {
	if os.Geteuid() == 0 {
		return unix.Unmount(m.Dir, unix.MNT_DETACH)
	}
	return exec.Command("fusermount3", "-uz", m.Dir).Run()
}

// IsMounted reports whether Dir is in the mount table.
func (m *Mount) IsMounted() bool {
	table, err := os.ReadFile("/proc/self/mounts")
	if err != nil {
		m.c.t.Error(err)
	}
	return strings.Contains(string(table), " "+m.Dir+" ")
}
