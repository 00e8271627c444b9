package volume

import (
	"cmp"
	"context"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	holeModes      = unix.FALLOC_FL_PUNCH_HOLE | unix.FALLOC_FL_ZERO_RANGE
	supportedModes = unix.FALLOC_FL_KEEP_SIZE | holeModes
)

// Allocate implements fallocate(2); mode combines unix.FALLOC_FL_ constants. It reserves space by
// filling holes with zeros, since a target accepts overwrites even when it is full. Space past the
// resulting end of file is only checked. After ENOSPC, part of the range may remain allocated.
func (h *Handle) Allocate(ctx context.Context, mode uint32, off, n int64) error {
	if err := h.checkIO(ctx, h.writable()); err != nil {
		return err
	}
	hole := mode & holeModes
	switch {
	case off < 0 || n <= 0:
		return syscall.EINVAL
	case mode&^supportedModes != 0, hole == holeModes,
		hole == unix.FALLOC_FL_PUNCH_HOLE && mode&unix.FALLOC_FL_KEEP_SIZE == 0:
		return syscall.EOPNOTSUPP
	case off > posix.FileSizeMax-n:
		return syscall.EFBIG
	}
	a, err := h.statFlushed(ctx)
	if err != nil {
		return err
	}
	end := min(off+n, a.Size)
	if hole == unix.FALLOC_FL_PUNCH_HOLE {
		return h.punchHole(ctx, off, end)
	}
	grows := mode&unix.FALLOC_FL_KEEP_SIZE == 0 && off+n > a.Size
	if grows { // check quotas first, because write reports are never rejected
		if _, err := h.setAttr(ctx, &command.SetAttr{Mask: command.CheckQuota, Size: off + n}); err != nil {
			return err
		}
		end = off + n
	}
	if need := max(off+n-max(off, a.Size), n-a.Blocks*512); need > 0 {
		if s, err := h.v.StatFS(ctx, 0); err != nil || s.Free/int64(max(s.Replicas, 1)) < need {
			return cmp.Or(err, error(syscall.ENOSPC)) // at the default replication factor
		}
	}
	if hole != 0 {
		if err := h.punchHole(ctx, off, min(end, a.Size)); err != nil {
			return err
		}
	}
	if err := h.fillHoles(ctx, off, end, a.Size, !grows); err != nil || hole != 0 && !grows {
		return err
	}
	if grows {
		return h.extendTo(ctx, end)
	}
	return h.extendTo(ctx, 0) // only update the timestamps
}

// fillBytes is how much fillHoles writes at a time, while other writers wait.
const fillBytes = 4 << 20

// fillHoles allocates the bytes [off, end) without changing their content. size is a recent file
// size, below which allocated ranges are skipped. keepSize preserves a concurrent truncation.
func (h *Handle) fillHoles(ctx context.Context, off, end, size int64, keepSize bool) (err error) {
	for off < end {
		if off < size {
			if off, err = h.f.SeekHole(ctx, off, min(size, end)); err != nil || off >= end {
				return err
			}
		}
		n := min(fillBytes-off%fillBytes, end-off)
		opts := updateOptions{serial: true, keepSize: keepSize}
		if err := h.update(ctx, off, int(n), opts, func([]byte) {}); err != nil {
			return err
		}
		off += n
	}
	return nil
}

// extendTo grows the file to at least end bytes. It commits the size at once, because size recovery
// would not find a trailing hole.
func (h *Handle) extendTo(ctx context.Context, end int64) error {
	return h.modify(ctx, command.AcquireWrite{}, nil, func(m *mutation) error {
		m.record(end, end, false)
		return h.commitSize(ctx, m, end)
	})
}

// commitSize commits what m has recorded up to offset end. It returns [wire.ErrFenced] if a
// revocation may have preceded the report.
func (h *Handle) commitSize(ctx context.Context, m *mutation, end int64) error {
	if err := m.w.flush(ctx); err != nil {
		return err
	}
	if a, err := h.v.getSize(ctx, h.attr.Ino); err != nil {
		return err
	} else if a.Generation != m.grant.Generation {
		return wire.ErrFenced
	}
	h.f.recordWrite(m, end)
	return nil
}

// punchHole deallocates the byte range [off, end).
func (h *Handle) punchHole(ctx context.Context, off, end int64) error {
	if off >= end {
		return nil
	}
	defer h.f.changes.Add(1)
	return h.modify(ctx, command.AcquireWrite{End: end}, nil, func(m *mutation) error {
		reached, err := m.Punch(ctx, off, end)
		if !m.record(0, 0, true) {
			return wire.ErrFenced
		}
		off = reached
		return err
	})
}

// Seek returns the offset of the first data (unix.SEEK_DATA) or hole (unix.SEEK_HOLE) at or after
// off. End of file counts as a hole. It returns ENXIO if there is none or off is outside the file.
func (h *Handle) Seek(ctx context.Context, off int64, whence int) (int64, error) {
	if err := h.checkIO(ctx, true); err != nil {
		return 0, err
	}
	a, err := h.statFlushed(ctx)
	switch {
	case err != nil:
		return 0, err
	case whence != unix.SEEK_DATA && whence != unix.SEEK_HOLE:
		return 0, syscall.EINVAL
	case off < 0 || off >= a.Size:
		return 0, syscall.ENXIO
	case whence == unix.SEEK_HOLE:
		return h.f.SeekHole(ctx, off, a.Size)
	}
	return h.f.SeekData(ctx, off, a.Size)
}
