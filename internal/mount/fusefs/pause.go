package fusefs

import (
	"bytes"
	"context"
	"errors"
	"io"
	"maps"
	"os"
	"reflect"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/periodic"
)

// requestLoop starts and stops go-fuse's reading of requests, while responses and notifications still
// reach the kernel. The library has no API for that, so this uses private fields of the version in
// go.mod. TestRequestLoop fails if they change.
type requestLoop struct {
	server  *fuse.Server
	fd      int // from which it reads
	waiters *lockWaiters

	mu                                                *sync.Mutex // guards the four integers
	readers, maxReaders, inflightBytes, bytesPerSmall *int
	loops                                             *sync.WaitGroup
	serving                                           *atomic.Bool
}

func newRequestLoop(s *fuse.Server, fd int, waiters *lockWaiters) (*requestLoop, error) {
	l, server := &requestLoop{server: s, fd: fd, waiters: waiters}, reflect.ValueOf(s).Elem()
	device := reflect.Indirect(server.FieldByName("fuseFD"))
	if !findField(server, "maxReaders", &l.maxReaders) || !findField(server, "serving", &l.serving) ||
		!findField(device, "reqMu", &l.mu) || !findField(device, "reqReaders", &l.readers) ||
		!findField(device, "loops", &l.loops) || !findField(device, "inflightRequestBytes", &l.inflightBytes) ||
		!findField(device, "reqAllocBytes", &l.bytesPerSmall) {
		return nil, errors.New("this program was built with an unsupported version of go-fuse")
	}
	return l, nil
}

func findField[T any](in reflect.Value, name string, p **T) bool {
	if in.Kind() != reflect.Struct {
		return false
	}
	field := in.FieldByName(name)
	if !field.IsValid() || field.Type() != reflect.TypeFor[T]() {
		return false
	}
	*p = (*T)(unsafe.Pointer(field.UnsafeAddr()))
	return true
}

// start starts a reader, which starts more as needed.
func (l *requestLoop) start() {
	l.serving.Store(false)
	go l.server.Serve()
	for !l.serving.Load() { // Serve panics if two calls overlap before this
		runtime.Gosched()
	}
}

// pause stops reading requests, and waits until all have been answered, except those that wait for a
// lock. A request can depend on a later one, so ctx must have a deadline. If it fails, it resumes.
func (l *requestLoop) pause(ctx context.Context) (resume func(), err error) {
	l.loops.Add(1) // keeps the server open; the next start consumes it
	l.mu.Lock()
	limit := *l.maxReaders
	*l.maxReaders = -1
	l.mu.Unlock()
	l.waiters.park()
	resume = func() {
		l.mu.Lock()
		*l.maxReaders = limit
		l.mu.Unlock()
		l.waiters.release()
		l.start()
	}
	err = l.stopReaders()
	for err == nil && !l.isIdle() {
		time.Sleep(200 * time.Microsecond)
		err = ctx.Err()
	}
	if err != nil {
		resume()
		return nil, err
	}
	return resume, nil
}

// stopReaders ends the reads in progress. A signal restarts each, which then fails instead of waiting.
func (l *requestLoop) stopReaders() error {
	if err := unix.SetNonblock(l.fd, true); err != nil {
		return os.NewSyscallError("fcntl", err)
	}
	var err error
	for ; err == nil && l.read(l.readers) > 0; time.Sleep(200 * time.Microsecond) {
		var threads []os.DirEntry
		threads, err = os.ReadDir("/proc/self/task")
		for _, t := range threads {
			tid, _ := strconv.Atoi(t.Name())
			_ = unix.Tgkill(os.Getpid(), tid, unix.SIGURG) // the Go runtime expects spurious ones
		}
	}
	return errors.Join(err, unix.SetNonblock(l.fd, false))
}

func (l *requestLoop) read(field *int) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return *field
}

// isIdle relies on go-fuse's memory accounting, which covers a request until its response is written.
func (l *requestLoop) isIdle() bool {
	parked := len(l.waiters.list())
	return l.read(l.inflightBytes) == parked*l.read(l.bytesPerSmall)
}

// pauseFilter drops what go-fuse logs about the reads that stopReaders has ended.
type pauseFilter struct{ io.Writer }

func (w pauseFilter) Write(line []byte) (int, error) {
	if bytes.HasPrefix(line, []byte("Failed to read")) && bytes.Contains(line, []byte(unix.EAGAIN.Error())) {
		return len(line), nil
	}
	return w.Writer.Write(line)
}

// lockWaiters holds back blocking lock requests during a pause, because they may never complete. They
// start over afterwards, in this process or its successor.
type lockWaiters struct {
	fuse.RawFileSystem

	mu      sync.Mutex
	running context.Context // canceled during a pause
	stop    context.CancelFunc
	resumed chan struct{}        // closed at its end
	parked  map[uint64]fuse.LkIn // by request ID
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
	w.resumed, w.parked = make(chan struct{}), map[uint64]fuse.LkIn{}
}

func (w *lockWaiters) list() []fuse.LkIn {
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
		w.parked[in.Unique] = *in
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
