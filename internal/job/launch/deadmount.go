package launch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/mounttable"
	"github.com/benchfs/benchfs/internal/job/drain/round"
	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/internal/mount/fusefs"
	"github.com/benchfs/benchfs/internal/volume"
)

// A mount that ends before its final commit fails the job; see docs/decisions/0063-dead-mounts.md. This file has the
// agent's part first, and then the coordinator's.

const (
	mountDied = "its mount has died"
	agentDied = mountDied + " with its agent"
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
		case <-time.After(pingInterval):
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
		found = agentDied
	case isDying(child):
		found = mountDied
	case !state.isMounted():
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

// checkReply is what a drain must know about a mount before it trusts a snapshot.
type checkReply struct {
	End         string // see mount.explainEnd
	PageReports volume.PageReports
}

// check responds within the coordinator's timeout even if the mount hangs, and then uses its last status.
func (m *mount) check(ctx context.Context) (r checkReply) {
	if m.explainEnd() == "" {
		ctx, cancel := context.WithTimeout(ctx, pingTimeout/2)
		defer cancel()
		_, _ = m.query(ctx, false)
	}

	r.End = m.explainEnd()
	m.update(func() { r.PageReports = m.status.PageReports })
	return r
}

// isMounted makes no request to the file system.
func (s mountState) isMounted() bool {
	// The table comes first, because a lookup of the path would hang with the file system of a parent directory.
	table, _ := mounttable.Read()
	isOurs := func(e mounttable.Entry) bool { return e.Dir == s.Point && strings.HasPrefix(e.Type, "fuse") }
	if slices.ContainsFunc(table, isOurs) {
		return true
	}

	// Before Linux 5.8, a reader of the table can miss an entry while another is being removed.
	return s.hasSameDevice()
}

// hasSameDevice reports whether the mount point still leads to the file system that was mounted there.
func (s mountState) hasSameDevice() bool {
	device, err := fusefs.ReadDevice(s.Point)
	return err == nil && device == s.Device
}

// recordMountEnd takes the outcome of a request for the result of [mount.explainEnd].
func (g *group) recordMountEnd(n *node, reason string, err error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	// A refusal shows that the agent is gone, and there may never be another to report what that means. That does
	// not apply after a takeover, when n.state is empty: the previous coordinator may have finalized and stopped the
	// node.
	if errors.Is(err, syscall.ECONNREFUSED) && n.state.Mount.Point != "" {
		reason = agentDied
	}
	if reason == "" || n.mountEnd != "" {
		return
	}
	n.mountEnd = reason
	g.failMounts(fmt.Errorf("%s: %s", n.Node, reason))
}

// checkMounts returns an error if a mount has ended before this call, as far as the reachable agents know.
func (g *group) checkMounts() error {
	// Calls on a silent node wait instead of failing, so its programs cannot have skipped any output.
	_ = visitAll(g.nodes, pingTimeout, func(ctx context.Context, n *node) error {
		// The first attempt may find a connection of a dead agent, and only the next one is refused.
		for n.HasMount && g.mounts.Err() == nil {
			reply, err := methodCheck.call(ctx, n, none{})
			g.recordMountEnd(n, reply.End, err)
			if err == nil {
				n.update(func() { n.pageReports = reply.PageReports })
			}
			if err == nil || errors.Is(err, errNodeLost) || !backoff.Sleep(ctx, pollInterval) {
				break
			}
		}
		return nil
	})
	return context.Cause(g.mounts)
}

// checkSnapshot follows a snapshot of the drain. It fails if that may lack changes without listing their files.
func (g *group) checkSnapshot() (err error) {
	if err := g.checkMounts(); err != nil {
		return err
	}

	// During an outage, msync fails before the leader has heard of the loss. A report that has ended by now may still
	// have followed the snapshot, so only those that had ended at the previous check are certain to be in it.
	for _, n := range g.nodes {
		n.update(func() {
			switch reports := n.pageReports; {
			case reports.Begun > reports.Ended:
				err = fmt.Errorf("%s: its mount has lost mapped pages, and has yet to report their files", n.Node)
			case reports.Begun > n.knownReports:
				err = cmp.Or(err, round.ErrRetry)
			}
			n.knownReports = n.pageReports.Ended
		})
	}
	return err
}
