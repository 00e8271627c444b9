package volume

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/volume/route"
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
	if s == nil || !s.reports.hasMutations() && !slices.ContainsFunc(s.writers.all(), isDirty) {
		return nil
	}
	s.queueUnreported()
	err := s.awaitReports(ctx)
	if err == route.ErrSessionEnded {
		<-s.commitsEnded // it records the errors
		return nil
	}
	return err
}

// CheckUnreportedLosses returns an error if acknowledged calls were lost and no call has said so.
func (v *Volume) CheckUnreportedLosses() error {
	var errs []error
	if n := v.buffers.Unreported.Load(); n > 0 {
		errs = append(errs, fmt.Errorf("%w: buffered writes were lost (failed flushes: %d)", syscall.EIO, n))
	}
	inodes := 0
	for range v.asyncErrors.Range {
		inodes++
	}
	if inodes > 0 {
		errs = append(errs, fmt.Errorf("%w: metadata changes were lost (affected files and directories: %d)",
			syscall.EIO, inodes))
	}
	return errors.Join(errs...)
}
