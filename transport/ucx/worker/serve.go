//go:build ucx

package worker

// #include <stdlib.h>
// #include "ucp.h"
import "C"

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/transport/ucx/helper"
)

// peer is the endpoint to one region. It stays until UCX reports its failure, which keepalives ensure after the
// peer's exit. Closing it earlier can trip an assertion; see testdata/close-during-wireup.c.
type peer struct {
	c      *C.peer
	region *helper.Region
	reads  int
	err    error
}

// state is global for the sake of UCX's callbacks.
var state = struct {
	memory []byte
	out    *bufio.Writer
	peers  map[uint64]*peer
	failed []*peer // to be closed
	reads  map[uint64]helper.Request

	lastActive time.Time // when a read last began or ended
}{peers: map[uint64]*peer{}, reads: map[uint64]helper.Request{}}

// firstLog is UCX's first message since the last call of check. It is more specific than a status.
var firstLog atomic.Pointer[string]

// portFailed matches the messages of UCX which show that a change of the port has made its workers unusable:
//
//   - An event after which the workers' addresses may be stale. UCX only logs it, and keeps sending datagrams.
//   - A failed datagram of the verbs transport, which UCX treats as fatal. Soft-RoCE gives a datagram for which it
//     finds no route the status "local QP operation error", and then flushes all other requests of that queue pair.
//     Other statuses, such as a protection error, show a bug, and must remain a crash.
var portFailed = regexp.MustCompile(`Async event .*(GID table change|LID change|P_Key change|local catastrophic)` +
	`|^ud_verbs[.]c:.* completion.*: (Work Request Flushed Error|local QP operation error)`)

// exitIfPortFailed ends the process if UCX's message calls for new workers. The parent then shows the last line of
// our output to the user, and starts another process.
//
//export exitIfPortFailed
func exitIfPortFailed(message *C.char) {
	if text := C.GoString(message); portFailed.MatchString(text) {
		const format = "the RDMA port has failed or changed its address; check its link with 'rdma link' (UCX: %s)\n"

		// UCX calls the error fatal, but the job continues over TCP.
		fmt.Fprintf(os.Stderr, format, strings.Replace(strings.TrimSpace(text), "Fatal: ", "", 1))
		os.Exit(1)
	}
}

//export onLog
func onLog(message *C.char) {
	exitIfPortFailed(message)
	text := C.GoString(message)
	firstLog.CompareAndSwap(nil, &text)
}

func check(status C.ucs_status_t) error {
	detail := firstLog.Swap(nil)
	if status == C.UCS_OK {
		return nil
	} else if detail != nil {
		return errors.New(strings.Join(strings.Fields(*detail), " "))
	}
	return errors.New(strings.ToLower(C.GoString(C.describe_status(status))))
}

// Serve registers memory and serves requests until the socket ends. It must follow [Load].
func Serve(socket *os.File, memory []byte) error {
	// One thread makes all calls into UCX and runs its completion callbacks, so state needs no lock.
	runtime.LockOSThread()
	state.memory = memory
	state.out = bufio.NewWriter(socket)

	// There are two UCX workers, each with a descriptor for its events. One only connects to peers, and the other
	// only accepts. UCX would otherwise pair the endpoints that two hosts create to each other by their order of
	// creation, which a failure on one side upsets.
	var fds [2]C.int
	var e C.exported

	// The parent shows these errors to the user, so each step names its own remedy.
	if err := check(C.open_context()); err != nil {
		return fmt.Errorf("UCX finds no usable RDMA device (%w); check 'ibv_devinfo' and UCX_NET_DEVICES", err)
	}
	if err := check(C.open_workers(&fds[0], &e)); err != nil {
		return fmt.Errorf("open the RDMA device: %w; check 'ucx_info -d' and 'ulimit -l'", err)
	}
	base := unsafe.Pointer(&memory[0])
	if err := check(C.register_memory(base, C.size_t(len(memory)), &e)); err != nil {
		return fmt.Errorf("register %d MiB: %w; raise 'ulimit -l', or lower network.rdma_memory_mb",
			len(memory)>>20, err)
	}

	// The first message signals that the start has succeeded. The ID is new in each run, so that peers do not use
	// an endpoint or key of the previous one, and is never 0, which stands for no region.
	send(helper.Region{
		ID: rand.Uint64() | 1, Base: uint64(uintptr(base)), Bytes: len(memory),
		Address: C.GoBytes(e.address, C.int(e.address_bytes)), Key: C.GoBytes(e.key, C.int(e.key_bytes)),
	})

	var events []unix.PollFd
	for _, fd := range []C.int{C.int(socket.Fd()), fds[0], fds[1]} {
		events = append(events, unix.PollFd{Fd: int32(fd), Events: unix.POLLIN})
	}
	return serveEvents(bufio.NewReader(socket), events)
}

