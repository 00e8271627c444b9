package kcache

import (
	"context"
	"os"
	"sync/atomic"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/resources"
)

// PageSize is the size of the kernel's pages in bytes.
var PageSize = int64(os.Getpagesize())

// Notifier sends notifications to the kernel.
type Notifier interface {
	InodeNotify(node uint64, off, n int64) fuse.Status
	InodeNotifyStoreCache(node uint64, off int64, data []byte) fuse.Status
	EntryNotify(dir uint64, name string) fuse.Status
}

// Conn is the kernel's end of a FUSE connection. Its fields must be set before the first request.
type Conn struct {
	Notifier Notifier
	Kernel   Kernel
	// AwaitBackground waits until the reads and writes of a node that the kernel has queued have been handled.
	AwaitBackground func(ctx context.Context, node uint64) error

	log    *zap.Logger
	origin time.Time // of all instants
	twins  *twinPool

	writtenBackAt atomic.Int64 // the instant of the last successful writeback
}

// NewConn returns a connection without inodes.
func NewConn(log *zap.Logger) *Conn {
	twins := &twinPool{limits: chooseTwinLimits(resources.Memory()), log: log}

	// The origin lies further back than any interval that this package looks at, so that the zero value of an
	// instant never counts as recent.
	return &Conn{log: log, origin: time.Now().Add(-time.Hour), twins: twins}
}

// instant is a time since Conn.origin. 0 is long ago.
type instant = time.Duration

func (c *Conn) now() instant { return time.Since(c.origin) }

// sleepUntil returns at once if t has passed.
func (c *Conn) sleepUntil(t instant) { time.Sleep(t - c.now()) }

// Request identifies a request that is being served.
type Request struct {
	tid       uint32 // may be unknownThread
	refetches uint32 // see Refetch
	began     instant
}

// Begin must be called before the attributes for a request of thread tid are fetched.
func (c *Conn) Begin(tid uint32) Request { return Request{tid: tid, began: c.now()} }

// Refetch returns r for another attempt after [ErrOutdated]. The start stays the same, because that is when the
// kernel has sampled attr_version.
func (r Request) Refetch() Request {
	r.refetches++
	return r
}

// maxRefetches bounds the attempts of a getattr. Each needs another change to overtake it, so one is nearly always
// enough. But a call must also end while another host keeps resizing the file faster than we can fetch its size.
const maxRefetches = 8

func (r Request) mayRefetch() bool { return r.refetches < maxRefetches }

// BeganBefore reports whether r is older than other.
func (r Request) BeganBefore(other Request) bool { return r.began < other.began }

// WithStallTimeout returns a context that ends with cause once no mapped page has been written back for timeout.
// A fixed limit would fail a large mapping on a healthy cluster. Pages of all files count, since they share one queue.
func (c *Conn) WithStallTimeout(ctx context.Context, timeout time.Duration, cause error) (context.Context, func()) {
	ctx, cancel := context.WithCancelCause(ctx)

	// Most calls end long before the timeout, and need no goroutine.
	timer := time.AfterFunc(timeout, func() {
		defer cancel(cause)
		for {
			idle := c.now() - instant(c.writtenBackAt.Load())
			if idle >= timeout || !backoff.Sleep(ctx, timeout-idle) {
				return
			}
		}
	})
	return ctx, func() {
		timer.Stop()
		cancel(nil)
	}
}

// Thread returns the ID of the calling thread.
func (r Request) Thread() uint32 { return r.tid }

// IsSoonAfter reports whether r began before a dentry that was lent with an earlier response would have expired.
func (r Request) IsSoonAfter(response Request) bool {
	// The kernel counts timeouts in jiffies of up to 10 ms.
	return r.began-response.began < dentryTimeout-10*time.Millisecond
}

// Repeats reports whether r comes from the same thread as an earlier response, and soon after it.
func (r Request) Repeats(response Request) bool {
	return r.tid == response.tid && r.IsSoonAfter(response)
}

// await sends a notification that may block in the kernel. If ctx ends first, it returns the cause, and
// the notification completes in the background.
func await(ctx context.Context, notify func()) error {
	done := make(chan struct{})
	go func() { // ends on unmount at the latest
		defer close(done)
		notify()
	}()
	select {
	case <-done:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
