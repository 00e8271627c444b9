package attach

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// These are judgments.
const (
	// pollInterval is the time between attempts, and between looks at the cluster map or the attached directory.
	pollInterval = time.Second
	// retryFor is how long an unreachable source is retried. Readers wait meanwhile, and get EIO afterwards.
	retryFor = 15 * time.Second
	// readTimeout frees the slot of a download that trickles. It lets a chunk of 4 MiB pass at 35 kB/s.
	readTimeout = 2 * time.Minute
	// stallAfter is when a request, or a page of a listing, counts as hung. Much less would take a busy source for a
	// hung one, and add to its load with a second fetch.
	stallAfter = 30 * time.Second
	// impairedFor is how long a failed retry makes nodes prefer other fetchers. It must end by itself, because a
	// fetcher that gets no work cannot show that it has recovered.
	impairedFor = 10 * time.Second
	// abandonAfter is how long Run waits for canceled requests. Only those that hang in a system call take longer.
	abandonAfter = time.Second
	// maxWarnings keeps a source with many unreadable files from flooding the job's output.
	maxWarnings = 20
)

// source is implemented by stage.Source.
type source interface {
	Scan(ctx context.Context, dir string, retry func(error) bool, visit func([]wire.SourceEntry)) error
	Find(ctx context.Context, name string) ([]wire.SourceEntry, error)
	Read(ctx context.Context, b *wire.Blob, p []byte) error
	Explain(name string, err error) (syscall.Errno, string)
}

// Fetcher serves the cache misses of all nodes. A cluster may have several for one source.
type Fetcher struct {
	secret wire.AttachmentSecret
	source source
	volume *volume.Volume
	slots  chan struct{}
	tasks  sync.WaitGroup

	warn func(string)

	stalled     atomic.Int64 // the number of requests that have taken longer than stallAfter
	lastFailure atomic.Int64 // when a retry last failed, in seconds of Unix time

	// mu guards warned.
	mu     sync.Mutex
	warned map[string]bool // by path
}

// NewFetcher returns a fetcher that makes up to that many requests at a time. It calls warn for the first few files
// that fail.
func (a *Attachment) NewFetcher(fsys *client.FS, requests int, warn func(string)) (*Fetcher, error) {
	source, err := a.Source.Open()
	if err != nil {
		return nil, err
	}
	source.Warn = warn

	return &Fetcher{
		secret: a.Secret, source: source, volume: volume.Unwrap(fsys), slots: make(chan struct{}, requests),
		warn: warn, warned: map[string]bool{},
	}, nil
}

// Run serves until ctx ends. It leaves behind only requests that hang in a system call.
func (f *Fetcher) Run(ctx context.Context) {
	defer wait.OrAbandon(abandonAfter, f.tasks.Wait)

	// Each node has one poller, which ends at its first error. This loop thus both reconnects and finds new nodes.
	var polled sync.Map
	for ctx.Err() == nil {
		for addr := range listNodes(f.volume) {
			if _, running := polled.LoadOrStore(addr, true); !running {
				f.tasks.Go(func() {
					defer polled.Delete(addr)
					f.serveNode(ctx, addr)
				})
			}
		}
		backoff.Sleep(ctx, pollInterval)
		renewal, cancel := context.WithTimeout(ctx, pollInterval)
		_ = f.volume.RenewMap(renewal) // on failure the old map serves until the next round
		cancel()
	}
}

// serveNode returns after any failed call. The node then assigns what is outstanding again.
func (f *Fetcher) serveNode(ctx context.Context, addr string) {
	var failed atomic.Bool
	req := &wire.PollFetchesRequest{Secret: f.secret, Fetcher: rand.Uint64(), Host: volume.LocalHost()}
	for !failed.Load() {
		req.Impaired = f.stalled.Load() > 0 || time.Since(time.Unix(f.lastFailure.Load(), 0)) < impairedFor
		reply, err := rpc.Call(ctx, f.volume.Cluster.RPC, addr, wire.PollFetches, req)
		if err != nil {
			return
		}
		for _, b := range reply.Blobs {
			f.tasks.Go(func() {
				if f.deliver(ctx, addr, req.Fetcher, b) != nil {
					failed.Store(true)
				}
			})
		}
	}
}

