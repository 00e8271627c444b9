package filesync

import (
	"context"
	"errors"
	"io/fs"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
)

// Remover removes files and all below them. Failures are reported one by one; what can be removed is.
type Remover struct {
	FS     FS
	Pool   Pool
	Report func(error)  // may be called by several goroutines at once
	Files  atomic.Int64 // gone
}

// Remove removes name, which dir says to be a directory, and reports whether it is gone.
func (r *Remover) Remove(ctx context.Context, name string, dir bool) bool {
	if dir && !r.empty(ctx, name) {
		return false
	}
	if err := r.FS.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		r.Report(err)
		return false
	}
	r.Files.Add(1)
	return true
}

// empty removes what is in a directory and reports whether all of it is gone.
func (r *Remover) empty(ctx context.Context, dir string) bool {
	entries, err := r.FS.ReadDir(dir)
	if err != nil {
		r.Report(err)
		return false
	}
	var g errgroup.Group
	var kept atomic.Bool
	for _, e := range entries {
		if ctx.Err() != nil {
			kept.Store(true)
			break
		}
		r.Pool.Go(&g, func() error {
			if !r.Remove(ctx, Join(dir, e.Name()), e.IsDir()) {
				kept.Store(true)
			}
			return nil
		})
	}
	_ = g.Wait()
	return !kept.Load()
}
