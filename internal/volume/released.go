package volume

import (
	"cmp"
	"context"
	"errors"
	"io"
	"syscall"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/attached"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/readahead"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// SourceError means that the copy which a released file's stub names cannot be read. Its text names that copy.
type SourceError struct{ cause error }

func (e *SourceError) Error() string {
	return "the file's only copy is outside the cluster: " + e.cause.Error()
}

// Unwrap returns EIO, and [attached.ErrUnavailable] if the failure may pass. The source's own errno would mislead: the
// kernel repeats a call after ESTALE, and programs take that and EACCES for statements about the file in the cluster.
func (e *SourceError) Unwrap() []error {
	if errors.Is(e.cause, attached.ErrUnavailable) {
		return []error{syscall.EIO, attached.ErrUnavailable}
	}
	return []error{syscall.EIO}
}

// FindStub asks the leader where the contents of ino are.
func (v *services) FindStub(ctx context.Context, ino posix.Ino) (*wire.StubInfo, error) {
	r, err := route.CallLeader(ctx, v.Cluster, wire.FindStubs, &wire.FindStubsRequest{Inos: []posix.Ino{ino}})
	if err != nil {
		return nil, err
	}
	if len(r.Files) != 1 || r.Files[0].Attr.Released == r.Files[0].Stub.IsZero() {
		return nil, wire.IOError("malformed stub of inode %d", ino)
	}
	return &r.Files[0], nil
}

// ReadStub fills p from byte offset off of the copy that stub names, which has size bytes and must include the range.
//
// A drain preserves only the copies that current stubs name. Another file may have taken the place of any other, even
// with the same size and mtime. So the caller must check afterwards that the stub was current, whatever the result. A
// stub that has been replaced never comes back.
func (v *services) ReadStub(ctx context.Context, stub posix.Stub, size int64, p []byte, off int64) error {
	id := wire.AttachmentID(stub.Source)
	tree, _ := v.sources.LoadOrStore(id, &attached.Tree{Cluster: v.Cluster, ID: id, Local: v.Data})
	entry := &wire.SourceEntry{Size: size, Version: stub.Version}

	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(chunkio.MaxPieces)
	for done := int64(0); done < int64(len(p)) && groupCtx.Err() == nil; {
		at := off + done
		part := p[done:min(done+wire.SourceChunkBytes-at%wire.SourceChunkBytes, int64(len(p)))]
		done += int64(len(part))
		group.Go(func() error {
			_, err := tree.(*attached.Tree).ReadAt(groupCtx, stub.Path, entry, part, at)
			return err
		})
	}
	err := group.Wait()

	// A cancellation may have ended the loop without failing a part.
	if canceled := v.Cluster.CheckCanceled(ctx); canceled != nil || err == nil {
		return canceled
	}
	return &SourceError{err}
}

// readOptions say how a read of a released file may use readahead.
type readOptions struct {
	ahead bool            // not for a read that is itself readahead
	loan  *readahead.Loan // may be nil
}

// errResident sends a read back to the chunks.
var errResident = errors.New("the file is no longer released")

// readReleased is like [Handle.ReadAt] for a file that was last seen released. It may return errResident.
func (h *Handle) readReleased(ctx context.Context, p []byte, off int64, how readOptions) (int, error) {
	info := h.f.stub.Load()
	for {
		var n int
		var readErr error
		if info != nil {
			n, readErr = h.readCopy(ctx, info, p, off, how)
		}

		// A drain may remove a copy once the leader shows that no stub names it, which can be before our cache does. So
		// only the leader can confirm a failure.
		trusted := info
		if readErr != nil && readErr != io.EOF {
			trusted = nil
		}

		// If the file still has the stub, it has had these contents all along. That covers what was prefetched too,
		// so unlike that of a resident file, this readahead need not stop for a writer or expire.
		now, err := h.refreshStub(ctx, trusted)
		if err == nil && info != nil && now.Stub == info.Stub {
			h.sessions.Data.ReadBytes.Add(uint64(n))
			return n, readErr
		}
		how.loan.Cancel()
		if err != nil {
			return 0, err
		}
		info = now
	}
}

// refreshStub returns the file's current stub, or errResident. last is an earlier result, or nil to ask the leader.
func (h *Handle) refreshStub(ctx context.Context, last *wire.StubInfo) (*wire.StubInfo, error) {
	// Each change of the stub advances the version and revokes cached attributes. So a mount asks only once.
	if last != nil {
		e, ok := h.sessions.CachedEntry(command.At{Dir: h.attr.Ino})
		if !ok {
			h.requestCapability()
		} else if e.Attr.Released && e.Attr.Version <= last.Attr.Version {
			return last, nil
		}
	}

	info, err := h.sessions.FindStub(ctx, h.attr.Ino)
	if err != nil {
		return nil, err
	}
	if !info.Attr.Released {
		return nil, errResident
	}
	h.f.stub.Store(info)
	return info, nil
}

// readCopy reads through the stub of info. It returns io.EOF if the file ends first.
func (h *Handle) readCopy(
	ctx context.Context, info *wire.StubInfo, p []byte, off int64, how readOptions,
) (n int, err error) {
	size := info.Attr.Size
	read := func(ctx context.Context, p []byte, off int64) (int, error) {
		n := int(min(int64(len(p)), max(size-off, 0)))
		if err := h.sessions.ReadStub(ctx, info.Stub, size, p[:n], off); err != nil {
			return 0, err
		}
		if n < len(p) {
			return n, io.EOF
		}
		return n, nil
	}

	pool := &h.sessions.readahead
	if how.ahead && h.f.window.Observe(pool, off, len(p)) {
		file := &readahead.File{Read: read, Size: size, ChunkBytes: wire.SourceChunkBytes}
		file.Version.Stub = info.Stub
		n, err = h.f.window.Read(ctx, pool, file, p, off, how.loan)
		if err != nil || n == len(p) {
			return n, err
		}
	}
	rest, err := read(ctx, p[n:], off+int64(n))
	return n + rest, err
}

// copyThroughClient is copyRange for a released source, which the nodes cannot read. The source stays released.
func (h *Handle) copyThroughClient(ctx context.Context, to *Handle, off, at, n int64) (done int, err error) {
	buf := bufpool.Get(int(min(n, wire.SourceChunkBytes)))
	defer buf.Release()
	for int64(done) < n && err == nil {
		part := buf.B[:min(int64(len(buf.B)), n-int64(done))]
		got, readErr := h.readWithinSize(ctx, part, off+int64(done), readOptions{ahead: true})

		// Like a copy by the nodes, this one is not buffered.
		written, writeErr := to.write(ctx, syscall.O_DIRECT, part[:got], at+int64(done))
		done += written
		err = cmp.Or(writeErr, readErr)
	}
	if err == io.EOF {
		return done, nil
	}
	return done, err
}
