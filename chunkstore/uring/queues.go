// Package uring performs file I/O through Linux io_uring, for the extent store.
//
// It uses the leader/followers pattern instead of a dedicated thread. One caller blocks in
// io_uring_enter and dispatches completions to the others; when its own transfers finish, it
// promotes another caller. A single transfer thus costs one system call, like pread, and concurrent
// transfers cost less than one each.
//
// ring.go implements batching and leadership; queues.go wraps the kernel interface.
package uring

import (
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// From linux/io_uring.h.
const (
	offSubmission = 0
	offCompletion = 0x8000000
	offEntries    = 0x10000000

	opReadFixed  = 4
	opWriteFixed = 5
	opRead       = 22
	opWrite      = 23

	enterGetEvents  = 1
	fixedFile       = 1
	registerProbe   = 8
	registerFiles   = 13
	registerBuffers = 15
	registerUpdate  = 1 // added to registerFiles or registerBuffers to get the update opcode
	registerSparse  = 1
	probeSupported  = 1
)

type params struct {
	sqEntries, cqEntries, flags, sqThreadCPU, sqThreadIdle, features, wqFD uint32
	_                                                                      [3]uint32
	sq                                                                     struct {
		head, tail, ringMask, ringEntries, flags, dropped, array, _ uint32
		_                                                           uint64
	}
	cq struct {
		head, tail, ringMask, ringEntries, overflow, cqes, flags, _ uint32
		_                                                           uint64
	}
}

// submission is struct io_uring_sqe.
type submission struct {
	opcode, flags uint8
	ioprio        uint16
	fd            int32
	off, addr     uint64
	len, rwFlags  uint32
	userData      uint64
	bufIndex      uint16
	_             [22]byte
}

// completion is struct io_uring_cqe.
type completion struct {
	userData uint64
	res      int32
	flags    uint32
}

// queues is the submission and completion queues, mapped from the kernel.
type queues struct {
	fd     int
	memory [][]byte

	sqHead, sqTail, cqHead, cqTail *uint32 // shared with the kernel; accessed atomically
	sqMask, cqMask                 uint32
	submissions                    []submission
	completions                    []completion
}

// setupQueues creates a submission queue of the given size, a power of two, and a completion queue
// twice as large.
func setupQueues(entries uint32) (_ *queues, err error) {
	var p params
	fd, _, errno := unix.Syscall(unix.SYS_IO_URING_SETUP, uintptr(entries), uintptr(unsafe.Pointer(&p)), 0)
	if errno != 0 {
		return nil, os.NewSyscallError("io_uring_setup", errno)
	}
	q := &queues{fd: int(fd)}
	defer func() {
		if err != nil {
			err = errors.Join(err, q.close())
		}
	}()

	// The kernel exposes three regions, and has reported in p where each field lies within them. Mapping each one
	// separately works with and without IORING_FEAT_SINGLE_MMAP. The first ends with an array of 4-byte indexes.
	sq, err := q.mmap(offSubmission, p.sq.array+p.sqEntries*4)
	if err != nil {
		return nil, err
	}
	cq, err := q.mmap(offCompletion, p.cq.cqes+p.cqEntries*uint32(unsafe.Sizeof(completion{})))
	if err != nil {
		return nil, err
	}
	entriesMemory, err := q.mmap(offEntries, p.sqEntries*uint32(unsafe.Sizeof(submission{})))
	if err != nil {
		return nil, err
	}
	q.sqHead = uint32At(sq, p.sq.head)
	q.sqTail = uint32At(sq, p.sq.tail)
	q.sqMask = *uint32At(sq, p.sq.ringMask)
	q.cqHead = uint32At(cq, p.cq.head)
	q.cqTail = uint32At(cq, p.cq.tail)
	q.cqMask = *uint32At(cq, p.cq.ringMask)
	q.submissions = unsafe.Slice((*submission)(unsafe.Pointer(&entriesMemory[0])), p.sqEntries)
	q.completions = unsafe.Slice((*completion)(unsafe.Pointer(&cq[p.cq.cqes])), p.cqEntries)

	// The submission ring holds indexes into the array of entries. We use entries in ring order, so this mapping is
	// set once, and push has only the entry and the tail to write.
	for i := range p.sqEntries {
		*uint32At(sq, p.sq.array+4*i) = i
	}
	return q, nil
}

func uint32At(memory []byte, off uint32) *uint32 { return (*uint32)(unsafe.Pointer(&memory[off])) }

func (q *queues) mmap(off int64, size uint32) ([]byte, error) {
	m, err := unix.Mmap(q.fd, off, int(size), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED|unix.MAP_POPULATE)
	if err != nil {
		return nil, os.NewSyscallError("mmap of io_uring", err)
	}
	q.memory = append(q.memory, m)
	return m, nil
}

// control calls io_uring_register.
func (r *Ring) control(opcode uintptr, arg unsafe.Pointer, size uintptr) error {
	_, _, errno := unix.Syscall6(unix.SYS_IO_URING_REGISTER, uintptr(r.fd), opcode, uintptr(arg), size, 0, 0)
	if errno != 0 {
		return os.NewSyscallError("io_uring_register", errno)
	}
	return nil
}

// probe returns an error if the kernel lacks the read and write opcodes.
func (r *Ring) probe() error {
	var result struct {
		lastOp, opsLen uint8
		_              [14]byte
		ops            [opWrite + 1]struct {
			op, _ uint8
			flags uint16
			_     uint32
		}
	}
	if err := r.control(registerProbe, unsafe.Pointer(&result), uintptr(len(result.ops))); err != nil {
		return err
	}
	if result.ops[opRead].flags&result.ops[opWrite].flags&probeSupported == 0 {
		return fmt.Errorf("io_uring lacks the read and write opcodes: %w", syscall.ENOTSUP)
	}
	return nil
}

// register sets entry i of the kernel's file or buffer table. On first use it creates the table
// with the given number of slots.
func (r *Ring) register(table uintptr, slots, i int, entry unsafe.Pointer) error {
	if r.tables&(1<<table) == 0 {
		sparse := struct {
			count, flags uint32
			_            [3]uint64
		}{count: uint32(slots), flags: registerSparse}
		if err := r.control(table, unsafe.Pointer(&sparse), unsafe.Sizeof(sparse)); err != nil {
			return err
		}
		r.tables |= 1 << table
	}
	update := struct {
		offset, _ uint32
		data      unsafe.Pointer
		tags      uint64
		count, _  uint32
	}{offset: uint32(i), data: entry, count: 1}
	return r.control(table+registerUpdate, unsafe.Pointer(&update), unsafe.Sizeof(update))
}

func (q *queues) push(s submission) {
	tail := *q.sqTail // the kernel never writes it
	q.submissions[tail&q.sqMask] = s

	// The atomic store publishes the entry: the kernel must not see the new tail before its contents.
	atomic.StoreUint32(q.sqTail, tail+1)
}

func (q *queues) enter(wait int) error {
	// Other threads may submit meanwhile. With the head read first, the count can only be too high, and the kernel
	// then submits what there is and returns without waiting.
	head := atomic.LoadUint32(q.sqHead)
	queued := atomic.LoadUint32(q.sqTail) - head
	var flags uintptr
	if wait > 0 {
		flags = enterGetEvents
	}
	_, _, errno := unix.Syscall6(unix.SYS_IO_URING_ENTER, uintptr(q.fd), uintptr(queued), uintptr(wait), flags, 0, 0)
	if errno == 0 || isTransient(errno) { // unsubmitted entries stay queued for the next call
		return nil
	}
	return os.NewSyscallError("io_uring_enter", errno)
}

// isTransient reports whether io_uring_enter should be called again after err.
func isTransient(err error) bool { return err == unix.EINTR || err == unix.EAGAIN || err == unix.EBUSY }

func (q *queues) pop() (c completion, ok bool) {
	head := *q.cqHead // the kernel never writes it
	if head == atomic.LoadUint32(q.cqTail) {
		return c, false
	}
	c = q.completions[head&q.cqMask]
	atomic.StoreUint32(q.cqHead, head+1)
	return c, true
}

func (q *queues) close() error {
	var errs []error
	for _, m := range q.memory {
		errs = append(errs, unix.Munmap(m))
	}
	return errors.Join(append(errs, unix.Close(q.fd))...)
}
