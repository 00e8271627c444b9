package volume

import (
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/losses"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

var beforePageReport = failpoint.New("mount.loss.before-report")

// PageReports counts the reports of lost mapped pages that a volume has sent to the leader.
type PageReports struct{ Begun, Ended uint64 }

// CountPageReports tells a drain whether a snapshot may have overtaken a report, and so fails to list a suspect.
func (v *Volume) CountPageReports() PageReports {
	ended := v.pageReportsEnded.Load() // first, so that it never exceeds the other
	return PageReports{Begun: v.pageReportsBegun.Load(), Ended: ended}
}

// RecordLostPages records that the writeback of mapped pages of ino has failed. The kernel does not try again.
func (v *Volume) RecordLostPages(ctx context.Context, ino posix.Ino, cause error) {
	v.Losses.Record(command.At{Dir: ino}, losses.MappedPages, cause)

	// No delegation covers dirty pages, so nothing else keeps a drain from publishing the file without them. We wait
	// until the file is a suspect, because the program may create a marker of completion as soon as msync returns.
	// During an outage only the first page waits, and the report continues in the background; see PageReports.
	warn := func(err error) {
		v.Cluster.Log.Warn("file not marked as incomplete; a drain may publish it without its lost pages",
			zap.Uint64("ino", uint64(ino)), zap.Error(err))
	}
	v.pageReportsBegun.Add(1)
	done, isNew := v.startLossTask(ino, func() error { return v.markSuspect(ino) }, warn)
	if !isNew {
		v.pageReportsEnded.Add(1) // the report in progress covers this page
		return
	}

	v.tasks.Go(func() {
		<-done
		v.pageReportsEnded.Add(1)
	})
	_ = wait.Within(ctx, done, v.Cluster.Timeout)
}

// UpdateLostPaths replaces the paths of files, which may be another client's, with those that the leader has. A file
// keeps its path if it has been removed, or if the leader does not find it or respond. It needs the cluster's secret.
func (v *Volume) UpdateLostPaths(ctx context.Context, lost []*losses.File) {
	// This keeps the response small even if all paths have the maximum length.
	const filesPerRequest = 128

	// Any replica would answer, even one that lags, so the renewal first finds the leader.
	if v.RenewMap(ctx) != nil {
		return
	}
	for files := range slices.Chunk(lost, filesPerRequest) {
		var request wire.FindPathsRequest
		for _, file := range files {
			request.Inos = append(request.Inos, file.At.Dir)
		}
		reply, err := route.CallLeader(ctx, v.Cluster, wire.FindPaths, &request)
		if err != nil || len(reply.Paths) != len(files) {
			return
		}
		for i, file := range files {
			if reply.Paths[i] != "" {
				file.Path = path.Join(reply.Paths[i], file.At.Path)
			}
		}
	}
}

// markSuspect makes snapshots list a file as incomplete.
func (ss *sessions) markSuspect(ino posix.Ino) error {
	_ = beforePageReport.Pass() // only delays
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
		ss.startLossTask(s, func() error { return s.Queue.IgnoreEnd(route.ErrSessionEnded) }, func(err error) {
			ss.Cluster.Log.Warn("queued operations of an expired session not checked for losses", zap.Error(err))
		})

		for _, w := range s.writers.all() {
			if w.isClean() {
				continue
			}
			ss.startLossTask(w, func() error { return ss.verifyExpired(w) }, func(err error) {
				// Nothing will check these writes again, so any uncertainty counts as a loss.
				if err != errUnreportedLost {
					err = fmt.Errorf("session expired and its writes could not be verified: %w", err)
				}
				ss.Losses.Record(command.At{Dir: w.ino}, losses.UnsyncedWrites, err)
			})
		}
	})
}

// verifyExpired is like checkUnreported, but also gives an answer for a file that has been deleted.
func (ss *sessions) verifyExpired(w *writer) error {
	err := ss.checkUnreported(ss.tasks.Ctx, w)
	if errno := route.ToErrno(err); errno != syscall.ENOENT && errno != syscall.ESTALE {
		return err
	}

	// Without a size, none of the file counts as verified. Its writes were still intact if no node has lost power.
	return ss.checkPowerFailures(ss.tasks.Ctx, w, 0)
}

// startLossTask calls request in the background until the cluster has responded, unless a task with the same key is
// running. If the task ends without success, as when the volume is closed, it calls fail. done is closed after that.
func (ss *sessions) startLossTask(key any, request func() error, fail func(error)) (done chan struct{}, isNew bool) {
	stored, found := ss.lossTasks.LoadOrStore(key, make(chan struct{}))
	done = stored.(chan struct{})
	if found {
		return done, false
	}

	finish := func(err error) {
		if err != nil {
			fail(err)
		}
		ss.lossTasks.Delete(key)
		close(done)
	}
	started := ss.tasks.Go(func() {
		err := request()
		for errors.Is(err, ErrUnavailable) && backoff.Sleep(ss.tasks.Ctx, timing.MaxBackoff) {
			err = request()
		}
		finish(err)
	})
	if !started {
		finish(ErrClosed)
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
	lastAnnounceWait = timing.ElectionWait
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
