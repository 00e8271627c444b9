package route

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// ErrUnavailable is wrapped by the error of a call that did not complete within its timeout.
// Such errors also match EIO.
var ErrUnavailable = errors.New("cluster unavailable")

// ErrClosed is returned by calls on a closed client or file.
var ErrClosed = fs.ErrClosed

// unavailableError is ErrUnavailable together with its cause.
type unavailableError struct{ cause error }

// Unavailable returns an error that matches [ErrUnavailable], EIO and cause.
func Unavailable(cause error) error { return &unavailableError{cause} }

func (e *unavailableError) Error() string {
	if e.cause == nil {
		return ErrUnavailable.Error()
	}
	if errors.Is(e.cause, transport.ErrUntrusted) { // the cluster has responded, and waiting would not help
		return "authentication failed: " + e.cause.Error()
	}
	return ErrUnavailable.Error() + ": " + e.cause.Error()
}

func (e *unavailableError) Unwrap() []error { return []error{ErrUnavailable, syscall.EIO, e.cause} }

// ToErrno converts an RPC status that carries a POSIX error to a bare syscall.Errno, as package os
// would return it. Other errors are returned unchanged.
func ToErrno(err error) error {
	if s, ok := errors.AsType[*wire.Status](err); ok && s.Class == wire.Errno {
		return s.Errno
	}
	return err
}

// IsDefinitive reports whether err, which may be nil, is a response from the cluster rather than a
// timeout or cancellation.
func IsDefinitive(err error) bool {
	return !errors.Is(err, ErrUnavailable) && !errors.Is(err, context.Canceled) &&
		!errors.Is(err, context.DeadlineExceeded)
}

// IsErrno reports whether the first syscall.Errno in err's tree is e.
func IsErrno(err error, e syscall.Errno) bool {
	var got syscall.Errno
	return errors.As(err, &got) && got == e
}

// ErrSessionEnded is returned by calls on the files of an expired or closed session.
var ErrSessionEnded = fmt.Errorf("session ended: %w", syscall.ESTALE)

// Class determines whether and how a failed request is retried.
type Class uint8

// The classes of errors.
const (
	Final       Class = iota // return the error to the caller
	Redirect                 // retry on another node or with a newer cluster map
	Busy                     // retry after a backoff
	Unreachable              // no response; the request may have been applied
)

// Classify classifies an error from package rpc.
func Classify(err error) Class {
	var s *wire.Status
	switch {
	case errors.As(err, &s) && s.Class == wire.Redirect:
		return Redirect
	case errors.As(err, &s) && s.Class == wire.Transient:
		return Busy
	case errors.Is(err, rpc.ErrUnavailable), errors.Is(err, rpc.ErrUnknown):
		return Unreachable
	}
	return Final
}

// Limits of retries.
const (
	// Forever is the timeout of requests that must keep their sequence number until they complete. It is about 146
	// years, which can still be added to a time without overflow.
	Forever = 1 << 62
)

// Retry holds the deadline and backoff state of one call.
type Retry struct {
	start    time.Time
	deadline time.Time
	Tries    int                 // attempts so far
	delays   backoff.Exponential // before jitter
	hops     int                 // redirects followed since the last backoff
}

// NewRetry begins a call that gives up after timeout.
func NewRetry(timeout time.Duration) Retry {
	now := time.Now()
	delays := backoff.Exponential{Min: timing.MinBackoff, Max: timing.MaxBackoff}
	return Retry{start: now, deadline: now.Add(timeout), delays: delays}
}

// NextAttempt counts an attempt and returns a context that passes retry statistics to the server.
func (r *Retry) NextAttempt(ctx context.Context) context.Context {
	r.Tries++
	if r.Tries == 1 {
		return ctx
	}
	return rpc.WithRetries(ctx, zones.Retries{Count: r.Tries - 1, Elapsed: time.Since(r.start)})
}

// WithAttemptTimeout limits one attempt, so that a hung node cannot consume the whole deadline.
func WithAttemptTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if d, ok := ctx.Deadline(); !ok || time.Until(d) <= timing.AttemptTimeout {
		return ctx, func() {} // without a deadline, package rpc limits the attempt by its progress
	}
	return context.WithTimeout(ctx, timing.AttemptTimeout)
}

// FollowRedirect allows two immediate redirects and then backs off, so that the client does not
// spin when nodes redirect to each other during an election.
func (r *Retry) FollowRedirect(ctx context.Context, cause error) error {
	r.hops++
	if r.hops <= 2 {
		return ctx.Err()
	}
	return r.Wait(ctx, cause)
}

// Wait sleeps with exponential backoff and jitter. It returns the context's error, or
// ErrUnavailable wrapping cause if the next attempt would miss the deadline.
func (r *Retry) Wait(ctx context.Context, cause error) error {
	d := backoff.Jitter(r.delays.Next())
	r.hops = 0
	if time.Now().Add(d).After(r.deadline) {
		return &unavailableError{cause}
	}

	if !backoff.Sleep(ctx, d) {
		return ctx.Err()
	}
	return nil
}
