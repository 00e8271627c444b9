package volume

import (
	"cmp"
	"context"
	"io"
	"os"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/route"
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
	// As in Linux, a call cannot both punch and zero, and a punch must keep the size.
	case mode&^supportedModes != 0, hole == holeModes,
		hole == unix.FALLOC_FL_PUNCH_HOLE && mode&unix.FALLOC_FL_KEEP_SIZE == 0:
		return syscall.EOPNOTSUPP
	case off > posix.FileSizeMax-n:
		return syscall.EFBIG
	}

	// Holes are found and punched on the targets, so those must have our buffered writes.
	a, err := h.statFlushed(ctx)
	if err != nil {
		return err
	}

	// Data cannot be stored past the end of the file, so the range stops there unless the call extends the file.
	end := min(off+n, a.Size)
	if hole == unix.FALLOC_FL_PUNCH_HOLE {
		return h.punchHole(ctx, off, end)
	}

	// The leader never rejects a write report, since the data is stored by then. So ask about quotas beforehand.
	grows := mode&unix.FALLOC_FL_KEEP_SIZE == 0 && off+n > a.Size
	if grows {
		if _, err := h.setAttr(ctx, &command.SetAttr{Mask: command.CheckQuota, Size: off + n}); err != nil {
			return err
		}
		end = off + n
	}

	// Refuse a hopeless request before it fills the cluster with zeros. It needs at least the part past the end of
	// the file, and at least what exceeds the file's allocated blocks of 512 bytes. The estimate assumes the
	// default replication factor.
	if need := max(off+n-max(off, a.Size), n-a.Blocks*512); need > 0 {
		s, err := h.sessions.StatFS(ctx, 0)
		if err != nil {
			return err
		}

		// A drain's estimate of what it can free lacks the files that have just been written or fetched. So the writes
		// below wait for it like any others, and fail only if it gives up.
		room := s.Free
		if s.Draining {
			room = s.Bytes
		}
		if room/int64(max(s.Replicas, 1)) < need {
			return syscall.ENOSPC
		}
	}

	// FALLOC_FL_ZERO_RANGE is a punch followed by an allocation.
	if hole != 0 {
		if err := h.punchHole(ctx, off, min(end, a.Size)); err != nil {
			return err
		}
	}

	// A call that is not meant to extend the file must not do so even if another client truncates it meanwhile.
	if err := h.fillHoles(ctx, off, end, a.Size, !grows); err != nil {
		return err
	}
	if hole != 0 && !grows {
		return nil // the punch has set the times
	}

	if !grows {
		end = 0 // only update the timestamps
	}

	// An empty change at end sets the size and times even if nothing had to be filled. No data backs it, so size
	// recovery would not find it after a revocation, and it must be committed before we return. commitSize also
	// notices if record has refused.
	resize := func(m *mutation) error {
		m.record(end, end, false)
		return h.commitSize(ctx, m, end)
	}
	return h.withResident(ctx, func() error { return h.modify(ctx, command.AcquireWrite{}, nil, resize) })
}

// fillBytes is how much fillHoles writes at a time, while other writers wait: one full request.
const fillBytes = chunkio.MaxPiece

// fillHoles allocates the bytes [off, end) without changing their content. size is a recent file
// size, below which allocated ranges are skipped. keepSize preserves a concurrent truncation.
func (h *Handle) fillHoles(ctx context.Context, off, end, size int64, keepSize bool) (err error) {
	for off < end {
		if off < size {
			off, err = h.f.SeekHole(ctx, off, min(size, end))
			if err != nil || off >= end {
				return err
			}
		}

		// Writing zeros could destroy what another client has just written into the hole. An update that changes
		// nothing cannot.
		n := min(fillBytes-off%fillBytes, end-off)
		rewrite := &rangeEdit{Off: off, End: off + n, edit: func([]byte) {}}
		if err := h.updateAlone(ctx, rewrite, keepSize); err != nil {
			return err
		}
		off += n
	}
	return nil
}

