package launch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/supervisor"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/internal/mount/mountproc"
)

// mountRestarts is like daemonRestarts, with a shorter last delay, since all of the node's calls wait meanwhile.
var mountRestarts = supervisor.Policy{
	MinDelay: 100 * time.Millisecond, MaxDelay: 10 * time.Second, StableAfter: time.Minute, MaxRestarts: 10,
}

// supervise replaces the mount's process whenever it dies, until ctx ends. child is the current one, or nil.
func (m *mount) supervise(ctx context.Context, child *localcluster.Child) {
	var final error // why a restart is pointless
	isFirst := true
	run := func() (err error) {
		if !isFirst {
			child, err = m.restart()
		}
		isFirst = false

		start := time.Now()
		hasServed := child != nil && m.watch(ctx, child)
		if err == nil {
			err = explainEnd(child)
		}

		// The connection ends if agent and standby both die. A process that has waited for the cluster in vain would
		// count as stable, and calls would wait forever.
		if !m.heritage.getHandover().HasConnection() || !hasServed && time.Since(start) > m.plan.Outage {
			final = err
			return nil
		}
		return err
	}
	err := mountRestarts.Run(ctx, run, m.announceRestart)
	if ctx.Err() != nil {
		return
	}

	state, _, _ := m.get()
	err = cmp.Or(final, err)
	err = fmt.Errorf("mount ended unexpectedly (%w); giving up, so calls on %s now fail", err, state.Point)
	m.events.add(localcluster.WithLog(errors.Join(err, m.kill()), m.logFile()).Error())
}

func (m *mount) announceRestart(cause error, _ time.Duration) {
	m.events.add(fmt.Sprintf("mount ended unexpectedly (%v); restarting it. Its log is %s", cause, m.logFile()))
}

// explainEnd never returns nil, which would end the supervision.
func explainEnd(c *localcluster.Child) error {
	if c == nil || c.Running() {
		return localcluster.ErrStatusUnknown
	}
	if err := c.Wait(); err != nil {
		return err
	}
	return errors.New("exit status 0")
}

// restart starts a process that takes over the mount. A query tells when it is ready, and its log why it has failed.
func (m *mount) restart() (*localcluster.Child, error) {
	status, err := os.OpenFile(os.DevNull, os.O_WRONLY, 0)
	if err != nil {
		return nil, err
	}
	defer status.Close()
	state, _, _ := m.get()
	return m.spawn(mountRequest{Dir: state.Point, Options: state.Options, Profile: state.Profile}, status)
}

// watch keeps querying the mount until its process has died or ctx ends, and reports whether it has ever responded.
func (m *mount) watch(ctx context.Context, c *localcluster.Child) (hasServed bool) {
	// A process cannot be waited for while one of its threads hangs in the kernel. Its main thread is a zombie then,
	// and the next process unblocks the others.
	for c.Running() && ctx.Err() == nil && readStat(c.Process.Pid).State != "Z" {
		_, err := m.query(ctx, false)
		hasServed = hasServed || err == nil
		select {
		case <-c.Exited():
		case <-ctx.Done():
		case <-time.After(pingInterval):
		}
	}
	return hasServed
}

// announceLocked reports what is new in s.
func (m *mount) announceLocked(s *mountproc.Status) {
	if len(s.Lost) > len(m.status.Lost) {
		var quoted []string
		for _, name := range s.Lost {
			quoted = append(quoted, filetree.Quote(name))
		}
		m.events.add("its mount had not stored the last changes of " + abbreviate(quoted) + ", so the job will fail")
	}
	if s.Restarts > m.status.Restarts {
		m.events.add("mount is back; files that were open or locked there must be opened again")
	}
}

// kill ends the mount's process, if any, and makes all calls fail. The dead mount still covers its directory.
func (m *mount) kill() error {
	_, child, _ := m.get()
	child.Signal(syscall.SIGKILL)
	ctx, cancel := context.WithTimeout(context.Background(), launcherTimeout)
	defer cancel()
	err := m.heritage.getHandover().Abandon(ctx)
	if child != nil {
		_ = child.Stop(0) // the error only says that it was killed
	}
	return err
}
