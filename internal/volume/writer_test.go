package volume

import (
	"cmp"
	"context"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/delegation"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/support/fakenode"
)

// newTestWriter returns a writer of a new file, in a session that has not been started.
func newTestWriter() *writer { return addWriter(newTestSession()) }

func newTestSession() *sessionState {
	return newVolume(Config{Timeout: time.Minute, Log: zap.NewNop()}, nil, nil, nil).newSession(1)
}

// newReportingSession is like newTestSession, with a leader that accepts all reports. lastReport waits until all other
// goroutines are idle, and returns the last report since its previous call.
func newReportingSession(t *testing.T) (_ *sessionState, lastReport func() command.WriteReport) {
	var last atomic.Pointer[command.WriteReport]
	server := fakenode.NewServer()
	rpc.Handle(server, wire.Mutate(command.KindReportWrites),
		func(_ context.Context, e *command.Entry) (*wire.MutateReply, error) {
			last.Store(&e.Cmd.(*command.ReportWrites).Files[0])
			return &wire.MutateReply{}, nil
		})
	v, err := Dial(t.Context(), Config{Servers: []string{fakenode.Addr}, Transport: fakenode.Serve(t, server)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		v.Abort()
		_ = v.Close()
	})
	s := v.newSession(1)
	s.Start()
	return s, func() command.WriteReport {
		synctest.Sleep(100 * time.Millisecond) // the batching delay
		return *cmp.Or(last.Swap(nil), &command.WriteReport{})
	}
}

func addWriter(s *sessionState) *writer {
	layout := placement.Layout{ChunkBytes: 1 << 20}
	return s.writers.add(
		&command.Result{Attr: posix.Attr{Ino: 2}, Layout: layout, Grant: command.InitialGrant(layout)}, 0)
}

// A failed write must be fenced before an unlock, even if another write delays the abort.
func TestUnlockWaitsForDelayedAbort(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, lastReport := newReportingSession(t)
		w := addWriter(s)
		need := &command.AcquireWrite{End: 1}
		failed, other := w.tryBegin(need, nil), w.tryBegin(need, nil)
		failed.Sent.Store(true)
		failed.end(syscall.EIO)
		flushed := make(chan error, 1)
		go func() { flushed <- s.FlushAborts(t.Context()) }()
		if r := lastReport(); len(flushed) > 0 && !r.Abort {
			t.Error("the unlock precedes the abort")
		}
		other.end(nil)
		if r := lastReport(); !r.Abort {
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
		s, lastReport := newReportingSession(t)
		w := addWriter(s)
		w.acquiring <- struct{}{}
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go func() { _ = s.BeginRecall(&wire.Revocation{Ino: w.ino, Grant: 9, Take: wire.CapWrite})(ctx) }()
		time.Sleep(time.Second)
		if r := lastReport(); r.Return != 9 {
			t.Errorf("report = %+v, want grant 9 returned", r)
		}
	})
}

// The last part of a split append makes a second attempt if it has to wait for the buffer. A recall must
// not get in between.
func TestRecallWaitsForLastPart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, need := newTestWriter(), &command.AcquireWrite{Append: 1}
		w.state.BeginPart(1)
		w.tryBegin(need, nil).end(nil)
		w.apply(w.state.EndPart)
		w.tryBegin(need, nil).end(nil)
		go func() { _ = w.serveRecall(t.Context(), w.beginRecall(delegation.ForReturn, 1)) }()
		synctest.Wait()
		if m := w.tryBegin(need, nil); m == nil {
			t.Error("the delegation was returned in the middle of an append")
		} else {
			m.end(nil)
		}
		w.apply(w.state.EndPart)
		synctest.Wait()
		if w.tryBegin(need, nil) != nil {
			t.Error("the delegation was not returned after the append")
		}
	})
}

// Cached attributes that are read while a close is being applied to them still get the writer's size.
func TestCachedSizeDuringClose(t *testing.T) {
	s := newTestSession()
	w := addWriter(s)
	m := w.tryBegin(&command.AcquireWrite{End: 10}, nil)
	s.Cache.Renew(time.Now(), time.Hour, 1)
	r := &wire.LookupReply{Attr: posix.Attr{Ino: w.ino, Nlink: 1, Writing: true}}
	r.Caps, r.Term = wire.CapAttrs, 1
	s.Cache.PutLookup(s.Cache.Begin(), command.At{Dir: w.ino}, r)
	m.record(0, 10, false)
	m.end(nil)
	w.state.Close()
	var a posix.Attr
	var start uint64
	if !s.Cache.Open(w.ino, func(in *metacache.Inode) bool {
		go w.FinishReport(new(w.TakeReport()), 1)
		time.Sleep(50 * time.Millisecond) // until it waits for the cache
		start, a = s.writers.clock.Load(), in.Attr
		return true
	}) {
		t.Fatal("not cached")
	}
	if _, ok := s.overlay(&a, start); ok && a.Size != 10 {
		t.Errorf("size = %d, want 10", a.Size)
	}
}
