package cacheserver

import (
	"errors"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore/blobcache"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/rpc/wire"
)

const secret wire.AttachmentSecret = "secret"

var chunk = wire.Blob{Path: "f", Version: "1", Size: 6, Len: 6}

// fixture is a running server, with which fetcher 1 has registered.
type fixture struct {
	*Server
	t     *testing.T
	limit atomic.Int64
}

func runWithServer(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{t: t}
		f.limit.Store(1 << 20)
		free := func(string) (int64, int64, error) { return 1 << 30, 1 << 30, nil }
		cache := blobcache.New(blobcache.Config{Dir: t.TempDir(), Free: free, Limit: f.limit.Load})
		f.Server = New(Config{
			Caches: func() []*blobcache.Cache { return []*blobcache.Cache{cache} },
			Log:    zap.NewNop(), Registerer: prometheus.NewRegistry(),
		})
		go func() { _ = f.Run(t.Context()) }()
		f.expectFetches(1)
		test(f)
	})
}

// startRead reads two bytes of the chunk. The result waits for them, and checks them.
func (f *fixture) startRead(off int) (expect func(string, error)) {
	var got string
	done := make(chan error, 1)
	go func() {
		req := &wire.ReadSourceRequest{ID: secret.ID(), Blob: chunk, Off: off, Len: 2}
		_, buf, err := f.read(f.t.Context(), req, nil)
		if err == nil {
			got = string(buf.B)
			buf.Release()
		}
		done <- err
	}()
	synctest.Wait()
	return func(want string, wantErr error) {
		f.t.Helper()
		if err := <-done; got != want || !errors.Is(err, wantErr) {
			f.t.Errorf("read %q, %v; want %q, %v", got, err, want, wantErr)
		}
	}
}

func (f *fixture) expectFetches(fetcher uint64, want ...wire.Blob) {
	f.t.Helper()
	reply, err := f.poll(f.t.Context(), &wire.PollFetchesRequest{Secret: secret, Fetcher: fetcher})
	if err != nil || !slices.Equal(reply.Blobs, want) {
		f.t.Fatalf("assigned %v, %v; want %v", reply, err, want)
	}
}

func (f *fixture) supply(s wire.AttachmentSecret, b wire.Blob, data string) {
	body := bufpool.Get(len(data))
	defer body.Release()
	copy(body.B, data)
	_, _, _ = f.deliver(f.t.Context(), &wire.DeliverBlobRequest{Secret: s, Blob: b}, body) // only readers get errors
}

func TestReadersShareOneFetch(t *testing.T) {
	runWithServer(t, func(f *fixture) {
		first, second := f.startRead(0), f.startRead(2)
		f.expectFetches(1, chunk)
		f.supply(wire.AttachmentSecret(secret.ID()), chunk, "forged")
		f.supply(secret, chunk, "abcdef")
		first("ab", nil)
		second("cd", nil)
		f.startRead(4)("ef", nil)
		f.expectFetches(1)
	})
}

func TestFullCacheFetchesOnlyWhatIsRead(t *testing.T) {
	runWithServer(t, func(f *fixture) {
		f.limit.Store(0)
		read, part := f.startRead(2), chunk
		part.Off, part.Len = 2, 2
		f.expectFetches(1, part)
		f.supply(secret, part, "cd")
		read("cd", nil)
	})
}

func TestShortDeliveryIsNotCached(t *testing.T) {
	runWithServer(t, func(f *fixture) {
		for range 2 {
			read := f.startRead(4)
			f.expectFetches(1, chunk)
			f.supply(secret, chunk, "abc")
			read("", syscall.EINVAL)
		}
	})
}

func TestFetcherFailover(t *testing.T) {
	runWithServer(t, func(f *fixture) {
		f.startRead(0)("", syscall.ENOTCONN)
		f.expectFetches(2)
		retry := f.startRead(0)
		f.expectFetches(2, chunk)
		f.supply(secret, chunk, "abcdef")
		retry("ab", nil)
	})
}

func TestImpairedFetcherIsReplaced(t *testing.T) {
	runWithServer(t, func(f *fixture) {
		read, ctx := f.startRead(0), f.t.Context()
		_, _ = f.poll(ctx, &wire.PollFetchesRequest{Secret: secret, Fetcher: 1, Impairment: "hung"})
		time.Sleep(time.Second / 2)
		f.expectFetches(2, chunk)
		_, _, _ = f.deliver(ctx, &wire.DeliverBlobRequest{Secret: secret, Fetcher: 1, Blob: chunk, Errno: 1}, nil)
		f.supply(secret, chunk, "abcdef")
		read("ab", nil)
	})
}

func TestReadAfterDetach(t *testing.T) {
	runWithServer(t, func(f *fixture) {
		_, _ = f.inspect(f.t.Context(), &wire.InspectSourceRequest{Secret: secret, Drop: true})
		f.startRead(0)("", syscall.ESTALE)
	})
}
