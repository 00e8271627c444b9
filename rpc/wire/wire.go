// Package wire holds what travels between processes: the methods, their requests and replies, and the status that a call
// ends with. docs/protocol.md describes the bytes.
package wire

import (
	"fmt"
	"syscall"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
)

// Ptr is the pointer type of a message struct M.
type Ptr[M any] interface {
	*M
	codec.Message
}

// Method is a remote procedure. IDs are part of the protocol: never change one, never use one again.
type Method[Req, Resp any] struct {
	ID         uint16
	Name       string // as metrics and logs show it: area.verb
	Idempotent bool   // may be sent again when its outcome is not known
}

// Class says what the caller of a failed call can do.
type Class uint8

// The classes of a Status.
const (
	OK        Class = iota
	Errno           // the POSIX answer, final
	Redirect        // ask elsewhere (Addr) or with a newer cluster map (Epoch), then repeat
	Transient       // busy or not ready: repeat after a moment
	Broken          // damaged data or a broken invariant: EIO, no repeat
)

var classes = [...]string{"ok", "errno", "redirect", "transient", "broken"}

// String returns the class's name.
func (c Class) String() string {
	if int(c) < len(classes) {
		return classes[c]
	}
	return "unknown"
}

// Status is how a call ended, and the error that callers get when it did not end well. It unwraps to its Errno, so that
// errors.Is(err, fs.ErrNotExist) holds at the far end.
type Status struct {
	Class Class
	Errno syscall.Errno   // what a program is to be told if the caller gives up
	Addr  string          // Redirect: the metadata leader, when known
	Epoch placement.Epoch // Redirect: the cluster map needed at least
	Text  string          // for a person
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

// Fail returns the status of an operation that POSIX answers with e.
func Fail(e syscall.Errno) *Status { return &Status{Class: Errno, Errno: e} }

// Busy returns a status that asks the caller to try again soon.
func Busy(format string, args ...any) *Status {
	return &Status{Class: Transient, Errno: syscall.EAGAIN, Text: fmt.Sprintf(format, args...)}
}

// NotLeader returns a status that sends the caller to the metadata leader at addr, which may be "" while there is none.
func NotLeader(addr string) *Status {
	return &Status{Class: Redirect, Errno: syscall.EAGAIN, Addr: addr, Text: "not the metadata leader"}
}

// Damaged returns a status for data that cannot be trusted.
func Damaged(format string, args ...any) *Status {
	return &Status{Class: Broken, Errno: syscall.EIO, Text: fmt.Sprintf(format, args...)}
}
