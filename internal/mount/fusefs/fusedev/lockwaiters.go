package fusedev

import (
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/base/periodic"
)

// lockWaiters holds back blocking lock requests during a pause, because they may never complete. They
// start over afterwards, in this process or its successor.
type lockWaiters struct {
	fuse.RawFileSystem

	mu      sync.Mutex
	running context.Context // canceled during a pause
	stop    context.CancelFunc
	resumed chan struct{}     // closed at its end
	parked  map[uint64][]byte // by request ID
}

func newLockWaiters(fs fuse.RawFileSystem) *lockWaiters {
	w := &lockWaiters{RawFileSystem: fs, resumed: make(chan struct{})}
	w.release()
	return w
}

func (w *lockWaiters) park() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.stop()
}

func (w *lockWaiters) release() {
	w.mu.Lock()
	defer w.mu.Unlock()
	close(w.resumed)
	w.running, w.stop = context.WithCancel(context.Background())
	w.resumed = make(chan struct{})
	w.parked = map[uint64][]byte{}
}

func (w *lockWaiters) list() [][]byte {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Collect(maps.Values(w.parked))
}

// admit waits for the end of a pause, and returns a context that the next one cancels.
func (w *lockWaiters) admit(in *fuse.LkIn) context.Context {
	w.mu.Lock()
	defer w.mu.Unlock()
	for w.running.Err() != nil {
		resumed := w.resumed
		w.parked[in.Unique] = encode(*in)
		w.mu.Unlock()
		<-resumed
		w.mu.Lock()
	}
	return w.running
}

// SetLkw implements fuse.RawFileSystem.
func (w *lockWaiters) SetLkw(cancel <-chan struct{}, in *fuse.LkIn) fuse.Status {
	for {
		running := w.admit(in)
		wait, interrupt := context.WithCancel(running)
		stop := context.AfterFunc(&fuse.Context{Cancel: cancel}, interrupt)
		status := w.RawFileSystem.SetLkw(wait.Done(), in)
		stop()
		interrupt()
		if status != fuse.EINTR || running.Err() == nil || periodic.IsClosed(cancel) {
			return status
		}
	}
}
