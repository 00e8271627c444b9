package rpc_test

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/transport/loopback"
)

// blocker is a handler that blocks until its context is done or release is closed.
type blocker struct {
	running, peak, canceled atomic.Int64
	release                 chan struct{}
}

func (b *blocker) handle(ctx context.Context, r *text) (*text, error) {
	n := b.running.Add(1)
	defer b.running.Add(-1)
	for m := b.peak.Load(); n > m && !b.peak.CompareAndSwap(m, n); m = b.peak.Load() {
	}
	select {
	case <-ctx.Done():
		b.canceled.Add(1)
		return nil, ctx.Err()
	case <-b.release:
		return r, nil
	}
}

// startBlocked serves a blocker.
func startBlocked(t *testing.T, cfg rpc.ServerConfig, opts ...rpc.Option) (*harness, *blocker) {
	return startBlockedAt(t, loopback.New(loopback.Config{}), cfg, opts...)
}

func startBlockedAt(t *testing.T, n *loopback.Network, cfg rpc.ServerConfig, opts ...rpc.Option) (*harness, *blocker) {
	b := &blocker{release: make(chan struct{})}
	return start(t, n.Node("node"), cfg, func(s *rpc.Server) {
		serveEcho(s)
		rpc.Handle(s, block, b.handle, opts...)
	}), b
}

// TestDeadline checks that both context deadlines and the client's default timeout propagate to the
// handler.
func TestDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, b := startBlocked(t, rpc.ServerConfig{})
		for _, wait := range []time.Duration{3 * time.Second, 0} {
			ctx, want := t.Context(), 20*time.Second // the client's default timeout
			if wait > 0 {
				var cancel context.CancelFunc
				ctx, cancel = context.WithTimeout(ctx, wait)
				defer cancel()
				want = wait
			}
			begin := time.Now()
			_, err := rpc.Call(ctx, h.client, h.addr, block, &text{})
			// Both sides time out simultaneously, so the error may come from the server.
			if !errors.Is(err, rpc.ErrUnknown) && !errors.Is(err, syscall.EAGAIN) || time.Since(begin) != want {
				t.Errorf("err = %v after %v, want %v after %v", err, time.Since(begin), rpc.ErrUnknown, want)
			}
			synctest.Wait()
			if b.running.Load() != 0 {
				t.Error("handler still running after the deadline")
			}
		}
	})
}

func TestCancel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h, b := startBlocked(t, rpc.ServerConfig{Workers: 1})
		var calls sync.WaitGroup
		ctx, cancel := context.WithCancel(t.Context())
		for range 10 { // one runs, the others wait for the worker
			calls.Go(func() {
				if _, err := rpc.Call(ctx, h.client, h.addr, block, &text{}); !errors.Is(err, context.Canceled) ||
					!errors.Is(err, rpc.ErrUnknown) {
					t.Errorf("err = %v, want %v", err, context.Canceled)
				}
			})
		}
		synctest.Wait()
		cancel()
		calls.Wait()
		synctest.Wait()
		if b.canceled.Load() == 0 || b.running.Load() != 0 {
			t.Errorf("%d handlers canceled, %d still running; want none running", b.canceled.Load(), b.running.Load())
		}
		if _, err := rpc.Call(t.Context(), h.client, h.addr, echo, &text{}); err != nil {
			t.Errorf("next call: %v", err)
		}
	})
}

// TestManyCalls exceeds the per-connection call limit. The excess calls must wait at the client.
func TestManyCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const limit = 1 << 14
		h, b := startBlocked(t, rpc.ServerConfig{Workers: 2 * limit})
		var calls sync.WaitGroup
		for range limit + 50 {
			calls.Go(func() {
				if _, err := rpc.Call(t.Context(), h.client, h.addr, block, &text{}); err != nil {
					t.Error(err)
				}
			})
		}
		synctest.Wait()
		if n := b.running.Load(); n != limit {
			t.Errorf("%d concurrent calls, want %d", n, limit)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := rpc.Call(ctx, h.client, h.addr, echo, &text{}); !errors.Is(err, rpc.ErrUnavailable) {
			t.Errorf("call without a free slot = %v, want %v", err, rpc.ErrUnavailable)
		}
		close(b.release)
		calls.Wait()
	})
}