// Lower values use more CPU time while nothing moves, and higher ones notice a recovery later.
const (
	stallTime      = 100 * time.Millisecond // how long reads may go without a result before UCX is polled at intervals
	maxPauseMillis = 20                     // the longest such interval
	idleMillis     = 1000                   // the longest sleep, after which UCX gets to run even without an event
)

// serveEvents is the main loop. events[0] must be the parent's socket, from which in reads. The other elements are
// the descriptors of the UCX workers.
func serveEvents(in *bufio.Reader, events []unix.PollFd) error {
	// refusals counts how often arming has failed. A request resets it, and so does progress unless reads are
	// stalled.
	for refusals := 0; ; {
		// UCX works only while we call it. Its callbacks buffer replies, which must leave before we sleep.
		busy := C.progress() != 0
		closeFailed()
		if state.out.Flush() != nil {
			return nil // the parent has exited
		}

		// Choose how to wait without spinning on a CPU that the job needs. UCX's descriptors signal only once it
		// has no work left and has been armed. The parent's socket is always watched.
		wait := events
		millis := idleMillis
		switch stalled := time.Since(state.lastActive); {
		case len(state.reads) > 0 && stalled > stallTime:
			// While reads are stuck, UCX may report events all the time. Ignore them, and poll at growing
			// intervals.
			wait = events[:1]
			millis = int(min(stalled/stallTime, maxPauseMillis))
		case busy:
			millis = 0
			refusals = 0
		case C.arm() == 0:
			// arm returns a boolean, so 0 means that UCX has refused, as it does while it has events. That usually
			// passes at once, so the first eight retries do not sleep. It can last while UCX retransmits to a silent
			// peer, so every further eight add a millisecond.
			wait = events[:1]
			millis = min(refusals/8, maxPauseMillis)
			refusals++
		}

		// An error such as EINTR is treated like a timeout. UCX's events are handled at the top of the loop.
		if n, _ := unix.Poll(wait, millis); n <= 0 || events[0].Revents == 0 {
			continue
		}

		// Take all buffered requests, because poll does not report what bufio has already read.
		for more := true; more; more = in.Buffered() > 0 {
			line, err := in.ReadBytes('\n')
			if err != nil {
				return nil
			}
			var r helper.Request
			if err := json.Unmarshal(line, &r); err != nil {
				return err
			}
			if err := startRead(r); err != nil {
				send(helper.Reply{ID: r.ID, Error: err.Error()})
			}
		}
		refusals = 0
		state.lastActive = time.Now()
	}
}

func send(message any) { _ = json.NewEncoder(state.out).Encode(message) } // Flush reports errors

