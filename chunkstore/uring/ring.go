package uring

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"syscall"
	"unsafe"

	"golang.org/x/sync/semaphore"
)

const (
	depth    = 256 // maximum transfers in flight; slots are numbered with one byte
	maxBatch = 64  // transfers submitted at once, so that a large batch cannot starve others
)

// Transfer is a positional read or write. With O_DIRECT, Buf and Off must be aligned.
type Transfer struct {
	FD    int
	Buf   []byte
	Off   int64
	Write bool
}

// Ring executes transfers on behalf of concurrent callers. Create one with [New].
type Ring struct {
	admission *semaphore.Weighted // one unit per slot
	fd        int
	tables    uint32 // bit set of the kernel's tables that register has created

	mu        sync.Mutex
	q         queuePair
	hasLeader bool // a caller is reaping completions for all callers
	slots     [depth]slot
	free      []uint8

	regions [][]byte       // registered buffers
	files   [maxFiles]bool // registered files, indexed by descriptor
}

// queuePair is the submission and completion queues. Only enter is safe for concurrent use.
type queuePair interface {
	push(s submission)    // cannot overflow: admission limits the transfers in flight
	enter(wait int) error // submits the pushed entries and blocks for wait completions
	pop() (c completion, ok bool)
	close() error
}

// slot is a transfer in flight.
type slot struct {
	Transfer
	batch *batch // nil when the slot is free
}

// batch tracks the outstanding transfers of one caller.
type batch struct {
	pending  int   // transfers; guarded by Ring.mu, like err and promoted
	err      error // the first one
	promoted bool  // the caller was woken to become the leader
	wake     chan struct{}
}

// Drivers holds the constructors of the rings in this build, by name. The giouring build tag adds one.
var Drivers = map[string]func() (*Ring, error){"uring": New}

// New creates a ring. It fails if io_uring is unsupported or disabled.
func New() (*Ring, error) {
	q, err := setupQueues(depth)
	if err != nil {
		return nil, err
	}
	return newRing(q, q.fd)
}

func newRing(q queuePair, fd int) (*Ring, error) {
	r := &Ring{admission: semaphore.NewWeighted(depth), q: q, fd: fd}
	if err := r.probe(); err != nil {
		return nil, errors.Join(err, q.close())
	}
	for i := range depth {
		r.free = append(r.free, uint8(i))
	}
	return r, nil
}

// Do executes the transfers, waits for them and returns the first error. A read that reaches the
// end of the file fails with [io.ErrUnexpectedEOF]. The buffers are not retained.
func (r *Ring) Do(list []Transfer) error {
	for len(list) > 0 {
		n := min(len(list), maxBatch)
		_ = r.admission.Acquire(context.Background(), int64(n))
		err := r.doBatch(list[:n])
		r.admission.Release(int64(n))
		if err != nil {
			return err
		}
		list = list[n:]
	}
	return nil
}

var batches = sync.Pool{New: func() any { return &batch{wake: make(chan struct{}, 1)} }}

func (r *Ring) doBatch(list []Transfer) error {
	b := batches.Get().(*batch)
	defer batches.Put(b)
	b.pending = len(list)
	b.err = nil
	b.promoted = false

	// Do has acquired one unit of admission per transfer, so enough slots are free.
	r.mu.Lock()
	for _, t := range list {
		i := r.free[len(r.free)-1]
		r.free = r.free[:len(r.free)-1]
		r.slots[i] = slot{t, b}
		r.submit(i)
	}

	// The leader submits and waits in one system call. The role is taken under the lock under which promoteFollower
	// gives it up, so there is never a transfer in flight without a leader.
	if !r.hasLeader {
		r.hasLeader = true
		r.mu.Unlock()
		return r.reapUntilDone(b)
	}

	// The leader may be asleep in the kernel behind a slow transfer, so we submit our own entries. That pins
	// pages and can wait for the device's queue, which must not keep the leader from dispatching completions.
	r.mu.Unlock()
	if err := r.q.enter(0); err != nil {
		panic(err) // the ring is broken, and its waiters would block forever
	}

	// Exactly one signal comes: our batch is complete, or we are the next leader. The wait cannot be canceled,
	// because the kernel uses the caller's buffers until the transfers end.
	<-b.wake
	if b.promoted {
		return r.reapUntilDone(b)
	}
	return b.err
}

// submit queues the remainder of the transfer in slot i. r.mu must be held.
func (r *Ring) submit(i uint8) {
	t := &r.slots[i].Transfer
	s := submission{opcode: opRead, fd: int32(t.FD), off: uint64(t.Off), len: uint32(len(t.Buf)), userData: uint64(i)}
	if t.Write {
		s.opcode = opWrite
	}
	if len(t.Buf) > 0 {
		s.addr = uint64(uintptr(unsafe.Pointer(&t.Buf[0]))) // kept alive by the slot, and never on a stack
	}
	if i := r.findRegion(s.addr, len(t.Buf)); i >= 0 {
		s.opcode = s.opcode - opRead + opReadFixed
		s.bufIndex = uint16(i)
	}
	if uint(t.FD) < maxFiles && r.files[t.FD] {
		s.flags = fixedFile
	}
	r.q.push(s)
}

