package fusefs

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/posix"
)

// glanceTime is how long df, and whatever else looks at all mounts of a machine, may wait for a cluster that is gone. They ask
// several times, so those who come next wait only for glanceAgain.
const (
	glanceTime  = 5 * time.Second
	glanceAgain = 100 * time.Millisecond
)

// latest is what df asks for: it is answered soon, by what was the case before if the cluster says nothing, however patient
// the mount is otherwise.
type latest[T any] struct {
	known atomic.Pointer[T]
	gone  atomic.Pointer[time.Time] // when the cluster last did not answer
}

func (l *latest[T]) ask(ctx context.Context, get func(context.Context) (T, error)) (T, error) {
	limit := glanceTime
	if gone := l.gone.Load(); gone != nil && time.Since(*gone) < glanceTime {
		limit = glanceAgain
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	v, err := get(ctx)
	if err == nil {
		l.known.Store(&v)
		return v, nil
	}
	if !errors.Is(err, client.ErrUnavailable) && !errors.Is(err, context.DeadlineExceeded) {
		return v, err
	}
	if limit == glanceTime {
		now := time.Now()
		l.gone.Store(&now)
	}
	if known := l.known.Load(); known != nil {
		return *known, nil
	}
	return v, err
}

// look fills in what df would ask for, so that there is an answer from the start.
func (f *FS) look(ctx context.Context) error {
	_, err := f.space.ask(ctx, f.cfg.Volume.StatFS)
	if err == nil {
		_, err = f.root.ask(ctx, func(ctx context.Context) (posix.Attr, error) { return f.cfg.Volume.Getattr(ctx, posix.RootIno) })
	}
	return err
}
