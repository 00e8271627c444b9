package rpc_test

import (
	"context"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/transport/loopback"
	"github.com/benchfs/benchfs/transport/tcp"
)

func TestTimingIncludesNestedCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := loopback.New(loopback.Config{})
		tail := serveAt(t, network.Node("tail"), "tail:1", rpc.ServerConfig{}, func(s *rpc.Server) {
			rpc.Handle(s, echo, func(ctx context.Context, _ *text) (*text, error) {
				defer rpc.AddDelay(ctx, rpc.DelayDisk, time.Now())
				time.Sleep(30 * time.Millisecond)
				return nil, syscall.ENOSPC
			})
		})
		var head *harness
		head = start(t, network.Node("head"), rpc.ServerConfig{}, func(s *rpc.Server) {
			rpc.Handle(s, echo, func(ctx context.Context, r *text) (*text, error) {
				time.Sleep(time.Millisecond)
				network.Cut("head", "tail")
				time.AfterFunc(200*time.Millisecond, network.Heal)
				_, _ = rpc.Call(ctx, head.client, tail.addr, echo, r)
				return r, nil
			})
		})

		var got rpc.Timing
		head.client.TimeCalls(func(c rpc.TimedCall) { got = c.Timing })
		_, err := rpc.Call(t.Context(), head.client, head.addr, echo, &text{})
		want := rpc.Timing{Elapsed: 231 * time.Millisecond}
		want.Delays[rpc.DelayNetwork] = 200 * time.Millisecond
		want.Delays[rpc.DelayDisk] = 30 * time.Millisecond
		if err != nil || got != want {
			t.Errorf("timing %v, %v; want %v", got, err, want)
		}

		network.Isolate("tail")
		defer network.Heal()
		_, err = rpc.Call(t.Context(), head.client, tail.addr, echo, &text{})
		if got.Elapsed == 0 || got.Delays[rpc.DelayUnavailable] != got.Elapsed {
			t.Errorf("timing %v after %v", got, err)
		}
	})
}

func TestCallWithinHostHasNoNetworkDelay(t *testing.T) {
	h := start(t, tcp.New(tcp.Config{}), rpc.ServerConfig{}, serveEcho)
	var got rpc.Timing
	h.client.TimeCalls(func(c rpc.TimedCall) { got = c.Timing })
	_, err := rpc.Call(t.Context(), h.client, h.addr, echo, &text{})
	if err != nil || got.Elapsed == 0 || got.Delays[rpc.DelayNetwork] != 0 {
		t.Errorf("timing %v, %v", got, err)
	}
}
