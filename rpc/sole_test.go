package rpc_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport/loopback"
)

type quickText struct{ text }

func (*quickText) IsQuick() bool { return true }

// A call that hangs on the reader delays its connection only briefly, and its cancellation still arrives.
func TestSoleCallIsTakenOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		method, canceled := wire.Method[quickText, text]{ID: 0x7010, Name: "test.sole"}, make(chan error)
		handle := func(ctx context.Context, r *quickText) (*text, error) {
			if r.S == "hang" {
				<-ctx.Done()
				canceled <- ctx.Err()
			}
			return &r.text, nil
		}
		h := start(t, loopback.New(loopback.Config{}).Node("node"), rpc.ServerConfig{Workers: 2},
			func(s *rpc.Server) { rpc.Handle(s, method, handle) })
		measure := func(ctx context.Context, s string) time.Duration {
			began := time.Now()
			if _, err := rpc.Call(ctx, h.client, h.addr, method, &quickText{text{s}}); err != nil && s != "hang" {
				t.Error(err)
			}
			return time.Since(began)
		}
		for round, tt := range []struct {
			callsAlone int
			delayed    bool
		}{{1, true}, {1, false}, {20, true}, {20, true}} {
			for range tt.callsAlone {
				measure(t.Context(), "")
			}
			ctx, cancel := context.WithCancel(t.Context())
			go measure(ctx, "hang")
			synctest.Wait()
			if delay := measure(t.Context(), ""); delay > 0 != tt.delayed || delay > 20*time.Millisecond {
				t.Errorf("round %d: the next call took %v, want delayed = %v", round, delay, tt.delayed)
			}
			cancel()
			if err := <-canceled; err != context.Canceled {
				t.Errorf("round %d: the handler ended with %v", round, err)
			}
			time.Sleep(time.Second) // the timer stops
		}
	})
}
