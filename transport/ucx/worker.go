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

// status is a UCX status code as a Go error.
type status C.ucs_status_t

// Error implements error.
func (s status) Error() string { return C.GoString(C.ucs_status_string(C.ucs_status_t(s))) }

func statusError(st C.ucs_status_t) error {
	if st == C.UCS_OK {
		return nil
	}
	return status(st)
}

// ucpContext returns the process-wide UCP context, which is created once and never closed.
var ucpContext = sync.OnceValues(func() (C.ucp_context_h, error) {
	var ctx C.ucp_context_h
	return ctx, statusError(C.context_open(&ctx))
})

// worker wraps a UCP worker: a progress engine with an address and endpoints to other workers.
type worker struct {
	instance uint64 // random unique ID
	address  []byte
	events   *os.File // event descriptor; readable when progress is needed
	wg       sync.WaitGroup

	mu       sync.Mutex // guards the fields below and serializes calls into UCX
	c        *C.worker
	batch    []C.event // events being handled
	lastID   uint64    // last operation or endpoint ID assigned
	ops      map[uint64]chan error
	streams  map[uint64]*stream
	peers    map[uint64]*peer // by instance
	stopping bool
}

// peer is a remote worker. All streams to it share one endpoint, because UCX pairs the endpoints of
// two workers in creation order. The endpoint lives until either worker stops.
type peer struct {
	w        *worker
	instance uint64
	ep       *C.endpoint // nil after disconnect
}

var errPeerLost = fmt.Errorf("UCX peer lost: %w", syscall.ECONNRESET)

func newWorker() (_ *worker, err error) {
	ctx, err := ucpContext()
	if err != nil {
		return nil, err
	}
	w := &worker{instance: rand.Uint64(), ops: map[uint64]chan error{}, streams: map[uint64]*stream{}, peers: map[uint64]*peer{}}
	var fd C.int
	if err := statusError(C.worker_open(ctx, &w.c, &fd)); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			C.worker_close(w.c)
		}
	}()
	var addr *C.ucp_address_t
	var n C.size_t
	if err := statusError(C.ucp_worker_get_address(w.c.ucp, &addr, &n)); err != nil {
		return nil, err
	}
	w.address = C.GoBytes(unsafe.Pointer(addr), C.int(n))
	C.ucp_worker_release_address(w.c.ucp, addr)
	dupFD, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, os.NewSyscallError("dup", err)
	}
	if err := unix.SetNonblock(dupFD, true); err != nil {
		return nil, errors.Join(err, unix.Close(dupFD))
	}
	w.events = os.NewFile(uintptr(dupFD), "ucx")
	w.wg.Go(w.progressLoop)
	return w, nil
}

// busyPollTime is how long an idle worker polls before sleeping. Replies often arrive within this
// time, and a wakeup costs more.
const busyPollTime = 50 * time.Microsecond

// progressLoop drives UCX until stop has been called and all endpoints are closed.
func (w *worker) progressLoop() {
	raw, err := w.events.SyscallConn()
	if err != nil {
		panic(err) // the file was just opened
	}
	for last := time.Now(); ; runtime.Gosched() { // yield to the goroutines just woken
		worked, stopped := w.progress()
		switch {
		case stopped:
			return
		case worked:
			last = time.Now()
		case time.Since(last) < busyPollTime:
		case w.arm():
			if err := raw.Read(readable); err != nil {
				panic(fmt.Sprintf("ucx: wait for events: %v", err))
			}
		}
	}
}

// readable polls fd directly. It is a nested epoll descriptor, whose edge-triggered event the Go
// runtime may already have consumed.
func readable(fd uintptr) bool {
	n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLIN}}, 0)
	return n > 0 || err != nil
}

// progress advances UCX and handles the resulting events.
func (w *worker) progress() (worked, stopped bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	worked = C.worker_progress(w.c) > 0 || w.c.n > 0
	// Copy the events, because handling them can append new ones.
	w.batch = append(w.batch[:0], unsafe.Slice(w.c.events, w.c.n)...)
	w.c.n = 0
	for i := range w.batch {
		w.handleEvent(&w.batch[i])
	}
	return worked, w.stopping && w.c.open == 0
}

// arm enables wakeups on w.events. It returns false if work is already pending.
func (w *worker) arm() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.c.n == 0 && !w.stopping && C.ucp_worker_arm(w.c.ucp) == C.UCS_OK
}

func (w *worker) handleEvent(e *C.event) {
	id := uint64(e.id)
	switch e.kind {
	case C.EVENT_EAGER, C.EVENT_RENDEZVOUS:
		m := message{data: e.data, len: int(e.len), seq: uint64(e.seq), rendezvous: e.kind == C.EVENT_RENDEZVOUS}
		if s := w.streams[id]; s == nil || !s.deliver(m) {
			w.freeMessage(m)
		}
	case C.EVENT_ACK:
		if s := w.streams[id]; s != nil {
			s.handleAck(uint64(e.seq))
		}
	case C.EVENT_DONE:
		if done := w.ops[id]; done != nil {
			delete(w.ops, id)
			done <- statusError(C.ucs_status_t(e.status))
		}
	case C.EVENT_ERROR:
		for _, p := range w.peers {
			if p.ep != nil && uint64(p.ep.peer) == id {
				w.disconnectPeer(p)
			}
		}
	}
}

