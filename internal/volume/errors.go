package volume

import (
	"context"
	"errors"
	"io/fs"
	"syscall"

	"github.com/benchfs/benchfs/rpc/wire"
)

// ErrUnavailable is wrapped by the error of a call that no node could answer within [Config.Timeout]. Such an error is an
// EIO too.
var ErrUnavailable = errors.New("no answer from the cluster")

// ErrClosed is returned by calls on a file system or file after its Close.
var ErrClosed = fs.ErrClosed

// errOutcome ends a change that was sent again so late that nobody knows whether it was carried out.
var errOutcome = &unavailable{errors.New("the change may have been carried out")}

// unavailable says why the cluster did not answer.
type unavailable struct{ cause error }

func (e *unavailable) Error() string {
	if e.cause == nil {
		return ErrUnavailable.Error()
	}
	return ErrUnavailable.Error() + ": " + e.cause.Error()
}

func (e *unavailable) Unwrap() []error { return []error{ErrUnavailable, syscall.EIO, e.cause} }

// plain strips what a POSIX answer travelled in, so that callers meet the same syscall.Errno as from package os.
func ToErrno(err error) error {
	var s *wire.Status
	if errors.As(err, &s) && s.Class == wire.Errno {
		return s.Errno
	}
	return err
}

// isAnswer reports whether err, nil included, is what the cluster answered, and not that no answer came.
func isAnswer(err error) bool {
	return !errors.Is(err, ErrUnavailable) && !errors.Is(err, context.Canceled) && !errors.Is(err, context.DeadlineExceeded)
}

// IsErrno reports whether err is the POSIX answer e.
func IsErrno(err error, e syscall.Errno) bool {
	var got syscall.Errno
	return errors.As(err, &got) && got == e
}
