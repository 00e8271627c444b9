//go:build ucx && cgo

package ucx

// #cgo pkg-config: ucx
// #include <stdlib.h>
// #include "worker.h"
import "C"

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"runtime"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/bufpool"
)

// status is an error of UCX.
type status C.ucs_status_t

// Error implements error.
func (s status) Error() string { return C.GoString(C.ucs_status_string(C.ucs_status_t(s))) }

func check(st C.ucs_status_t) error {
	if st == C.UCS_OK {
		return nil
	}
	return status(st)
}

// device opens what UCX finds on this machine. It stays open.
var device = sync.OnceValues(func() (C.ucp_context_h, error) {
	var ctx C.ucp_context_h
	return ctx, check(C.context_open(&ctx))
})

// worker is UCX's word for what sends and receives: an address with endpoints that lead to others.
type worker struct {
	instance uint64 // tells it from others
	address  []byte
	events   *os.File // readable when there is something to do
	ended    sync.WaitGroup

	mu      sync.Mutex // guards all below, and every call into UCX
	c       *C.worker
	batch   []C.event // being handled
	last    uint64    // id given out
	ops     map[uint64]chan error
	streams map[uint64]*stream
	peers   map[uint64]*peer // by instance
	leaving bool
}

// peer is another process' worker. All streams to it share one endpoint, because UCX pairs the endpoints of two workers by the order in which
// they were made. It lives until one of the workers ends.
type peer struct {
	w        *worker
	instance uint64
	ep       *C.endpoint // nil when it has failed
}

var errBroken = fmt.Errorf("UCX has lost the peer: %w", syscall.ECONNRESET)

func newWorker() (_ *worker, err error) {
	ctx, err := device()
	if err != nil {
		return nil, err
	}
	w := &worker{instance: rand.Uint64(), ops: map[uint64]chan error{}, streams: map[uint64]*stream{}, peers: map[uint64]*peer{}}
	var fd C.int
	if err := check(C.worker_open(ctx, &w.c, &fd)); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			C.worker_close(w.c)
		}
	}()
	var addr *C.ucp_address_t
	var n C.size_t
	if err := check(C.ucp_worker_get_address(w.c.ucp, &addr, &n)); err != nil {
		return nil, err
	}
	w.address = C.GoBytes(unsafe.Pointer(addr), C.int(n))
	C.ucp_worker_release_address(w.c.ucp, addr)
	own, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, os.NewSyscallError("dup", err)
	}
	if err := unix.SetNonblock(own, true); err != nil {
		return nil, errors.Join(err, unix.Close(own))
	}
	w.events = os.NewFile(uintptr(own), "ucx")
	w.ended.Go(w.run)
	return w, nil
}

// busyTime is how long a worker that has nothing to do looks for more before it sleeps: an answer often comes within, and waking up takes longer.
const busyTime = 50 * time.Microsecond

// run lets UCX work whenever there is something to do, until stop is called and all endpoints are closed.
func (w *worker) run() {
	raw, err := w.events.SyscallConn()
	if err != nil {
		panic(err) // it was opened a moment ago
	}
	for last := time.Now(); ; runtime.Gosched() { // to those whom it concerns
		worked, over := w.progress()
		switch {
		case over:
			return
		case worked:
			last = time.Now()
		case time.Since(last) < busyTime:
		case w.arm():
			if err := raw.Read(readable); err != nil {
				panic(fmt.Sprintf("ucx: wait for events: %v", err))
			}
		}
	}
}

// readable asks the kernel itself: what UCX gives us contains other such descriptors, whose news the runtime may have seen already.
func readable(fd uintptr) bool {
	n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0)
	return n > 0 || err != nil
}

// progress handles what has happened.
func (w *worker) progress() (worked, over bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	worked = C.worker_progress(w.c) > 0 || w.c.n > 0
	w.batch = append(w.batch[:0], unsafe.Slice(w.c.events, w.c.n)...) // handling them may add others
	w.c.n = 0
	for i := range w.batch {
		w.handle(&w.batch[i])
	}
	return worked, w.leaving && w.c.open == 0
}

// arm makes events readable when there is something to do, unless there is now.
func (w *worker) arm() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.c.n == 0 && !w.leaving && C.ucp_worker_arm(w.c.ucp) == C.UCS_OK
}

func (w *worker) handle(e *C.event) {
	id := uint64(e.id)
	switch e.kind {
	case C.EVENT_EAGER, C.EVENT_OFFER:
		m := message{data: e.data, len: int(e.len), seq: uint64(e.seq), offer: e.kind == C.EVENT_OFFER}
		if s := w.streams[id]; s == nil || !s.deliver(m) {
			w.free(m)
		}
	case C.EVENT_TAKEN:
		if s := w.streams[id]; s != nil {
			s.consumed(uint64(e.seq))
		}
	case C.EVENT_DONE:
		if done := w.ops[id]; done != nil {
			delete(w.ops, id)
			done <- check(C.ucs_status_t(e.status))
		}
	case C.EVENT_BROKEN:
		for _, p := range w.peers {
			if p.ep != nil && uint64(p.ep.peer) == id {
				w.lose(p)
			}
		}
	}
}