func (f *Fetcher) deliver(ctx context.Context, addr string, id uint64, b wire.Blob) error {
	// The time for retries includes the wait for a slot. If the source is down, queued requests then fail after one
	// attempt each, instead of each making the rest wait for another retryFor.
	deadline := time.Now().Add(retryFor)
	select {
	case f.slots <- struct{}{}:
		defer func() { <-f.slots }()
	case <-ctx.Done():
		return ctx.Err()
	}

	// The buffer is taken only with a slot, which bounds the memory too. Its length comes from the network, and is
	// clamped.
	buf := bufpool.Get(int(min(max(b.Len, 0), wire.SourceChunkBytes)))
	defer buf.Release()
	req := &wire.DeliverBlobRequest{Secret: f.secret, Fetcher: id, Blob: b}
	data, err := f.fetch(ctx, &b, buf.B)
	for retried := false; err != nil; data, err = f.fetch(ctx, &b, buf.B) {
		errno, text := f.source.Explain(b.Path, err)

		// This fetcher's own end says nothing about the file. Nothing is delivered, so that another can be assigned
		// it.
		if ctx.Err() != nil {
			return ctx.Err()
		}

		// Only EIO can be temporary; a missing or forbidden file stays so. A final error is delivered like data,
		// since readers would otherwise keep waiting.
		if errno != syscall.EIO || time.Now().After(deadline) {
			data = nil
			req.Errno = errno
			req.Error = text
			f.warnOnce(b.Path, text)
			break
		}

		// A single failure is normal for S3. A second one marks this fetcher as impaired, and nodes prefer another
		// host.
		if retried {
			f.lastFailure.Store(time.Now().Unix())
		}

		// Sleep returns false only if ctx has ended, and the next failure then returns above.
		retried = backoff.Sleep(ctx, pollInterval)
	}

	_, _, err = rpc.CallBulk(ctx, f.volume.Cluster.RPC, addr, wire.DeliverBlob, req, [][]byte{data}, nil)
	return err
}

// fetch returns the blob, for which it uses p if that is file data.
func (f *Fetcher) fetch(ctx context.Context, b *wire.Blob, p []byte) (_ []byte, err error) {
	done := f.watch(b.Path)
	defer func() { done() }()
	var l wire.SourceListing
	switch b.Kind {
	case wire.BlobListing:
		// A huge directory takes long without hanging, so each page restarts the watch.
		err = f.source.Scan(ctx, b.Path, nil, func(page []wire.SourceEntry) {
			l.Entries = append(l.Entries, page...)
			done()
			done = f.watch(b.Path)
		})
		slices.SortFunc(l.Entries, func(a, b wire.SourceEntry) int { return strings.Compare(a.Name, b.Name) })
	case wire.BlobEntry:
		l.Entries, err = f.source.Find(ctx, b.Path)
	default:
		ctx, cancel := context.WithTimeout(ctx, readTimeout)
		defer cancel()
		return p, f.source.Read(ctx, b, p)
	}
	p = codec.Append(nil, &l)
	if len(p) > transport.MaxBody {
		err = errors.New("too many entries to list; split the directory, or open its files by name")
	}
	return p, err
}

// watch notices a request that hangs in a system call, which no context can end.
func (f *Fetcher) watch(name string) (done func()) {
	timer := time.AfterFunc(stallAfter, func() {
		if f.stalled.Add(1) == 1 {
			_, text := f.source.Explain(name, fmt.Errorf("no response for %v; still trying", stallAfter))

			// The warning has a key of its own, so that it does not suppress a later error for the same file.
			f.warnOnce(name+"\x00", text) // its error may follow
		}
	})
	return func() {
		if !timer.Stop() {
			f.stalled.Add(-1)
		}
	}
}

func (f *Fetcher) warnOnce(name, text string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.warned[name] || len(f.warned) == maxWarnings {
		return
	}
	f.warned[name] = true
	if len(f.warned) == maxWarnings {
		text += "; further failures are only in the mounts' logs"
	}
	f.warn("cannot fetch " + text)
}
