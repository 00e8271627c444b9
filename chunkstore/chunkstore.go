// Package chunkstore defines the interface for storing chunks on one target, a storage directory of
// one node. It is unaware of files, replication and the network.
//
// On a node, a write passes through these packages:
//
//	node/chunkserver     receives the RPC and selects the target
//	node/replication  assigns a version and forwards the write along the chain
//	chunkstore/cache      invalidates cached pages and writes through
//	chunkstore/extent     allocates sectors, writes the data and journals the index update
//	chunkstore/uring      submits the disk I/O, if the io_uring driver is selected
//
// Package memstore is an in-memory [Store], and storetest is the conformance suite that every
// implementation must pass.
package chunkstore

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Usage is the capacity and space consumption of a store.
type Usage struct {
	Capacity int64 // bytes; the smaller of the configured limit and the file system's size
	Used     int64 // bytes allocated by chunks
	Chunks   int64
}

// Errors returned by a Store, in addition to errnos such as ENOSPC and context errors.
var (
	ErrNotFound = errors.New("no such chunk")
	ErrCorrupt  = errors.New("checksum mismatch") // wrapped in a [CorruptionError]
	ErrFailed   = errors.New("storage failed")    // a flush failed; all later mutations are rejected
)

// CorruptionError reports a sector-aligned range of a chunk that is unreadable or fails checksum
// verification. It wraps [ErrCorrupt].
type CorruptionError struct {
	ID    chunkmeta.ID
	Range chunkmeta.Extent
}

func (e *CorruptionError) Error() string {
	return fmt.Sprintf("chunk %s, bytes %d to %d: %v", e.ID, e.Range.Off, e.Range.Off+e.Range.Len, ErrCorrupt)
}

// Unwrap returns ErrCorrupt.
func (e *CorruptionError) Unwrap() error { return ErrCorrupt }

// Store stores chunks. All methods are safe for concurrent use.
//
// Mutations are atomic with respect to readers and crashes: a 4 KiB sector holds either its old or
// its new contents, never a mixture. An acknowledged mutation survives a process crash. It survives
// power loss once a subsequent Sync has returned.
//
// Methods that require an existing chunk return [ErrNotFound] if it is missing. Negative offsets
// and sizes fail with EINVAL.
type Store interface {
	// ReadAt fills p from byte offset off of the chunk and returns the number of bytes read. Holes
	// read as zeros. A read past the end returns the available bytes and io.EOF. If a sector is
	// corrupt, ReadAt returns ErrCorrupt and at most the data preceding that sector.
	ReadAt(ctx context.Context, id chunkmeta.ID, p []byte, off int64) (int, error)
	// WriteAt writes p at byte offset off, creating the chunk if necessary. p is not retained.
	// Sector-aligned writes from bufpool memory are zero-copy.
	WriteAt(ctx context.Context, id chunkmeta.ID, s chunkmeta.Stamp, p []byte, off int64) error
	// Truncate sets the chunk's length to size bytes. Extending it creates a hole. If the length stays, so does the
	// mtime: replication uses that to change only the stamp, and size recovery dates a file by its chunks.
	Truncate(ctx context.Context, id chunkmeta.ID, s chunkmeta.Stamp, size int64) error
	// Punch zeroes n bytes at off and frees the fully covered sectors. The length is unchanged.
	Punch(ctx context.Context, id chunkmeta.ID, s chunkmeta.Stamp, off, n int64) error
	// Remove deletes the chunk. It is idempotent.
	Remove(ctx context.Context, id chunkmeta.ID) error
	// Stat returns the chunk's attributes, or ErrNotFound.
	Stat(ctx context.Context, id chunkmeta.ID) (chunkmeta.Info, error)
	// Walk calls fn in ID order for each chunk whose ID is greater than after. It stops at the
	// first error from fn and returns it. Chunks may be created and removed during the walk.
	Walk(ctx context.Context, after chunkmeta.ID, fn func(chunkmeta.Info) error) error
	// Extents returns the allocated ranges of the chunk at sector granularity, sorted and
	// coalesced, and clipped to [off, off+n) and to the chunk's length.
	Extents(ctx context.Context, id chunkmeta.ID, off, n int64) ([]chunkmeta.Extent, error)
	// Sync makes all mutations acknowledged before the call durable against power loss.
	Sync(ctx context.Context) error
	Usage() Usage
	Close() error
}

type reserveKey struct{}

// WithReserve returns a context under which a full store accepts writes for as long as its reserve lasts. It
// is for writes that cannot be refused any more: another replica has applied them, or their file has been closed.
func WithReserve(ctx context.Context) context.Context {
	return context.WithValue(ctx, reserveKey{}, true)
}

// MayUseReserve reports whether ctx is derived from [WithReserve].
func MayUseReserve(ctx context.Context) bool { return ctx.Value(reserveKey{}) != nil }

// CheckRange returns EINVAL if off or n is negative, and EFBIG if the range extends beyond
// [chunkmeta.MaxLength].
func CheckRange(off, n int64) error {
	switch {
	case off < 0 || n < 0:
		return syscall.EINVAL
	case off > chunkmeta.MaxLength || n > chunkmeta.MaxLength-off:
		return syscall.EFBIG
	}
	return nil
}

// CheckArgs returns the error of a [Store] operation whose context is done or whose range is invalid.
func CheckArgs(ctx context.Context, op string, id chunkmeta.ID, off, n int64) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	return WrapError(op, id, CheckRange(off, n))
}

// WrapError adds the operation and the chunk to err, unless that is nil.
func WrapError(op string, id chunkmeta.ID, err error) error {
	if err == nil {
		return nil
	}
	return &chunkError{op, id, err}
}

// chunkError is formatted on demand, because each first write to a chunk causes several ErrNotFound.
type chunkError struct {
	op  string
	id  chunkmeta.ID
	err error
}

func (e *chunkError) Error() string { return fmt.Sprintf("%s chunk %s: %v", e.op, e.id, e.err) }
func (e *chunkError) Unwrap() error { return e.err }

// WalkFile calls fn for the chunks of ino in order, starting at index from. fn may return [fs.SkipAll].
func WalkFile(ctx context.Context, s Store, ino posix.Ino, from uint64, fn func(chunkmeta.Info) error) error {
	err := s.Walk(ctx, chunkmeta.ID{Ino: ino, Index: from}.Prev(), func(i chunkmeta.Info) error {
		if i.ID.Ino != ino {
			return fs.SkipAll
		}
		return fn(i)
	})
	if errors.Is(err, fs.SkipAll) {
		return nil
	}
	return err
}
