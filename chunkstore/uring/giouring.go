//go:build giouring

package uring

import (
	"errors"
	"os"
	"syscall"

	"github.com/pawelgaczynski/giouring"
)

// NewGiouring is like [New] but uses the giouring library's queues, for benchmark comparisons.
// Linking it requires -ldflags=-checklinkname=0. The library needs a separate system call to
// submit, so a single transfer costs two.
func NewGiouring() (*Ring, error) {
	ring, err := giouring.CreateRing(depth)
	if err != nil {
		return nil, os.NewSyscallError("io_uring_setup", err)
	}
	return newRing(giouringQueues{ring}), nil
}

type giouringQueues struct{ *giouring.Ring }

func (f giouringQueues) push(s submission) {
	e := f.GetSQE()
	if s.opcode == opWrite {
		e.PrepareWrite(int(s.fd), uintptr(s.addr), s.len, s.off)
	} else {
		e.PrepareRead(int(s.fd), uintptr(s.addr), s.len, s.off)
	}
	e.OpcodeFlags = 0 // left over from the entry's previous use
	e.UserData = s.userData
	for {
		if _, err := f.Submit(); !errors.Is(err, syscall.EINTR) && !errors.Is(err, syscall.EAGAIN) && !errors.Is(err, syscall.EBUSY) {
			return
		}
	}
}

func (f giouringQueues) enter(wait int) error {
	if wait == 0 {
		return nil
	}
	if _, err := f.Enter(0, uint32(wait), giouring.EnterGetEvents, nil); !errors.Is(err, syscall.EINTR) {
		return err
	}
	return nil
}

func (f giouringQueues) pop() (c completion, ok bool) {
	if f.CQReady() == 0 {
		return c, false
	}
	e, err := f.PeekCQE()
	if err != nil {
		return c, false
	}
	c = completion{userData: e.UserData, res: e.Res}
	f.CQESeen(e)
	return c, true
}

func (f giouringQueues) close() error {
	f.QueueExit()
	return nil
}
