package credit

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/support/fakenode"
)

const writeBytes = 4096

// locate returns a write in two parts, so that a pool which charges for only one would fail the tests.
func locate() []placement.Span {
	layout := placement.Layout{ChunkBytes: 1 << 20, Replicas: 1}
	return []placement.Span{
		{Ino: 2, Layout: layout, End: writeBytes / 2},
		{Ino: 2, Layout: layout, Off: 1 << 20, End: 1<<20 + writeBytes/2},
	}
}

func newPool(t *testing.T, serve func(*wire.ReserveSpaceRequest) wire.ReserveSpaceReply) *Pool {
	server := fakenode.NewServer()
	handle := func(_ context.Context, r *wire.ReserveSpaceRequest) (*wire.ReserveSpaceReply, error) {
		return new(serve(r)), nil
	}
	rpc.Handle(server, wire.ReserveSpace, handle)
	p := NewPool(fakenode.Connect(t, server), wait.NewGroup())
	t.Cleanup(func() { p.tasks.Stop()() })
	return p
}

func TestCreditLastsAsLongAsTheBuffer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var requests, held atomic.Int64
		p := newPool(t, func(r *wire.ReserveSpaceRequest) wire.ReserveSpaceReply {
			requests.Add(1)
			held.Store(r.Keep + r.Need + r.Extra)
			return wire.ReserveSpaceReply{Credit: r.Need + r.Extra}
		})

		const writes = 10000
		stored := make(chan struct{})
		for range writes {
			err := p.Spend(t.Context(), locate, func(c *Charge) error {
				c.Stored = stored
				return nil
			})
			if err != nil {
				t.Fatal(err)
			}
		}
		if n := requests.Load(); n > 6 {
			t.Errorf("%d writes took %d requests", writes, n)
		}

		time.Sleep(time.Minute)
		if n := held.Load(); n != writes*writeBytes {
			t.Errorf("the credit is %d, want the %d buffered bytes", n, writes*writeBytes)
		}
		close(stored)
		time.Sleep(time.Minute)
		requests.Store(0)
		time.Sleep(time.Minute)
		if held.Load() != 0 || requests.Load() != 0 {
			t.Errorf("an idle client holds %d bytes, and has sent %d requests", held.Load(), requests.Load())
		}
	})
}

func TestEndOfWrite(t *testing.T) {
	for _, tt := range []struct {
		name     string
		reply    wire.ReserveSpaceReply
		final    bool
		want     error
		attempts int
	}{
		{"refused beyond the timeout", wire.ReserveSpaceReply{}, false, context.DeadlineExceeded, 0},
		{"overcommit", wire.ReserveSpaceReply{Credit: writeBytes, Overcommit: true}, false, syscall.ENOSPC, 2},
		{"full in spite of credit", wire.ReserveSpaceReply{Credit: writeBytes}, false, syscall.ENOSPC, 3},
		{"earlier writes were lost", wire.ReserveSpaceReply{Credit: writeBytes}, true, syscall.ENOSPC, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			p := newPool(t, func(*wire.ReserveSpaceRequest) wire.ReserveSpaceReply { return tt.reply })
			ctx, cancel := context.WithTimeout(t.Context(), 3*p.cluster.Timeout)
			defer cancel()
			attempts := 0
			err := p.Spend(ctx, locate, func(c *Charge) error {
				attempts++
				c.Final = tt.final
				return syscall.ENOSPC
			})
			if !errors.Is(err, tt.want) || attempts != tt.attempts {
				t.Errorf("%s: %v after %d attempts, want %v after %d", tt.name, err, attempts, tt.want, tt.attempts)
			}
		})
	}
}

func TestWritersShareTimeoutOfHungTarget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newPool(t, func(*wire.ReserveSpaceRequest) wire.ReserveSpaceReply {
			<-t.Context().Done()
			return wire.ReserveSpaceReply{}
		})
		start := time.Now()
		var writers sync.WaitGroup
		for range 32 {
			writers.Go(func() {
				err := p.Spend(t.Context(), locate, func(*Charge) error { return nil })
				if !errors.Is(err, syscall.EIO) {
					t.Errorf("Spend = %v, want EIO", err)
				}
			})
		}
		writers.Wait()
		if waited := time.Since(start); waited > 2*p.cluster.Timeout {
			t.Errorf("the last writer has waited for %v, with a timeout of %v", waited, p.cluster.Timeout)
		}
	})
}