const (
	maxFiles      = 1024 // the file table cannot exceed RLIMIT_NOFILE
	maxRegions    = 64
	minFixedBytes = 64 << 10 // smaller transfers do not benefit from registered buffers
)

// findRegion returns the index of the registered buffer to use for n bytes at addr, or -1.
func (r *Ring) findRegion(addr uint64, n int) int {
	if n < minFixedBytes {
		return -1
	}
	return slices.IndexFunc(r.regions, func(m []byte) bool {
		base := uint64(uintptr(unsafe.Pointer(&m[0])))
		return base <= addr && addr+uint64(n) <= base+uint64(len(m))
	})
}

// Register registers memory as a fixed buffer, which reduces the CPU cost of large transfers. The
// memory stays pinned until the ring is closed and counts against RLIMIT_MEMLOCK. Calls to Register
// and RegisterFile must be serialized.
func (r *Ring) Register(memory []byte) error {
	r.mu.Lock()
	i := len(r.regions)
	r.mu.Unlock()
	if i == maxRegions {
		return errors.ErrUnsupported
	}
	vec := syscall.Iovec{Base: &memory[0]}
	vec.SetLen(len(memory))
	if err := r.register(registerBuffers, maxRegions, i, unsafe.Pointer(&vec)); err != nil {
		return err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.regions = append(r.regions, memory)
	return nil
}

// RegisterFile registers fd as a fixed file, which saves a descriptor lookup per transfer.
// Descriptors of 1,024 and above are ignored. The ring keeps the file open and maps fd to it even
// if the descriptor is later reused. Calls to Register and RegisterFile must be serialized.
func (r *Ring) RegisterFile(fd int) error {
	if uint(fd) >= maxFiles || r.files[fd] {
		return nil
	}
	entry := int32(fd)
	err := r.register(registerFiles, maxFiles, fd, unsafe.Pointer(&entry))
	r.mu.Lock()
	defer r.mu.Unlock()
	r.files[fd] = err == nil
	return err
}

// reapUntilDone makes the caller the leader: it reaps completions for all callers until b is
// complete.
func (r *Ring) reapUntilDone(b *batch) error {
	for {
		if err := r.q.enter(1); err != nil {
			panic(err)
		}
		r.mu.Lock()
		for c, ok := r.q.pop(); ok; c, ok = r.q.pop() {
			if completed := r.completeSlot(uint8(c.userData), c.res); completed != nil && completed != b {
				completed.wake <- struct{}{}
			}
		}
		if b.pending == 0 {
			r.promoteFollower()
			r.mu.Unlock()
			return b.err
		}
		r.mu.Unlock()
	}
}

// completeSlot handles the completion of slot i, resubmitting short or interrupted transfers. It
// returns the batch if this was its last transfer. r.mu must be held.
func (r *Ring) completeSlot(i uint8, res int32) *batch {
	s := &r.slots[i]
	b := s.batch

	// A resubmitted transfer keeps its slot, and reaches the kernel with the leader's next enter. One that has
	// moved no bytes is at the end of the file, where resubmitting would loop forever. A batch reports only its
	// first error.
	switch errno := syscall.Errno(-res); {
	case res > 0 && int(res) < len(s.Buf):
		s.Buf = s.Buf[res:]
		s.Off += int64(res)
		r.submit(i)
		return nil
	case res < 0 && (errno == syscall.EAGAIN || errno == syscall.EINTR):
		r.submit(i)
		return nil
	case res < 0 && b.err == nil:
		b.err = errno
	case res == 0 && len(s.Buf) > 0 && b.err == nil:
		b.err = io.ErrUnexpectedEOF
	}

	// A batch with an error still waits for its other transfers, which are using the caller's buffers.
	*s = slot{}
	r.free = append(r.free, i)
	b.pending--
	if b.pending > 0 {
		return nil
	}
	return b
}

// promoteFollower passes leadership to a caller that is still waiting, if any. r.mu must be held.
func (r *Ring) promoteFollower() {
	r.hasLeader = false
	if len(r.free) == depth {
		return
	}
	for i := range r.slots {
		if b := r.slots[i].batch; b != nil {
			r.hasLeader = true
			b.promoted = true
			b.wake <- struct{}{}
			return
		}
	}
}

// Close waits for in-flight transfers and releases the ring, which must not be used afterwards.
func (r *Ring) Close() error {
	_ = r.admission.Acquire(context.Background(), depth)
	return r.q.close()
}
