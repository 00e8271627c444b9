package nginx

import (
	"context"
	"errors"
	"io/fs"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
)

// Cache describes a cache of nginx on this host. The log does not tell its size.
type Cache struct {
	Zone     string
	Dir      string
	MaxBytes int64 // 0 means unlimited
}

// cacheMeter measures the disk usage of a cache.
type cacheMeter struct {
	Cache
	log  *zap.Logger
	used atomic.Pointer[int64] // bytes; nil if unknown
}

// run measures until ctx is done. It spends at most 1% of the time on that.
func (c *cacheMeter) run(ctx context.Context) {
	for failing := false; ; {
		begin := time.Now()
		if used, err := measureDir(ctx, c.Dir); err == nil {
			c.used.Store(&used)
			failing = false
		} else if !failing && ctx.Err() == nil {
			c.log.Warn("cannot read the nginx cache directory; omitting its usage", zap.Error(err))
			c.used.Store(nil)
			failing = true
		}
		if !backoff.Sleep(ctx, max(time.Second, 100*time.Since(begin))) {
			return
		}
	}
}

// measureDir returns the bytes allocated to the files under dir, which may be a symlink.
func measureDir(ctx context.Context, dir string) (used int64, err error) {
	// The trailing slash makes WalkDir follow a symbolic link.
	dir += "/"
	err = filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.Type().IsRegular() {
			var info fs.FileInfo
			info, err = d.Info()
			if err == nil {
				used += max(info.Size(), info.Sys().(*syscall.Stat_t).Blocks*512)
			}
		}
		if errors.Is(err, fs.ErrNotExist) && path != dir { // evicted meanwhile
			err = nil
		}
		return errors.Join(err, ctx.Err())
	})
	return used, err
}
