package volume

import (
	"context"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	makeHole  = unix.FALLOC_FL_PUNCH_HOLE | unix.FALLOC_FL_ZERO_RANGE
	allocates = unix.FALLOC_FL_KEEP_SIZE | makeHole
)

// Allocate is fallocate(2); mode has unix.FALLOC_FL_ constants. Zeroed ranges become holes. Without a range to zero it extends the
// file, and returns ENOSPC when the targets have no room for that; it reserves nothing, because every write takes new space.
func (h *Handle) Allocate(ctx context.Context, mode uint32, off, n int64) error {
	if err := h.data(ctx, h.writable()); err != nil {
		return err
	}
	hole := mode & makeHole
	switch {
	case off < 0 || n <= 0:
		return syscall.EINVAL
	case mode&^allocates != 0, hole == makeHole, hole == unix.FALLOC_FL_PUNCH_HOLE && mode&unix.FALLOC_FL_KEEP_SIZE == 0:
		return syscall.EOPNOTSUPP
	case off > posix.FileSizeMax-n:
		return syscall.EFBIG
	}
	a, err := h.stat(ctx)
	grows := mode&unix.FALLOC_FL_KEEP_SIZE == 0 && off+n > a.Size
	if err == nil && grows { // a report is never refused, so the quotas are asked first
		_, err = h.setAttr(ctx, &command.SetAttr{Mask: command.SetBelow, Size: off + n, Below: h.pays.top})
	}
	if err == nil {
		err = h.Disarm(ctx, h.cred)
	}
	switch {
	case err != nil:
		return err
	case hole != 0:
		err = h.punch(ctx, off, min(off+n, a.Size))
	default:
		err = h.v.room(ctx, off+n-max(off, a.Size))
	}
	if err == nil && grows {
		err = h.extend(ctx, off+n)
	} else if err == nil && hole == 0 {
		err = h.extend(ctx, 0) // for its times
	}
	return err
}

// room returns ENOSPC unless the targets have n bytes left.
func (v *Volume) room(ctx context.Context, n int64) error {
	if n <= 0 {
		return nil
	}
	s, err := v.StatFS(ctx)
	if err == nil && s.Free/int64(max(s.Replicas, 1)) < n {
		err = syscall.ENOSPC
	}
	return err
}

// extend makes the file at least end bytes long, whatever others do meanwhile.
func (h *Handle) extend(ctx context.Context, end int64) error {
	for {
		w := command.Written{Ino: h.attr.Ino, End: end, Mtime: posix.TimeOf(time.Now()), Version: h.f.account.known()}
		res, err := h.s.mutate(ctx, &posix.Cred{}, &command.Report{Files: []command.Written{w}})
		switch {
		case err != nil:
			return err
		case res.Attr.Ino == 0:
			return syscall.ESTALE
		}
		if h.f.account.learn(res.Attr.Version); res.Attr.Size >= end {
			raise(&h.f.size, end)
			return nil
		}
	}
}

// punch makes a hole of the bytes from off to end.
func (h *Handle) punch(ctx context.Context, off, end int64) error {
	if off >= end {
		return nil
	}
	version, f := h.f.account.known(), h.f.file
	err := h.v.eachChunk(ctx, f, off, end, func(index uint64, lo, hi int64) error {
		defer h.v.soil(f, &h.f.dirty, index)
		return h.v.change(ctx, f, index, func(ctx context.Context, addr string, at wire.Place, by chunkstore.Ticket) (*wire.ChangeReply, error) {
			return rpc.Call(ctx, h.v.rpc, addr, wire.PunchChunk, &wire.PunchChunkRequest{Place: at, By: by, Off: lo, Len: hi - lo})
		})
	})
	h.f.account.freed(version)
	h.f.changes.Add(1)
	return err
}

// Seek returns where the next data (unix.SEEK_DATA) or hole (unix.SEEK_HOLE) at or behind off begins. The file's end is a hole.
// It returns ENXIO when there is none, or off lies behind the end.
func (h *Handle) Seek(ctx context.Context, off int64, whence int) (int64, error) {
	if err := h.data(ctx, true); err != nil {
		return 0, err
	}
	a, err := h.stat(ctx)
	switch {
	case err != nil:
		return 0, err
	case whence != unix.SEEK_DATA && whence != unix.SEEK_HOLE:
		return 0, syscall.EINVAL
	case off < 0 || off >= a.Size:
		return 0, syscall.ENXIO
	case whence == unix.SEEK_HOLE:
		return h.v.seekHole(ctx, h.f.file, off, a.Size)
	}
	return h.v.seekData(ctx, h.f.file, off, a.Size)
}

func (v *Volume) seekData(ctx context.Context, f file, off, size int64) (int64, error) {
	found := int64(-1)
	err := v.eachChunk(ctx, f, off, size, func(index uint64, lo, hi int64) error {
		extents, err := v.extents(ctx, f, index, lo, hi)
		if err == nil && len(extents) > 0 {
			found = int64(index)*int64(f.layout.ChunkBytes) + max(lo, extents[0].Off)
			return errEnough
		}
		return err
	})
	switch {
	case found >= 0 && found < size:
		return found, nil
	case err == nil || err == errEnough:
		return 0, syscall.ENXIO
	}
	return 0, err
}

func (v *Volume) seekHole(ctx context.Context, f file, off, size int64) (int64, error) {
	for chunk := int64(f.layout.ChunkBytes); off < size; {
		lo := off % chunk
		extents, err := v.extents(ctx, f, uint64(off/chunk), lo, min(chunk, lo+size-off))
		if err != nil {
			return 0, err
		}
		if len(extents) == 0 || extents[0].Off > lo {
			return off, nil
		}
		end := (extents[0].Off + extents[0].Len + sector - 1) / sector * sector // the last one may end with the chunk's data
		if off += end - lo; end < chunk {
			break
		}
	}
	return min(off, size), nil
}

// extents returns what is written between lo and hi of a chunk.
func (v *Volume) extents(ctx context.Context, f file, index uint64, lo, hi int64) (found []chunkstore.Extent, _ error) {
	err := v.atHead(ctx, f, index, func(ctx context.Context, addr string, at wire.Place) error {
		r, err := rpc.Call(ctx, v.rpc, addr, wire.ChunkMap, &wire.ChunkRange{Place: at, Off: lo, Len: hi - lo})
		if err == nil {
			found = r.Extents
		}
		return err
	})
	return found, err
}