func TestWorkers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, tt := range []struct {
			name string
			opts []rpc.Option
			want int64
		}{{"plain", nil, 3}, {"waits", []rpc.Option{rpc.LongPoll}, 20}} {
			h, b := startBlocked(t, rpc.ServerConfig{Workers: 3}, tt.opts...)
			var calls sync.WaitGroup
			for range 20 {
				calls.Go(func() {
					if _, err := rpc.Call(t.Context(), h.client, h.addr, block, &text{}); err != nil {
						t.Error(err)
					}
				})
			}
			synctest.Wait()
			close(b.release)
			calls.Wait()
			if n := b.peak.Load(); n != tt.want {
				t.Errorf("%s: %d concurrent handlers, want %d", tt.name, n, tt.want)
			}
		}
	})
}

// TestDrain stops a server with calls in progress.
func TestDrain(t *testing.T) {
	for _, tt := range []struct {
		name    string
		release bool // the handler completes after one second
		opts    []rpc.Option
		takes   time.Duration
	}{
		{"call completes", true, nil, time.Second},
		{"call is canceled", false, nil, 5 * time.Second},
		{"long poll is canceled immediately", false, []rpc.Option{rpc.LongPoll}, 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				h, b := startBlocked(t, rpc.ServerConfig{}, tt.opts...)
				result := make(chan error, 1)
				go func() {
					_, err := rpc.Call(t.Context(), h.client, h.addr, block, &text{})
					result <- err
				}()
				synctest.Wait()
				if tt.release {
					time.AfterFunc(time.Second, func() { close(b.release) })
				}
				begin := time.Now()
				err := h.stop()
				// The client's read loop resumes up to 20 ms after a call.
				if late := time.Since(begin) - tt.takes; err != nil || late < 0 || late > 20*time.Millisecond {
					t.Errorf("Serve = %v after %v, want nil after %v", err, time.Since(begin), tt.takes)
				}
				if err := <-result; (err == nil) != tt.release || errors.Is(err, rpc.ErrUnavailable) {
					t.Errorf("in-flight call = %v", err)
				}
				if _, err := rpc.Call(t.Context(), h.client, h.addr, echo, &text{}); !errors.Is(err,
					rpc.ErrUnavailable) {
					t.Errorf("call after shutdown = %v, want %v", err, rpc.ErrUnavailable)
				}
			})
		})
	}
}

// TestDrainWhileCallBegins stops a server after a call arrives but before it reaches a worker.
func TestDrainWhileCallBegins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		arrived, drained := make(chan struct{}), make(chan struct{})
		h := start(t, loopback.New(loopback.Config{}).Node("node"), rpc.ServerConfig{}, func(s *rpc.Server) {
			rpc.Handle(s, block, func(ctx context.Context, r *text) (*text, error) {
				err := rpc.MayWait(ctx)
				if err != nil {
					close(arrived)
					<-drained
				}
				return r, err
			}, rpc.Eager)
		})
		result := make(chan error, 1)
		go func() {
			_, err := rpc.Call(t.Context(), h.client, h.addr, block, &text{})
			result <- err
		}()
		<-arrived
		stopped := make(chan error, 1)
		go func() { stopped <- h.stop() }()
		synctest.Wait() // drain has seen no active calls
		close(drained)
		if err := <-result; !errors.Is(err, rpc.ErrUnavailable) {
			t.Errorf("call = %v, want %v so that it can be retried on another node", err, rpc.ErrUnavailable)
		}
		if err := <-stopped; err != nil {
			t.Errorf("Serve = %v", err)
		}
	})
}

// TestDrainStuck checks that a handler that ignores its context cannot block shutdown forever.
func TestDrainStuck(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		stuck := make(chan struct{})
		n := loopback.New(loopback.Config{})
		s := rpc.NewServer(rpc.ServerConfig{})
		rpc.Handle(s, block, func(context.Context, *text) (*text, error) {
			<-stuck
			return nil, nil
		})
		l, err := n.Node("node").Listen(t.Context(), "node:1")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		client := rpc.NewClient(rpc.ClientConfig{Transport: n.Node("client")})
		defer client.Close()
		ctx, cancel := context.WithCancel(t.Context())
		served := make(chan error)
		go func() { served <- s.Serve(ctx, l) }()
		go rpc.Call(t.Context(), client, "node:1", block, &text{})
		synctest.Wait()
		begin := time.Now()
		cancel()
		if err := <-served; err == nil || time.Since(begin) > 10*time.Second {
			t.Errorf("Serve = %v after %v, want an error within 10 s", err, time.Since(begin))
		}
		close(stuck)
	})
}
