package volume

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// Drain waits until all acknowledged writes and operations are stored and committed. It does not sync.
// It returns an error if that stalls for Config.Timeout, or if some were lost and no call has reported
// it. Unlike [Volume.Sync], it neither discards a buffer nor consumes an error.
func (v *Volume) Drain(ctx context.Context) error {
	if err := v.buffers.Drain(ctx); err != nil {
		return fmt.Errorf("buffered writes are not stored yet: %w", err)
	}
	if err := v.DrainMetadata(ctx); err != nil {
		return fmt.Errorf("changes are not committed yet: %w", err)
	}
	return v.CheckUnreportedLosses()
}

// DrainMetadata waits until the queued operations, and the sizes and times of stored writes, are
// committed or lost. If there are none, it does not need the cluster.
func (v *Volume) DrainMetadata(ctx context.Context) error {
	s := v.session.current.Load()
	isDirty := func(w *writer) bool { return !w.isClean() }
	if s == nil || !s.Queue.HasMutations() && !slices.ContainsFunc(s.writers.all(), isDirty) {
		return nil
	}
	s.queueUnreported()
	return s.Queue.IgnoreEnd(s.Queue.Flush(ctx))
}

// CheckUnreportedLosses returns an error if acknowledged calls were lost and no call has said so.
func (v *Volume) CheckUnreportedLosses() error {
	var errs []error
	if n := v.buffers.Unreported.Load(); n > 0 {
		errs = append(errs, fmt.Errorf("%w: buffered writes were lost (failed flushes: %d)", syscall.EIO, n))
	}
	if inodes := len(v.session.Lost.List()); inodes > 0 {
		errs = append(errs, fmt.Errorf("%w: metadata changes were lost (affected files and directories: %d)",
			syscall.EIO, inodes))
	}
	return errors.Join(errs...)
}

// FlushOps waits until all mutations that have been acknowledged are committed. It returns EIO once if
// one that affects the file or directory ino has failed, or any if ino is 0.
func (v *Volume) FlushOps(ctx context.Context, ino posix.Ino) error {
	if s := v.session.current.Load(); s != nil {
		if err := s.Queue.IgnoreEnd(s.Queue.FlushOps(ctx, 0, v.cfg.Timeout)); err != nil {
			return err
		}
	}
	return v.session.Lost.Take(ino)
}