// commitSize commits what m has recorded up to offset end. It returns [wire.ErrFenced] if a
// revocation may have preceded the report.
func (h *Handle) commitSize(ctx context.Context, m *mutation, end int64) error {
	if err := m.w.flush(ctx); err != nil {
		return err
	}

	// The leader ignores the report of a revoked delegation without an error. Only the generation shows that.
	a, err := h.sessions.getSize(ctx, h.attr.Ino)
	if err != nil {
		return err
	}
	if a.Generation != m.start.Grant.Generation {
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

	// After a power failure, the leader takes a hole in a recently written range for a lost write. So it must drop the
	// writes that precede the punch, but none that follows it. The exclusive grant makes other clients report theirs
	// first, and keeps them out until our report.
	need := command.AcquireWrite{End: end, Exclusive: true}
	punch := func(m *mutation) error {
		if err := m.w.flush(ctx); err != nil {
			return err
		}

		// Even a failed punch may have changed some chunks, so it is always recorded. If that is refused, this
		// attempt's progress may be lost and does not count.
		reached, err := m.Punch(ctx, off, end)
		var hole command.Range
		if err == nil {
			hole = command.Range{Off: off, End: end}
		}
		if !m.recordPunch(hole) {
			return wire.ErrFenced
		}
		off = reached
		if err != nil {
			return err
		}
		return m.w.flush(ctx)
	}
	return h.withResident(ctx, func() error { return h.modify(ctx, need, nil, punch) })
}

// Seek returns the offset of the first data (unix.SEEK_DATA) or hole (unix.SEEK_HOLE) at or after
// off. End of file counts as a hole. It returns ENXIO if there is none or off is outside the file.
func (h *Handle) Seek(ctx context.Context, off int64, whence int) (int64, error) {
	if err := h.checkIO(ctx, true); err != nil {
		return 0, err
	}
	for {
		// A file without holes needs no request.
		var a posix.Attr
		var err error
		size, dense := h.findDenseSize()
		if dense {
			a.Size = size
		} else {
			a, err = h.statFlushed(ctx)
		}

		seek := h.f.SeekData
		ifDense := off
		switch {
		case err != nil:
			return 0, err
		case whence != unix.SEEK_DATA && whence != unix.SEEK_HOLE:
			return 0, syscall.EINVAL
		case off < 0 || off >= a.Size:
			return 0, syscall.ENXIO
		case whence == unix.SEEK_HOLE:
			seek = h.f.SeekHole
			ifDense = a.Size
		}
		if dense || a.Released {
			return ifDense, nil
		}
		found, seekErr := seek(ctx, off, a.Size)
		if sawHole := seekErr == syscall.ENXIO || seekErr == nil && found != ifDense; !sawHole {
			return found, seekErr
		}

		// A release in the meantime makes data look like a hole, which cp and tar would skip.
		after, err := h.getAttr(ctx, sizeOnly)
		if err != nil {
			return 0, err
		}
		if after.Generation == a.Generation {
			return found, seekErr
		}
	}
}

// maxCopyBytes limits one CopyTo call, so that a signal can interrupt a long copy. The value is large enough for the
// commit at the end of each call not to matter.
const maxCopyBytes = 256 << 20

// CopyTo implements copy_file_range(2). It copies up to n bytes from offset off of h to offset at
// of to, and returns the number copied, which is 0 at end of file. Large copies run between the nodes.
// Overlapping ranges of the same file return EINVAL.
func (h *Handle) CopyTo(ctx context.Context, to *Handle, off, at, n int64) (copied int64, err error) {
	if err := h.checkIO(ctx, h.readable()); err != nil {
		return 0, err
	}

	// Linux refuses a destination with O_APPEND, since a copy names its offset.
	if err := to.checkIO(ctx, to.writable() && to.flag&os.O_APPEND == 0); err != nil {
		return 0, err
	}
	switch {
	case off < 0 || at < 0 || n < 0:
		return 0, syscall.EINVAL
	case at > posix.FileSizeMax-n:
		return 0, syscall.EFBIG
	}

	if size, ok := h.findDenseSize(); ok && size-off <= maxBufferedCopy && h.attr.Ino != to.attr.Ino {
		return h.copyBuffered(ctx, to, off, at, min(n, size-off))
	}

	// The limits apply before any work, and thus to the requested length. What was really copied is accounted at
	// the end, both as read and as written.
	b, err := to.beginWrite(ctx, at, int(min(n, maxCopyBytes)))
	if err != nil {
		return 0, err
	}
	defer func() { b.End(int(copied), int(copied), err) }()

	// The nodes copy what the targets have, so the source's buffered writes must be there. As in Linux, the length
	// is cut to the source's size before the test for overlap. Callers of copy_file_range(2) expect short copies.
	a, err := h.statFlushed(ctx)
	n = min(n, a.Size-off, maxCopyBytes)
	if err != nil || n <= 0 {
		return 0, err
	}
	if h.attr.Ino == to.attr.Ino && off < at+n && at < off+n {
		return 0, syscall.EINVAL
	}

	// A prefix counts as written even if the rest has failed, so O_DSYNC applies to it too.
	done, err := h.copyRange(ctx, to, &a, off, at, n)
	if done > 0 && to.flag&syscall.O_DSYNC != 0 {
		if err := to.sync(ctx); err != nil {
			return 0, err
		}
	}
	return int64(done), err
}

// findDenseSize returns the file's size, if the cached attributes show that it has no holes.
func (h *Handle) findDenseSize() (size int64, ok bool) {
	e, ok := h.sessions.CachedEntry(command.At{Dir: h.attr.Ino})
	return e.Attr.Size, ok && e.Attr.Blocks*512 >= e.Attr.Size
}

// maxBufferedCopy is the longest copy that passes through the client. A copy by the nodes takes a commit and several
// round trips, during which a network carries about this much.
const maxBufferedCopy = 1 << 20

// copyBuffered copies like a read and a write of the program, with their prefetching and buffering.
func (h *Handle) copyBuffered(ctx context.Context, to *Handle, off, at, n int64) (int64, error) {
	if n <= 0 {
		return 0, h.validateRead(ctx)
	}
	buf := bufpool.Get(int(n))
	defer buf.Release()
	got, readErr := h.ReadAt(ctx, buf.B, off)
	if readErr == io.EOF {
		readErr = nil
	}
	written, err := to.WriteAt(ctx, buf.B[:got], at)
	if err != nil && to.flag&syscall.O_DSYNC != 0 {
		return 0, err // the bytes may not be durable
	}
	return int64(written), cmp.Or(err, readErr)
}

// copyRange copies up to n bytes, given the attributes of the source. If the source is truncated
// meanwhile, it returns the prefix that was copied, or starts again if there is none.
func (h *Handle) copyRange(ctx context.Context, to *Handle, source *posix.Attr, off, at, n int64) (int, error) {
	done := 0
	attempt := func(m *mutation) error {
		// A retry fetches the source's attributes only once it has the delegation. The failed attempt is aborted
		// first, which changes the destination's generation. If that is the same file, attributes from before the
		// abort would fail again. So would those from before the first delegation after a snapshot.
		if source == nil || source.Ino == to.attr.Ino && source.Generation < m.start.Grant.Generation {
			a, err := h.statFlushed(ctx)
			if err != nil {
				return err
			}
			source = &a
		}
		if source.Released {
			return wire.ErrSourceChanged
		}

		// A concurrent truncation would make the discarded bytes look like holes, which would be copied as zeros.
		// So would a release. The generation lets the targets refuse that.
		from := chunkio.Source{File: h.f.File, Generation: source.Generation}
		got, err := m.Copy(ctx, from, off, int(max(min(n, source.Size-off), 0)), at)
		if got == 0 || IsErrno(err, wire.ErrFenced) {
			return err
		}

		// The source's holes are copied as holes. After a revocation, size recovery would take the first for the
		// gap of an unfinished write, and cut the file off there. So the copy counts only once its size is
		// committed, and no prefix of a fenced attempt does.
		if !m.record(at, at+int64(got), true) {
			return wire.ErrFenced
		}
		if err := to.commitSize(ctx, m, at+int64(got)); err != nil {
			return err
		}
		done = got
		return err
	}

	locate := func() (int64, int64) { return at + int64(done), n - int64(done) }

	// modify repeats the attempt if the destination's generation changes, and this loop if the source's does.
	for r := route.NewRetry(h.sessions.Cluster.Timeout); ; source = nil {
		err := to.withSpace(ctx, locate, func(bool) error {
			if done > 0 {
				return nil // ENOSPC has left a short copy, which the caller continues
			}
			return to.modify(ctx, command.AcquireWrite{End: at + n}, nil, attempt)
		})
		if !IsErrno(err, wire.ErrSourceChanged) {
			return done, err
		} else if done > 0 {
			return done, nil
		}

		// This may wait for a slow source, so it is not done within a mutation, which would hold up recalls.
		if source.Released {
			return h.copyThroughClient(ctx, to, off, at, n)
		}
		if err := r.FollowRedirect(ctx, chunkio.ErrTruncated); err != nil {
			return 0, err
		}
	}
}
