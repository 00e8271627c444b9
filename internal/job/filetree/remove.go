package filetree

import (
	"context"
	"errors"
	"io/fs"
	"sync/atomic"

	"golang.org/x/sync/errgroup"
)

// Remover removes directory trees. It reports each failure and continues with the remaining files.
type Remover struct {
	FS     FS
	Pool   Pool
	Report func(error)  // must be safe for concurrent use
	Chmod  bool         // make read-only directories writable, as rsync does and rm does not
	Files  atomic.Int64 // number of entries removed
}

// Remove removes name, recursively if dir is true, and reports whether it succeeded.
func (r *Remover) Remove(ctx context.Context, name string, dir bool) bool {
	if dir && !r.removeEntries(ctx, name) {
		return false
	}
	if err := r.FS.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		r.Report(err)
		return false
	}
	r.Files.Add(1)
	return true
}

// removeEntries removes the contents of dir and reports whether all removals succeeded.
func (r *Remover) removeEntries(ctx context.Context, dir string) bool {
	if r.Chmod {
		if info, err := r.FS.Lstat(dir); err == nil && info.IsDir() && info.Mode()&0o700 != 0o700 {
			_ = r.FS.Chmod(dir, info.Mode()|0o700) // if the mode matters, the calls below fail and are reported
		}
	}

	entries, err := r.FS.ReadDir(dir)
	if err != nil {
		r.Report(err)
		return false
	}
	var g errgroup.Group
	var incomplete atomic.Bool
	for _, e := range entries {
		if ctx.Err() != nil {
			incomplete.Store(true)
			break
		}
		r.Pool.Go(&g, func() error {
			if !r.Remove(ctx, Join(dir, e.Name()), e.IsDir()) {
				incomplete.Store(true)
			}
			return nil
		})
	}
	_ = g.Wait()
	return !incomplete.Load()
}
