package rpc_test

import (
	"bytes"
	"context"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/transport/tcp"
)

// Concurrent calls carry many times what one TLS key may protect, mostly in one direction. Each succeeds and runs
// once, including one that stays in flight throughout.
func TestCallsSurviveKeyRenewal(t *testing.T) {
	if !failpoint.Enabled {
		t.Skip("needs the failpoints build tag")
	}
	if err := failpoint.Set("tls.key.records", "count(400)"); err != nil {
		t.Fatal(err)
	}
	defer failpoint.Set("tls.key.records", "")
	secret := filepath.Join(t.TempDir(), "secret")
	if err := auth.CreateSecret(secret); err != nil {
		t.Fatal(err)
	}
	credentials, err := auth.Open(auth.Files{Secret: secret})
	if err != nil {
		t.Fatal(err)
	}
	data := make([]byte, 128<<10)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)

	var served atomic.Int64
	var conns sync.Map
	entered := make(chan struct{})
	release := make(chan struct{})
	handle := func(ctx context.Context, r *text, body *bufpool.Buffer) (*text, *bufpool.Buffer, error) {
		conns.Store(rpc.PeerOf(ctx).Addr, nil)
		served.Add(1)
		switch r.S {
		case "wait":
			close(entered)
			<-release
		case "upload":
			if !bytes.Equal(body.B, data) {
				t.Error("the request body is corrupt")
			}
		case "download":
			reply := bufpool.Get(len(data))
			copy(reply.B, data)
			return r, reply, nil
		}
		return r, nil, nil
	}
	h := start(t, tcp.New(tcp.Config{Credentials: credentials}), rpc.ServerConfig{}, func(s *rpc.Server) {
		rpc.HandleBulk(s, store, handle)
	})
	call := func(kind string, out, want []byte) {
		in := make([]byte, len(want))
		_, _, err := rpc.CallBulk(t.Context(), h.client, h.addr, store, &text{kind}, [][]byte{out}, in)
		if err != nil || !bytes.Equal(in, want) {
			t.Errorf("%s failed or returned other data: %v", kind, err)
		}
	}

	var waiter sync.WaitGroup
	waiter.Go(func() { call("wait", nil, nil) })
	<-entered
	const callers, rounds = 8, 40
	for _, transfer := range []func(){func() { call("upload", data, nil) }, func() { call("download", nil, data) }} {
		var load sync.WaitGroup
		for range callers {
			load.Go(func() {
				for range rounds {
					transfer()
				}
			})
		}
		load.Wait()
	}
	close(release)
	waiter.Wait()

	opened := 0
	for range conns.Range {
		opened++
	}
	// Each direction has carried at least 8*40*8 records, which takes seven keys.
	if served.Load() != 2*callers*rounds+1 || opened < 7 {
		t.Errorf("%d calls ran on %d connections", served.Load(), opened)
	}
}
