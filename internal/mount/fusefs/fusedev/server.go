// Package fusedev moves requests, responses and notifications between /dev/fuse and go-fuse's protocol decoder.
//
// It replaces go-fuse's own loop, which keeps many threads reading. The kernel wakes those in turns, so each request
// finds a cold one. Here there are only as many readers as recent requests have needed, and a single caller is served
// by a single thread. Readers wait in the runtime's poller, so that thread also receives the responses to RPCs. In a
// blocking read, it would keep those waiting until the runtime's monitor had taken its P and started another thread.
// With two Ps, the benchmark's rows on small files and logs then take 16 % longer, and job.small_create 50 %.
//
// A worker serves the request that it has read itself, and does not count as a reader meanwhile. But a request can wait
// for a later one, as a lock does for an unlock, or an eviction for a page read. Hence the invariant: at all times
// there is a reader, or the device is watched with epoll, or an alarm is set. The last two start a new worker when they
// fire. Workers that turn out to be spare retire.
package fusedev

import (
	"errors"
	"fmt"
	"log"
	"runtime"
	"sync"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/bufpool"
)

// These values affect only speed.
const (
	// A reader retires after this many requests in a row during which another one was idle. With few, bursts of
	// requests would keep ending and starting workers.
	maxSpareRequests = 64

	// yieldInterval is how long a backlog of requests can keep the network from being polled.
	yieldInterval = 5 * time.Millisecond

	// maxQuickEviction is how many bytes of the page cache the kernel frees in about a time slice.
	maxQuickEviction = 64 << 20

	// pollInterval is how often a shutdown checks for remaining requests. Each unmount waits at least that long.
	pollInterval = 200 * time.Microsecond

	// Watching the device costs two system calls per request. Once that has been needless this many times in a row,
	// it is done for one request per sampleInterval. If one of the others takes long, an alarm starts a reader, so
	// alarmDelay is the longest that a second caller waits. It exceeds sampleInterval, so that a steady stream of
	// requests postpones the alarm before it fires.
	maxQuietWatches = 64
	sampleInterval  = 2 * time.Millisecond
	alarmDelay      = 5 * time.Millisecond
)

// Server serves a file system on a FUSE connection. It is safe for concurrent use.
type Server struct {
	*Device

	// FindSize returns the bytes of a file that the kernel may have cached. It must be set before Start.
	FindSize func(node uint64) int64

	protocol *fuse.ProtocolServer
	fs       *borrowingFS
	log      *log.Logger
	init     fuse.InitIn
	inputs   inputPool
	done     chan struct{}
	limits   Limits

	background backgroundTable

	// maxReaders leaves half of the CPUs to the callers. Readers without a CPU would only wake each other.
	maxReaders int

	// mu guards the fields below. Every request takes it, so it is not held across a system call.
	mu      sync.Mutex
	watched bool // the last reader has left, and watches the device or is about to
	workers map[*worker]struct{}
	retired []*worker // those that wait to be needed again; the last has the warmest stack
	readers int       // workers that read the device, or will without waiting for anything else
	spare   int       // requests since the last time that no reader was left or a worker retired
	ended   bool
	quiet   int       // how often the last reader has left since a worker last had to be started
	sampled time.Time // when the device was last watched
	alarmed bool      // the alarm has been set since sampled
}

// worker is a goroutine that reads requests and serves them.
type worker struct {
	request uint64    // the ID of its last request that may have waited; guarded by Server.mu
	resume  chan bool // makes it a reader, with the result of joinReadersLocked
	header  [outHeaderBytes]byte
	in      [1][]byte
	out     [2][]byte
	small   [512]byte // holds most requests, so that one which waits does not keep a large buffer
}

// NewServer answers the kernel's INIT request, and returns a server that has yet to be started. o must have MaxWrite
// and Logger, and gets its MaxBackground from limits.
func NewServer(d *Device, fs fuse.RawFileSystem, o *fuse.MountOptions, limits Limits) (*Server, error) {
	o.MaxBackground = limits.Background
	borrowing := &borrowingFS{RawFileSystem: fs}
	s := &Server{
		Device:   d,
		fs:       borrowing,
		protocol: fuse.NewProtocolServer(borrowing, o),
		log:      o.Logger,
		inputs:   inputPool{maxWrite: o.MaxWrite, maxFree: limits.Readers},
		limits:   limits,
		done:     make(chan struct{}),
		workers:  map[*worker]struct{}{},
	}
	s.maxReaders = min(max(runtime.GOMAXPROCS(0)/2, 1), limits.Readers)

	// INIT is always the first request. It is served here and not by a worker, so that the caller can configure the
	// file system from the kernel's flags before any handler runs, and learns of a kernel that go-fuse rejects.
	buf := s.inputs.get()
	defer s.inputs.put(buf)
	n, _, err := d.read(buf, &s.background)
	if err != nil {
		return nil, fmt.Errorf("read FUSE INIT: %w", err)
	}
	s.init = decode[fuse.InitIn](buf[:n])

	response := s.call(buf[:n])
	if h := decode[fuse.OutHeader](response); h.Length == 0 || h.Status != 0 {
		return nil, errors.New("the kernel's FUSE version is not supported")
	}
	return s, d.write(response)
}