func startRead(r helper.Request) error {
	p := state.peers[r.Region]

	// A probe connects to a new region. It also completes an earlier attempt that created the endpoint but could
	// not unpack the key, unless that endpoint has failed and is about to be closed.
	if r.Connect != nil && (p == nil || p.c.key == nil && !slices.Contains(state.failed, p)) {
		p = connect(p, r.Connect)
	}
	switch {
	case p == nil:
		return errors.New("the RDMA connection was lost")
	case p.err != nil:
		return p.err
	case r.From+r.Bytes > p.region.Bytes:
		// From originates at the peer. To is our parent's choice, and is checked only by the slicing below.
		return errors.New("the data is outside the peer's memory")
	}

	// Record the read first, since onReadEnded may run at once. The count keeps closeFailed from freeing the peer.
	p.reads++
	state.reads[r.ID] = r
	to := unsafe.Pointer(&state.memory[r.To:][:r.Bytes][0])
	from := C.uint64_t(p.region.Base + uint64(r.From))

	// UCX makes no callback for a read that succeeds or fails immediately.
	if status := C.start_read(p.c, to, C.size_t(r.Bytes), from, C.uintptr_t(r.ID)); status != C.UCS_INPROGRESS {
		onReadEnded(C.uintptr_t(r.ID), status)
	}
	return nil
}

// connect creates a peer, or completes p if that is not nil.
func connect(p *peer, r *helper.Region) *peer {
	if len(r.Address) == 0 || len(r.Key) == 0 {
		return &peer{err: errors.New("the peer has no RDMA address")}
	}
	if p == nil {
		p = &peer{c: (*C.peer)(C.calloc(1, C.sizeof_peer)), region: r}
	}
	p.c.region = C.uint64_t(r.ID)
	p.err = check(C.connect_peer(p.c, unsafe.Pointer(&r.Address[0]), unsafe.Pointer(&r.Key[0])))

	// Once an endpoint exists, keep the peer even after an error, because closing an endpoint during its setup can
	// abort UCX. The next probe tries to complete it.
	if p.c.ep == nil {
		C.free(unsafe.Pointer(p.c))
	} else {
		state.peers[r.ID] = p
	}
	if p.err != nil {
		p.err = fmt.Errorf("%w; check that the hosts have the same UCX version and fabric", p.err)
	}
	return p
}

//export onReadEnded
func onReadEnded(id C.uintptr_t, status C.ucs_status_t) {
	r := state.reads[uint64(id)]
	delete(state.reads, r.ID)
	state.lastActive = time.Now()
	p := state.peers[r.Region]
	reply := helper.Reply{ID: r.ID}
	p.reads--
	if err := check(status); err != nil {
		reply.Error = err.Error()
	} else if r.Connect != nil {
		reply.Device = p.describeDevices()
	}
	send(reply)
}

//export onPeerFailed
func onPeerFailed(region C.uint64_t, status C.ucs_status_t) {
	p := state.peers[uint64(region)]
	p.err = check(status)
	state.failed = append(state.failed, p)
}

func closeFailed() {
	state.failed = slices.DeleteFunc(state.failed, func(p *peer) bool {
		// onReadEnded still needs the peer for each outstanding read.
		if p.reads == 0 {
			C.close_peer(p.c)
			C.free(unsafe.Pointer(p.c))
			delete(state.peers, p.region.ID)
		}
		return p.reads == 0
	})
}

// lane matches lines such as "lane[0]:  3:rc_mlx5/mlx5_0:1.0 md[2] -> md[2]/ib rma_bw#0 am". UCX 1.13 has no other
// way to tell an endpoint's devices.
var lane = regexp.MustCompile(`lane\[\d+\]: +\d+:(\w+)/(\S+)\.\d+ .* (rma|am)`)

func (p *peer) describeDevices() string {
	var text [8 << 10]C.char
	C.describe_peer(p.c, &text[0], C.size_t(len(text)-1))
	var devices []string
	for _, m := range lane.FindAllStringSubmatch(C.GoString(&text[0]), -1) {
		devices = append(devices, fmt.Sprintf("%s (%s)", m[2], m[1]))
	}
	slices.Sort(devices)
	if devices == nil {
		return "an unknown device"
	}
	return strings.Join(slices.Compact(devices), " and ")
}
