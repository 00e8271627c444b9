package launch

import (
	"context"
	"errors"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/launch/control"
)

var errNodeLost = errors.New("node lost")

// call sends a request to n's agent. It returns errNodeLost if the node is lost, or as soon as it is.
func call[In, Out any](ctx context.Context, n *node, m control.Method[In, Out], in In) (out Out, err error) {
	contact := n.getContact()
	if contact == nil {
		return out, errNodeLost
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	unregister := context.AfterFunc(contact, func() { cancel(errNodeLost) })
	defer unregister()
	out, err = m.Post(ctx, n.peer(), in)
	if errors.Is(err, control.ErrOtherCoordinator) {
		n.markTaken()
		err = errNodeLost
	}
	return out, err
}

// retryCall is like call for an idempotent request, which it repeats until an agent has answered.
func retryCall[In, Out any](ctx context.Context, n *node, m control.Method[In, Out], in In) (Out, error) {
	for {
		out, err := call(ctx, n, m, in)
		responded := err == nil || errors.As(err, new(control.RefusedError))
		if responded || errors.Is(err, errNodeLost) || !backoff.Sleep(ctx, timing.PollInterval) {
			return out, err
		}
	}
}

// awaitCall is like retryCall, but also waits for a lost node to return, until patience has passed since its start.
func awaitCall[In, Out any](
	ctx context.Context, n *node, m control.Method[In, Out], patience time.Duration, in In,
) (Out, error) {
	for end := time.Now().Add(patience); ; {
		out, err := retryCall(ctx, n, m, in)
		if !errors.Is(err, errNodeLost) || time.Now().After(end) || !backoff.Sleep(ctx, timing.PollInterval) {
			return out, err
		}
	}
}