// KernelFlags returns the INIT flags that the kernel has offered.
func (s *Server) KernelFlags() uint64 { return s.init.Flags64() }

// Start serves requests in the background.
func (s *Server) Start() {
	s.locked(s.ensureReaderLocked)
	go func() {
		for s.awaitRequest() == nil {
			s.locked(s.ensureReaderLocked)
		}
	}()
}

// Wait blocks until the file system is unmounted and its last request has completed.
func (s *Server) Wait() { <-s.done }

func (s *Server) locked(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

// ensureReaderLocked starts a worker if none is reading. That shows that requests overlap, so it also makes
// leaveReadersLocked watch the device again.
func (s *Server) ensureReaderLocked() {
	if s.readers > 0 || s.ended {
		return
	}
	s.quiet = 0
	wasWatched := s.joinReadersLocked()
	if last := len(s.retired) - 1; last >= 0 {
		s.retired[last].resume <- wasWatched
		s.retired = s.retired[:last]
		return
	}

	w := &worker{resume: make(chan bool, 1)}
	w.resume <- wasWatched
	s.workers[w] = struct{}{}
	go s.runWorker(w)
}

// runWorker serves requests whenever w is needed. Concurrent callers need another worker every few requests, and a new
// goroutine would have to grow its stack each time.
func (s *Server) runWorker(w *worker) {
	defer s.locked(func() { delete(s.workers, w) })
	for wasWatched := range w.resume {
		if wasWatched {
			s.watch(false)
		}
		s.readLoop(w)
		if !s.retire(w) {
			return
		}
	}
}

// retire reports whether a spare worker is kept.
func (s *Server) retire(w *worker) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended || len(s.retired) >= s.limits.Readers {
		return false
	}
	s.retired = append(s.retired, w)
	return true
}

// joinReadersLocked counts a worker as a reader. If the device was watched, that worker must end the watch before it
// reads.
//
// Watches thus begin and end without the lock. A late end cannot cancel a newer watch, because none begins while the
// worker counts as a reader. A late beginning only causes one needless call of ensureReaderLocked.
func (s *Server) joinReadersLocked() (wasWatched bool) {
	s.readers++
	wasWatched = s.watched
	s.watched = false
	return wasWatched
}

// leaveReaders precedes a request that may wait.
func (s *Server) leaveReaders(w *worker, request uint64) {
	s.mu.Lock()
	w.request = request
	needsWatch, needsAlarm := s.leaveReadersLocked()
	s.mu.Unlock()
	if needsWatch {
		s.watch(true)
	}
	if needsAlarm {
		s.setAlarm(alarmDelay)
	}
}

// leaveReadersLocked returns what the worker must do so that later requests are read.
func (s *Server) leaveReadersLocked() (needsWatch, needsAlarm bool) {
	s.readers--
	if s.readers > 0 {
		return false, false
	}
	s.spare = 0

	// The last reader is leaving. Watch the device if requests have overlapped lately, and otherwise now and then, to
	// notice when they begin to.
	s.quiet++
	if s.quiet < maxQuietWatches || time.Since(s.sampled) > sampleInterval {
		s.sampled = time.Now()
		s.alarmed = false
		s.watched = true
		return true, false
	}

	// There seems to be a single caller, so save the two system calls of watching. This request might still wait for a
	// later one, which would never be read. One alarm prevents that for all requests until the next sample.
	needsAlarm = !s.alarmed
	s.alarmed = true
	return false, needsAlarm
}

// readLoop serves requests until the worker retires or the connection ends.
func (s *Server) readLoop(w *worker) {
	yielded := time.Now()
	for more := true; more; {
		// While requests keep coming, this goroutine never enters the scheduler, and the monitor may be asleep. Nothing
		// would then poll the network, or notice that another worker is needed. An ordinary system call wakes the
		// monitor, and Gosched puts an idle P to work.
		if time.Since(yielded) > yieldInterval {
			_, _ = unix.Poll(nil, 0)
			runtime.Gosched()
			yielded = time.Now()
		}

		// The kernel refuses a buffer that could not hold the largest write. A small request is copied out of it,
		// since any number of those may be waiting, for example for locks. The data of a large one is used in
		// place.
		buf := s.inputs.get()
		n, waited, err := s.read(buf, &s.background)
		if waited {
			yielded = time.Now()
		}
		switch {
		case err != nil:
			s.stopReading(err)
			return
		case n <= len(w.small):
			copy(w.small[:], buf[:n])
			s.inputs.put(buf)
			more = s.serve(w, w.small[:n])
		case n <= len(buf)/2 && isWriteback(buf[:n]):
			// The kernel sends more of these at once than s.inputs keeps buffers. To allocate and clear a large one for
			// each page would make msync of scattered pages take 1.7 times as long.
			request := bufpool.Get(n)
			copy(request.B, buf)
			s.inputs.put(buf)
			more = s.serve(w, request.B)
			request.Release()
		default:
			more = s.serve(w, buf[:n])
			s.inputs.put(buf)
		}
	}
}