// connect gives s the endpoint to the worker at address, which has this instance.
func (w *worker) connect(s *stream, instance uint64, address []byte) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if s.peer = w.peers[instance]; s.peer != nil {
		return nil
	}
	w.last++
	p := &peer{w: w, instance: instance}
	if err := check(C.worker_connect(w.c, unsafe.Pointer(&address[0]), C.uint64_t(w.last), &p.ep)); err != nil {
		return err
	}
	w.peers[instance], s.peer = p, p
	return nil
}

// lose gives up a peer, which ends all operations and streams that need it. w.mu is held.
func (w *worker) lose(p *peer) {
	if p.ep == nil {
		return
	}
	C.worker_disconnect(p.ep)
	C.ucp_worker_signal(w.c.ucp) // to go on with that
	p.ep = nil
	delete(w.peers, p.instance)
	for _, s := range w.streams {
		if s.peer == p {
			s.fail(errBroken)
		}
	}
}

// stop ends the worker when its last messages have left, or after a second.
func (w *worker) stop() {
	var flushed []chan error
	w.mu.Lock()
	for _, p := range w.peers {
		if done, err := w.begin(func(op C.uint64_t) C.ucs_status_t { return C.worker_flush(p.ep, op) }); err == nil && done != nil {
			flushed = append(flushed, done)
		}
	}
	w.mu.Unlock()
	timeout := time.NewTimer(time.Second)
	defer timeout.Stop()
	for _, done := range flushed {
		select {
		case <-done:
		case <-timeout.C:
			timeout.Reset(0)
		}
	}
	w.mu.Lock()
	w.leaving = true
	for _, p := range w.peers {
		w.lose(p)
	}
	C.ucp_worker_signal(w.c.ucp)
	w.mu.Unlock()
	w.ended.Wait()
	C.worker_close(w.c)
	w.events.Close()
}

// begin starts an operation. The result is nil if it was over at once, and otherwise gets the outcome. w.mu is held.
func (w *worker) begin(start func(op C.uint64_t) C.ucs_status_t) (done chan error, err error) {
	w.last++
	st := start(C.uint64_t(w.last))
	if st != C.UCS_INPROGRESS {
		return nil, check(st)
	}
	done = make(chan error, 1)
	w.ops[w.last] = done
	return done, nil
}

// send transmits p as message seq of a peer's stream. The peer is offered large messages, and takes them when it knows where to.
func (p *peer) send(stream, seq uint64, b []byte, offer bool) (done chan error, err error) {
	var offered C.int
	if offer {
		offered = 1
	}
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	if p.ep == nil {
		return nil, errBroken
	}
	return p.w.begin(func(op C.uint64_t) C.ucs_status_t {
		m := memory(b)
		return C.worker_send(p.ep, C.uint64_t(stream), C.uint64_t(seq), unsafe.Pointer(&b[0]), C.size_t(len(b)), offered, m, op)
	})
}

// took tells the peer how much of its stream was read. The worker's lock is held.
func (p *peer) took(stream, bytes uint64) {
	if p.ep != nil {
		C.worker_taken(p.ep, C.uint64_t(stream), C.uint64_t(bytes)) // an error shows in the endpoint
	}
}

// fetch has the data of an offer put into b, which is as long.
func (w *worker) fetch(m message, b []byte) (done chan error, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.begin(func(op C.uint64_t) C.ucs_status_t {
		mem := memory(b)
		return C.worker_fetch(w.c, m.data, unsafe.Pointer(&b[0]), C.size_t(len(b)), mem, op)
	})
}

// free gives back the memory of a message. An offer is declined by that: its sender may go on. w.mu is held.
func (w *worker) free(m message) {
	if m.data != nil {
		C.worker_release(w.c, m.data)
	}
}

// memory returns what UCX knows a part of the arena by. Other memory it registers for each operation.
func memory(b []byte) C.ucp_mem_h {
	at := uintptr(unsafe.Pointer(&b[0]))
	ctx, _ := device()
	mapped.Lock()
	defer mapped.Unlock()
	for i, r := range bufpool.Regions() {
		if i == len(mapped.regions) {
			var m C.ucp_mem_h
			if check(C.context_map(ctx, unsafe.Pointer(&r[0]), C.size_t(len(r)), &m)) != nil {
				return nil
			}
			mapped.regions = append(mapped.regions, m)
		}
		if at-uintptr(unsafe.Pointer(&r[0])) < uintptr(len(r)) {
			return mapped.regions[i]
		}
	}
	return nil
}

var mapped struct {
	sync.Mutex
	regions []C.ucp_mem_h // of the arena, in its order
}
