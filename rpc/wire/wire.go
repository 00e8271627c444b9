// Package wire defines the RPC methods, their request and reply messages, and status codes. The
// encoding is specified in docs/contributing/protocol.md.
package wire

import (
	"fmt"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// Ptr is the pointer type of a message struct M.
type Ptr[M any] interface {
	*M
	codec.Message
}

// Method describes a remote procedure. IDs are part of the protocol and must never be changed or
// reused.
type Method[Req, Resp any] struct {
	ID         uint16
	Name       string // area.verb; used in metrics and logs
	Idempotent bool   // safe to retry when the outcome is unknown
	// Confidential keeps a body that is not file data on the control connection, and so away from RDMA.
	Confidential bool
}

// Class determines how the caller handles a failed call.
type Class uint8

// Status classes.
const (
	OK        Class = iota
	Errno           // POSIX error; final
	Redirect        // retry at another node (Addr) or with a newer cluster map (Epoch)
	Transient       // busy or not ready; retry with backoff
	Broken          // corruption or internal error; report EIO and do not retry
)

var classes = [...]string{"ok", "errno", "redirect", "transient", "broken"}

// String returns the class's name.
func (c Class) String() string {
	if int(c) < len(classes) {
		return classes[c]
	}
	return "unknown"
}

// Status is the result of a call. Callers receive any class other than OK as an error. It unwraps
// to its Errno, so errors.Is(err, fs.ErrNotExist) works across the wire.
type Status struct {
	Class Class
	Errno syscall.Errno   // returned to the application if the caller stops retrying
	Addr  string          // Redirect: the metadata leader, when known
	Epoch placement.Epoch // Redirect: the minimum cluster map epoch
	Text  string          // human-readable message
}

// Code implements [codec.Message].
func (s *Status) Code(c *codec.Coder) {
	codec.Uint(c, &s.Class)
	if s.Class == OK {
		return
	}
	codec.Uint(c, &s.Errno)
	c.String(&s.Addr)
	codec.Uint(c, &s.Epoch)
	c.String(&s.Text)
}

// Error implements error.
func (s *Status) Error() string {
	if s.Text != "" {
		return s.Text
	}
	if s.Errno != 0 {
		return s.Errno.Error()
	}
	return s.Class.String()
}

// Unwrap returns the errno.
func (s *Status) Unwrap() error {
	if s.Errno == 0 {
		return nil
	}
	return s.Errno
}

// Fail returns a final status with POSIX error e.
func Fail(e syscall.Errno) *Status { return &Status{Class: Errno, Errno: e} }

// Busy returns a Transient status with errno EAGAIN.
func Busy(format string, args ...any) *Status {
	return &Status{Class: Transient, Errno: syscall.EAGAIN, Text: fmt.Sprintf(format, args...)}
}

// NotLeader returns a redirect to the metadata leader at addr. addr is empty if there is no leader.
func NotLeader(addr string) *Status {
	return &Status{Class: Redirect, Errno: syscall.EAGAIN, Addr: addr, Text: "not the metadata leader"}
}

// IOError returns a Broken status with errno EIO, for corruption and internal errors.
func IOError(format string, args ...any) *Status {
	return &Status{Class: Broken, Errno: syscall.EIO, Text: fmt.Sprintf(format, args...)}
}

// Failf is like [Fail], but adds a message for the user.
func Failf(errno syscall.Errno, format string, args ...any) error {
	return &Status{Class: Errno, Errno: errno, Text: fmt.Sprintf(format, args...)}
}