// serve answers a request, and reports whether the worker is still a reader.
func (s *Server) serve(w *worker, request []byte) (isReader bool) {
	h := decode[fuse.InHeader](request)
	if h.Opcode == opNotifyReply {
		return true // a marker, which only had to be read
	}
	if mayBeBackground(h.Opcode) {
		defer s.background.finish(h.Unique)
	}

	// A handler that may block must first arrange for another reader, since it may be waiting for a later request.
	// Its ID lets shutDown interrupt it.
	slowResponse := s.mayResponseWait(&h, request)
	isReader = neverWaits(h.Opcode) && !slowResponse
	if !isReader {
		s.leaveReaders(w, h.Unique)
	}

	body := bufpool.Get(maxBodyBytes(h.Opcode, request))
	defer body.Release()
	w.in[0] = request
	w.out[0], w.out[1] = w.header[:], body.B
	n, status := s.protocol.HandleRequest(w.in[:], w.out[:])

	// An error here means that go-fuse has produced no response, without which the caller would hang.
	if !status.Ok() {
		n = copy(w.header[:], encodeError(h.Unique, status))
	}

	// Become a reader again before responding. The caller's next request follows at once, and would otherwise find
	// no reader and start a needless thread.
	if !slowResponse {
		isReader = isReader || s.rejoin()
	}
	if n == 0 {
		return isReader // FORGET and the like have no response
	}

	data := body.B[:n-outHeaderBytes]
	if b := s.fs.take(&h); b != nil {
		defer b.Done()
		data = b.data
	}

	// The runtime must know of a call that may wait, or the next garbage collection would stop the whole process.
	var err error
	if slowResponse {
		err = s.write(w.header[:], data)
		isReader = s.rejoin()
	} else {
		err = s.respond(w.header[:], data)
	}

	// ENOENT means only that the kernel has given up the request.
	if err != nil && err != unix.ENOENT {
		s.log.Printf("write response to FUSE opcode %d: %v", h.Opcode, err)
	}
	return isReader
}

// mayResponseWait reports whether sending the response to a request may block. The kernel completes a background
// request within that system call.
func (s *Server) mayResponseWait(h *fuse.InHeader, request []byte) bool {
	switch h.Opcode {
	case opRead:
		// Only direct reads have a lock owner, and any of them may be asynchronous. fuse_aio_complete_req then locks
		// the caller's pages. If those map a file of this mount, the lock's holder may be waiting for our WRITE.
		return decode[fuse.ReadIn](request).ReadFlags&fuse.READ_LOCKOWNER != 0
	case opRelease:
		// If the file has lost its name, its pages are freed, which can take seconds.
		return s.FindSize(h.NodeId) > maxQuickEviction
	}
	return false
}

// rejoin makes a worker a reader again, unless there are enough.
func (s *Server) rejoin() bool {
	s.mu.Lock()
	s.spare++
	isSpare := s.readers > 0 && s.spare > maxSpareRequests
	if s.readers >= s.maxReaders || isSpare {
		s.spare = 0
		s.mu.Unlock()
		return false
	}
	wasWatched := s.joinReadersLocked()
	s.mu.Unlock()
	if wasWatched {
		s.watch(false)
	}
	return true
}

// call returns the response to a request, which must be a small one.
func (s *Server) call(request []byte) []byte {
	response := make([]byte, 256)
	n, _ := s.protocol.HandleRequest([][]byte{request}, [][]byte{response}) // 0 after an error
	return response[:n]
}

// stopReading follows a failed read, which ends the connection.
func (s *Server) stopReading(cause error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.ended {
		s.ended = true
		if cause != unix.ENODEV { // the result of an ordinary unmount
			s.log.Printf("read FUSE request: %v", cause)
		}
		for _, w := range s.retired {
			close(w.resume)
		}
		go s.shutDown()
	}
	s.readers--
}

// shutDown interrupts the remaining requests until they have completed.
func (s *Server) shutDown() {
	// The kernel sends no more interrupts, so we make them up. They are repeated, because go-fuse drops one for a
	// request that it has not registered yet.
	for busy := true; busy; time.Sleep(pollInterval) {
		s.locked(func() {
			busy = len(s.workers) > 0
			for w := range s.workers {
				s.call(encode(fuse.InterruptIn{InHeader: fuse.InHeader{Opcode: opInterrupt}, Unique: w.request}))
			}
		})
	}

	// The workers use the bare descriptor, whose number could be reused if it were closed any earlier.
	s.Close()
	s.fs.OnUnmount()
	close(s.done)
}
