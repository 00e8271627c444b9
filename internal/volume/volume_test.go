package volume

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport/loopback"
)

// A lookup neither spins nor succeeds while the cluster map that it refers to cannot be fetched.
func TestLookupWithoutCurrentMap(t *testing.T) {
	const addr = "node:1"
	for name, refusal := range map[string]error{"busy": wire.Busy("overloaded"), "old map": nil} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var lookups atomic.Int32
				server := rpc.NewServer(rpc.ServerConfig{Log: zap.NewNop()})
				rpc.Handle(server, wire.ClusterMap,
					func(_ context.Context, r *wire.ClusterMapRequest) (*wire.ClusterMapReply, error) {
						if r.After > 0 && refusal != nil {
							return nil, refusal
						}
						return &wire.ClusterMapReply{Map: placement.Map{Epoch: 1}, Leader: addr}, nil
					})
				rpc.Handle(server, wire.Lookup, func(context.Context, *wire.LookupRequest) (*wire.LookupReply, error) {
					if lookups.Add(1) > 200 {
						return nil, wire.Fail(syscall.ELOOP)
					}
					return &wire.LookupReply{Epoch: 2}, nil
				})
				network := loopback.New(loopback.Config{})
				l, err := network.Node("node").Listen(t.Context(), addr)
				if err != nil {
					t.Fatal(err)
				}
				defer l.Close()
				var serving sync.WaitGroup
				defer serving.Wait()
				ctx, stop := context.WithCancel(t.Context())
				defer stop()
				serving.Go(func() { _ = server.Serve(ctx, l) })

				v, err := Dial(ctx, Config{Servers: []string{addr}, Transport: network.Node("client")})
				if err != nil {
					t.Fatal(err)
				}
				defer v.Close()
				v.current.Store(v.newSession(1))
				defer v.current.Store(nil)
				if _, _, err := v.lookup(ctx, &wire.LookupRequest{}); !errors.Is(err, ErrUnavailable) {
					t.Errorf("lookup returned %v after %d attempts, want ErrUnavailable", err, lookups.Load())
				}
			})
		})
	}
}

// The result of Sync does not depend on whether the client has already noticed that its session has expired.
func TestSyncThatDiscoversExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, s := dialWithReportResult(t, syscall.ESTALE, nil)
		v.current.Store(s)
		s.Start()
		s.Queue.Add(addWriter(s))
		err := v.Sync(t.Context())
		if err != nil || !s.Ended() {
			t.Errorf("Sync = %v; session ended: %t", err, s.Ended())
		}
	})
}
