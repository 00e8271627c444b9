package rpc

import (
	"context"
	"errors"
	"fmt"
	"syscall"

	"github.com/benchfs/benchfs/rpc/wire"
)

// Errors for calls that received no reply. The returned error also wraps the cause. An error reply
// is a *[wire.Status] instead.
var (
	ErrUnavailable = errors.New("node unavailable") // definitely not executed
	ErrUnknown     = errors.New("outcome unknown")  // sent, and possibly executed
)

// callError adds the method, address and cause to ErrUnavailable or ErrUnknown.
func callError(kind error, method, addr string, cause error) error {
	return fmt.Errorf("%s at %s: %w: %w", method, addr, kind, cause)
}

// statusOf converts a handler error to a wire status. known is false for an unexpected error, which
// the server should log.
func statusOf(err error) (st *wire.Status, known bool) {
	var errno syscall.Errno
	switch {
	case errors.As(err, &st):
		return st, true
	case errors.Is(err, ErrUnavailable), errors.Is(err, ErrUnknown),
		errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		// A call that the handler made to another node has failed, or the time has run out. A retry may succeed.
		// This case precedes the next, so that a socket's errno does not become the result of a file operation.
		return wire.Busy("%v", err), true
	case errors.As(err, &errno):
		return &wire.Status{Class: wire.Errno, Errno: errno, Text: err.Error()}, true
	}
	return wire.IOError("%v", err), false
}
