package fusedev

import (
	"context"
	"fmt"
	"sync"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/base/scheduler"
	"github.com/benchfs/benchfs/internal/base/wait"
)

// AwaitBackground returns once the server has handled the reads and writes of a node that the kernel had queued before
// the call, and the RELEASE of each of its files that had no descriptor or mapping left. The handlers of those requests
// must not call it.
func (s *Server) AwaitBackground(ctx context.Context, node uint64) error {
	// Readahead and writeback hold a reference to the file, and fuse_file_put queues RELEASE only while we respond to
	// the last of them. Likewise, fuse_writepage_end sends the second writeback of a page only after the first. So the
	// longest chain is a write, another write and the release, and each pass completes one link of it.
	const longestChain = 3
	for passed := 0; passed < longestChain; {
		_, finished := s.background.count()
		started, err := s.passMarker(ctx, node)
		if err != nil {
			return err
		}

		// Beyond max_background, the kernel holds requests back in a second queue, which the marker overtakes. Each
		// request that occupied a slot when this pass began has been read by now. If there were too few of them, that
		// queue was empty. Otherwise the pass proves nothing, and is repeated when a slot has been freed.
		if started-finished >= uint64(s.limits.Background) {
			err = s.background.await(ctx, func() bool { return s.background.finished > finished })
		} else {
			err = s.background.awaitResponses(ctx, started, func(r backgroundRequest) bool { return r.node == node })
			passed++
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// AwaitQueuedReleases is like AwaitBackground, but skips the releases that wait for I/O. The handler of a read or write
// may therefore call it.
func (s *Server) AwaitQueuedReleases(ctx context.Context, node uint64) error {
	started, err := s.passMarker(ctx, node)
	if err != nil {
		return err
	}
	isRelease := func(r backgroundRequest) bool { return r.node == node && r.opcode == opRelease }
	return s.background.awaitResponses(ctx, started, isRelease)
}

// passMarker waits until all requests in the kernel's main queue have been read, and returns the number of background
// requests so far. The marker is a retrieval of no bytes, whose reply the kernel appends to that queue.
func (s *Server) passMarker(ctx context.Context, node uint64) (started uint64, _ error) {
	b := &s.background
	id, arrived := b.addMarker()
	defer b.removeMarker(id)
	retrieve := fuse.NotifyRetrieveOut{NotifyUnique: id, Nodeid: node}

	// A RELEASE keeps its inode in the kernel, so none is outstanding after ENOENT.
	if status := s.notify(fuse.NOTIFY_RETRIEVE_CACHE, encode(retrieve), nil); status.Ok() {
		if err := wait.Closed(ctx, arrived); err != nil {
			return 0, err
		}
	} else if status != fuse.ENOENT {
		return 0, fmt.Errorf("send FUSE_NOTIFY_RETRIEVE: %w", syscall.Errno(status))
	}

	// Another worker may have read an earlier request, and have been descheduled before it could record that.
	b.reading.Lock()
	defer b.reading.Unlock()
	started, _ = b.count()
	return started, nil
}

// backgroundTable records the requests in progress that the kernel may have sent without waiting for them. Its zero
// value is empty.
type backgroundTable struct {
	reading sync.RWMutex // shared from before a request is read until it is recorded; precedes mu

	mu                sync.Mutex
	started, finished uint64
	requests          map[uint64]backgroundRequest // by request ID
	changed           chan struct{}                // if not nil, closed when a request finishes
	lastMarker        uint64
	markers           map[uint64]chan struct{} // each is closed when its marker has been read
}

type backgroundRequest struct {
	number uint64 // in the order of arrival, from 1
	node   uint64
	opcode uint32
}

// mayBeBackground reports whether a request may count against max_background. Requests do not say whether they do.
func mayBeBackground(op uint32) bool {
	return op == opRead || op == opWrite || op == opRelease || op == opReleaseDir
}

// read reads a request from the nonblocking descriptor fd, and records it.
func (b *backgroundTable) read(fd int, p []byte) (int, error) {
	b.reading.RLock()
	defer b.reading.RUnlock()
	n, err := scheduler.Read(fd, p)
	if err != nil {
		return n, err
	}

	switch h := decode[fuse.InHeader](p[:n]); {
	case h.Opcode == opNotifyReply:
		b.removeMarker(h.Unique)
	case mayBeBackground(h.Opcode):
		b.mu.Lock()
		defer b.mu.Unlock()
		if b.requests == nil {
			b.requests = map[uint64]backgroundRequest{}
		}
		b.started++
		b.requests[h.Unique] = backgroundRequest{number: b.started, node: h.NodeId, opcode: h.Opcode}
	}
	return n, nil
}

// finish must follow the response to a request, during which the kernel queues those that have waited for it.
func (b *backgroundTable) finish(id uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	delete(b.requests, id)
	b.finished++
	if b.changed != nil {
		close(b.changed)
		b.changed = nil
	}
}

func (b *backgroundTable) count() (started, finished uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.started, b.finished
}

func (b *backgroundTable) addMarker() (id uint64, removed <-chan struct{}) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.markers == nil {
		b.markers = map[uint64]chan struct{}{}
	}
	b.lastMarker++
	b.markers[b.lastMarker] = make(chan struct{})
	return b.lastMarker, b.markers[b.lastMarker]
}

func (b *backgroundTable) removeMarker(id uint64) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if removed := b.markers[id]; removed != nil {
		close(removed)
		delete(b.markers, id)
	}
}

// awaitResponses waits for the matching requests with numbers up to last.
func (b *backgroundTable) awaitResponses(ctx context.Context, last uint64, match func(backgroundRequest) bool) error {
	return b.await(ctx, func() bool {
		for _, r := range b.requests {
			if r.number <= last && match(r) {
				return false
			}
		}
		return true
	})
}

// await calls isDone with b.mu held, at once and whenever a request has finished, until it returns true.
func (b *backgroundTable) await(ctx context.Context, isDone func() bool) error {
	for {
		b.mu.Lock()
		if isDone() {
			b.mu.Unlock()
			return nil
		}
		if b.changed == nil {
			b.changed = make(chan struct{})
		}
		changed := b.changed
		b.mu.Unlock()
		if err := wait.Closed(ctx, changed); err != nil {
			return err
		}
	}
}