// connect attaches s to the endpoint for a remote worker, creating the endpoint if necessary.
func (w *worker) connect(s *stream, instance uint64, address []byte) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if s.peer = w.peers[instance]; s.peer != nil {
		return nil
	}
	w.lastID++
	p := &peer{w: w, instance: instance}
	if err := statusError(C.worker_connect(w.c, unsafe.Pointer(&address[0]), C.uint64_t(w.lastID), &p.ep)); err != nil {
		return err
	}
	w.peers[instance], s.peer = p, p
	return nil
}

// disconnectPeer closes p's endpoint and fails its operations and streams. w.mu must be held.
func (w *worker) disconnectPeer(p *peer) {
	if p.ep == nil {
		return
	}
	C.worker_disconnect(p.ep)
	C.ucp_worker_signal(w.c.ucp) // wake progressLoop to complete the close
	p.ep = nil
	delete(w.peers, p.instance)
	for _, s := range w.streams {
		if s.peer == p {
			s.fail(errPeerLost)
		}
	}
}

// stop flushes outstanding messages for up to one second and destroys the worker.
func (w *worker) stop() {
	var flushed []chan error
	w.mu.Lock()
	for _, p := range w.peers {
		if done, err := w.startOp(func(op C.uint64_t) C.ucs_status_t { return C.worker_flush(p.ep, op) }); err == nil && done != nil {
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
	w.stopping = true
	for _, p := range w.peers {
		w.disconnectPeer(p)
	}
	C.ucp_worker_signal(w.c.ucp)
	w.mu.Unlock()
	w.wg.Wait()
	C.worker_close(w.c)
	w.events.Close()
}

// startOp starts an operation. done receives its result, and is nil if it completed immediately.
// w.mu must be held.
func (w *worker) startOp(start func(op C.uint64_t) C.ucs_status_t) (done chan error, err error) {
	w.lastID++
	st := start(C.uint64_t(w.lastID))
	if st != C.UCS_INPROGRESS {
		return nil, statusError(st)
	}
	done = make(chan error, 1)
	w.ops[w.lastID] = done
	return done, nil
}

// send transmits b as message seq of a remote stream. With rendezvous, the data is transferred once
// the receiver supplies a buffer.
func (p *peer) send(stream, seq uint64, b []byte, rendezvous bool) (done chan error, err error) {
	var rndv C.int
	if rendezvous {
		rndv = 1
	}
	p.w.mu.Lock()
	defer p.w.mu.Unlock()
	if p.ep == nil {
		return nil, errPeerLost
	}
	return p.w.startOp(func(op C.uint64_t) C.ucs_status_t {
		m := memoryHandle(b)
		return C.worker_send(p.ep, C.uint64_t(stream), C.uint64_t(seq), unsafe.Pointer(&b[0]), C.size_t(len(b)), rndv, m, op)
	})
}

// sendAck reports the total eager bytes consumed from a stream. p.w.mu must be held.
func (p *peer) sendAck(stream, bytes uint64) {
	if p.ep != nil {
		// Errors are reported through the endpoint's error handler.
		C.worker_ack(p.ep, C.uint64_t(stream), C.uint64_t(bytes))
	}
}

// fetch starts receiving rendezvous message m into b, which must have the same length.
func (w *worker) fetch(m message, b []byte) (done chan error, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.startOp(func(op C.uint64_t) C.ucs_status_t {
		mem := memoryHandle(b)
		return C.worker_fetch(w.c, m.data, unsafe.Pointer(&b[0]), C.size_t(len(b)), mem, op)
	})
}

// freeMessage releases m. For a rendezvous message, this declines the transfer and unblocks the
// sender. w.mu must be held.
func (w *worker) freeMessage(m message) {
	if m.data != nil {
		C.worker_release(w.c, m.data)
	}
}

// memoryHandle returns the registration handle of the buffer pool region containing b. It returns
// nil for other memory, which UCX registers per operation.
func memoryHandle(b []byte) C.ucp_mem_h {
	at := uintptr(unsafe.Pointer(&b[0]))
	ctx, _ := ucpContext()
	mapped.Lock()
	defer mapped.Unlock()
	for i, r := range bufpool.Regions() {
		if i == len(mapped.regions) {
			var m C.ucp_mem_h
			if statusError(C.context_map(ctx, unsafe.Pointer(&r[0]), C.size_t(len(r)), &m)) != nil {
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
	regions []C.ucp_mem_h // parallel to bufpool.Regions
}
