package volume

import (
	"context"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// newTestWriter returns a writer of a new file. Only commitReports sends its reports.
func newTestWriter(t *testing.T) *writer {
	s := &session{v: &Volume{ctx: t.Context(), cluster: newCluster(nil)}, ctx: t.Context(), reports: newCommitQueue(), cache: metacache.New()}
	s.v.cfg.Timeout = time.Minute
	layout := placement.Layout{ChunkBytes: 1 << 20}
	return s.writers.add(s, &command.Result{Layout: layout, Grant: command.InitialGrant(layout)}, 0)
}

// commitReports commits reports until all other goroutines are idle, and returns the last one.
func commitReports(w *writer) (last command.WriteReport) {
	for {
		synctest.Wait()
		b, reports := w.s.reports.take()
		if b == nil {
			return last
		}
		last = reports[0]
		w.finishReport(&last, 1)
		close(b.done)
	}
}

// A failed write must be fenced before an unlock, even if another write delays the abort.
func TestUnlockWaitsForDelayedAbort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestWriter(t)
		need := &command.AcquireWrite{End: 1}
		failed, other := w.tryBegin(need, nil), w.tryBegin(need, nil)
		failed.sent.Store(true)
		failed.end(syscall.EIO)
		flushed := make(chan error, 1)
		go func() { flushed <- w.s.flushAborts(t.Context()) }()
		if r := commitReports(w); len(flushed) > 0 && !r.Abort {
			t.Error("the unlock precedes the abort")
		}
		other.end(nil)
		if r := commitReports(w); !r.Abort {
			t.Errorf("report = %+v, want an abort", r)
		}
		if err := <-flushed; err != nil {
			t.Error(err)
		}
	})
}

// The request in flight need not be the one that obtained the recalled grant. It may be queued at
// the leader behind the command that recalls.
func TestRecallDoesNotWaitForQueuedAcquire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newTestWriter(t)
		w.acquiring <- struct{}{}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go func() { _ = w.serveRecall(ctx, &wire.Recall{Grant: 9}) }()
		time.Sleep(time.Second)
		if r := commitReports(w); r.Return != 9 {
			t.Errorf("report = %+v, want grant 9 returned", r)
		}
	})
}

// The last part of a split append makes a second attempt if it has to wait for the buffer. A recall must
// not get in between.
func TestRecallWaitsForLastPart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, need := newTestWriter(t), &command.AcquireWrite{Append: 1}
		w.setAppendRest(1)
		w.tryBegin(need, nil).end(nil)
		w.finishPart()
		w.tryBegin(need, nil).end(nil)
		go w.stopMutations(w.grant.ID, true)
		synctest.Wait()
		if m := w.tryBegin(need, nil); m == nil {
			t.Error("the delegation was returned in the middle of an append")
		} else {
			m.end(nil)
		}
		w.finishPart()
		if synctest.Wait(); w.tryBegin(need, nil) != nil {
			t.Error("the delegation was not returned after the append")
		}
	})
}
