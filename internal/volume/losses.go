package volume

import (
	"context"
	"errors"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/losses"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/rpc/wire"
)

// RecordLostPages records that the writeback of mapped pages of ino has failed. The kernel does not try again.
func (v *Volume) RecordLostPages(ctx context.Context, ino posix.Ino, cause error) {
	v.Losses.Record(command.At{Dir: ino}, losses.MappedPages, cause)

	// No delegation covers dirty pages, so nothing else keeps a drain from publishing the file without them. We wait
	// until the file is a suspect, because the program may create a marker of completion as soon as msync returns.
	// During an outage only the first page waits, and the report continues in the background.
	if done, isNew := v.startLossTask(ino, func() error { return v.markSuspect(ino) }); isNew {
		_ = wait.Within(ctx, done, v.Cluster.Timeout)
	}
}

// markSuspect makes cuts list a file as incomplete.
func (ss *sessions) markSuspect(ino posix.Ino) error {
	report := &command.ReportWrites{Files: []command.WriteReport{{Ino: ino, LostOps: true}}}
	return ss.withSession(ss.tasks.Ctx, func(s *sessionState) error {
		_, err := s.MutateUntilEnd(&posix.Cred{}, report)
		return err
	})
}

// checkExpired starts to look for writes that a mount has lost with the expired session s. The next call on each file
// would do that too, but a program that has finished writing makes none.
func (ss *sessions) checkExpired(s *sessionState) {
	if s == nil || !s.Ended() || !ss.Usage.Mount.Load() {
		return
	}
	s.expiryCheck.Do(func() {
		// The queue records its own losses, but may not have got that far.
		ss.startLossTask(s, func() error { return s.Queue.IgnoreEnd(route.ErrSessionEnded) })

		for _, w := range s.writers.all() {
			if w.isClean() {
				continue
			}
			ss.startLossTask(w, func() error {
				err := ss.checkUnreported(ss.tasks.Ctx, w)
				if err == errUnreportedLost {
					ss.Losses.Record(command.At{Dir: w.ino}, losses.UnsyncedWrites, err)
				}
				return err
			})
		}
	})
}

// startLossTask calls request in the background until the cluster has responded, unless a task with the same key is
// running. done is closed at the end of the task.
func (ss *sessions) startLossTask(key any, request func() error) (done chan struct{}, isNew bool) {
	stored, found := ss.lossTasks.LoadOrStore(key, make(chan struct{}))
	done = stored.(chan struct{})
	if found {
		return done, false
	}

	finish := func() {
		ss.lossTasks.Delete(key)
		close(done)
	}
	started := ss.tasks.Go(func() {
		defer finish()
		for errors.Is(request(), ErrUnavailable) {
			if !backoff.Sleep(ss.tasks.Ctx, route.MaxBackoff) {
				return
			}
		}
	})
	if !started {
		finish()
	}
	return done, true
}

// awaitLossTasks waits for the tasks that have been started, and for the check of a session that has just expired.
func (ss *sessions) awaitLossTasks(ctx context.Context, timeout time.Duration) error {
	ss.checkExpired(ss.current.Load())
	for _, done := range ss.lossTasks.Range {
		if err := wait.Within(ctx, done.(chan struct{}), timeout); err != nil {
			return err
		}
	}
	return nil
}

const (
	// announceInterval is the least time between two announcements of a mount. Each becomes an event on all nodes, so
	// with much less, a full disk would soon displace all other events.
	announceInterval = 10 * time.Second

	// lastAnnounceWait is how long a closing volume tries to announce its losses. It allows for an election.
	lastAnnounceWait = 3 * session.ProbeTimeout
)

// lossAnnouncer sends a client's losses to the leader, which turns them into an event and an alert.
type lossAnnouncer struct {
	*services
	closing chan struct{} // closed by close
	once    sync.Once

	mu   sync.Mutex
	next wire.LostChanges // what has not been sent; valid if its Count is not 0
	idle chan struct{}    // closed when run returns; nil if it is not running
}

// add does not block.
func (a *lossAnnouncer) add(file losses.File) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.next.Count == 0 {
		a.next = wire.LostChanges{Client: clientName(), Path: file.Path, Reason: file.Reason}
	}
	a.next.Count++
	if a.idle == nil && a.tasks.Go(a.run) {
		a.idle = make(chan struct{})
	}
}

func (a *lossAnnouncer) run() {
	for {
		a.mu.Lock()
		req := a.next
		a.next = wire.LostChanges{}
		if req.Count == 0 {
			close(a.idle)
			a.idle = nil
			a.mu.Unlock()
			return
		}
		a.mu.Unlock()

		// An outage is a common cause of losses, so the request has to outlast it.
		retry := route.NewRetry(route.Forever)
		if _, err := route.CallLeaderWith(a.tasks.Ctx, a.Cluster, &retry, wire.AnnounceLoss, &req); err != nil {
			a.Cluster.Log.Warn("lost changes not announced; the cluster has no event for them", zap.Error(err))
		}
		_ = wait.Within(a.tasks.Ctx, a.closing, announceInterval)
	}
}

// close sends the remaining losses without delay, and waits briefly for that.
func (a *lossAnnouncer) close() {
	a.once.Do(func() { close(a.closing) })
	a.mu.Lock()
	idle := a.idle
	a.mu.Unlock()
	if idle != nil {
		_ = wait.Within(a.tasks.Ctx, idle, lastAnnounceWait) // run logs the failure
	}
}
