package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/mounttable"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/internal/mount/fusefs"
)

// watch queries the mount until it has ended or ctx does, and then closes conn. The queries serve to know the job's
// processes even when the mount can no longer name them.
func (m *mount) watch(ctx context.Context, c *localcluster.Child, conn *fusefs.Connection) {
	defer conn.Close()
	for ctx.Err() == nil && !isDying(c) {
		if s, _ := m.query(ctx, false); s.Disconnected {
			return // the process can still commit what it has
		}
		select {
		case <-c.Exited():
		case <-ctx.Done():
		case <-time.After(control.PingInterval):
		}
	}

	// If ctx has ended, remove is waiting for this kill. A process that hangs for another reason than its own requests,
	// such as the disk of its log, is given up when Stop returns.
	state, _, stopped := m.get()
	c.Signal(syscall.SIGKILL)
	exiting, cancel := context.WithCancelCause(context.Background())
	go func() {
		err := c.Stop(0)
		if err == nil {
			err = errors.New("exit status 0")
		}
		cancel(err)
	}()
	conn.FailRequests(exiting, state.Point)
	if !stopped {
		err := fmt.Errorf("mount ended unexpectedly (%w); calls on %s now fail", context.Cause(exiting), state.Point)
		m.events.add(localcluster.WithLog(err, m.logFile()).Error())
	}
}

// explainEnd returns why the mount has stopped serving the job before its final commit, or "". It does not wait for
// the mount's process.
func (m *mount) explainEnd() string {
	state, child, stopped := m.get()
	var found string
	switch {
	case state.Point == "" || stopped:
	case child == nil:
		found = control.AgentDied
	case isDying(child):
		found = control.MountDied
	case !isMounted(state):
		found = state.Point + " was unmounted during the job"
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	if found == "" && m.status.Disconnected {
		found = "the FUSE connection of its mount was aborted"
	}
	if m.finalized == nil {
		m.ended = cmp.Or(m.ended, found)
	}
	return m.ended
}

// check responds within the coordinator's timeout even if the mount hangs, and then uses its last status.
func (m *mount) check(ctx context.Context) (r control.CheckReply) {
	if m.explainEnd() == "" {
		ctx, cancel := context.WithTimeout(ctx, control.PingTimeout/2)
		defer cancel()
		_, _ = m.query(ctx, false)
	}

	r.End = m.explainEnd()
	m.update(func() { r.PageReports = m.status.PageReports })
	return r
}

// isMounted makes no request to the file system.
func isMounted(s control.MountState) bool {
	// The table comes first, because a lookup of the path would hang with the file system of a parent directory.
	table, _ := mounttable.Read()
	isOurs := func(e mounttable.Entry) bool { return e.Dir == s.Point && strings.HasPrefix(e.Type, "fuse") }
	if slices.ContainsFunc(table, isOurs) {
		return true
	}

	// Before Linux 5.8, a reader of the table can miss an entry while another is being removed.
	return hasSameDevice(s)
}

// hasSameDevice reports whether the mount point still leads to the file system that was mounted there.
func hasSameDevice(s control.MountState) bool {
	device, err := fusefs.ReadDevice(s.Point)
	return err == nil && device == s.Device
}
