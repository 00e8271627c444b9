// Package chunkstore defines the interface for storing chunks on one target, a storage directory of
// one node. It is unaware of files, replication and the network.
//
// On a node, a write passes through these packages:
//
//	chunkstore/server     receives the RPC and selects the target
//	internal/replication  assigns a version and forwards the write along the chain
//	chunkstore/cache      invalidates cached pages and writes through
//	chunkstore/extent     allocates sectors, writes the data and journals the index update
//	chunkstore/uring      submits the disk I/O, if the io_uring driver is selected
//
// Package memstore is an in-memory [Store], and storetest is the conformance suite that every
// implementation must pass.
//
// In this package, history.go deduplicates retried requests, written.go supports size recovery,
// location.go describes on-disk locations for short-circuit reads, and instrument.go adds metrics to
// a Store.
package chunkstore

import (
	"context"
	"errors"
	"fmt"
	"syscall"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// ID identifies a chunk by its file's inode and its index within that file.
type ID struct {
	Ino   posix.Ino
	Index uint64
}

// Code implements [codec.Message].
func (id *ID) Code(c *codec.Coder) {
	codec.Uint(c, &id.Ino)
	codec.Uint(c, &id.Index)
}

// String returns "ino.index".
func (id ID) String() string { return fmt.Sprintf("%d.%d", id.Ino, id.Index) }

// Compare orders IDs by inode, then by index.
func (id ID) Compare(o ID) int {
	switch {
	case id == o:
		return 0
	case id.Ino < o.Ino, id.Ino == o.Ino && id.Index < o.Index:
		return -1
	}
	return 1
}

// Hash spreads IDs evenly over 32 bits, to select a shard.
func (id ID) Hash() uint32 {
	return uint32((uint64(id.Ino)*0x9e3779b97f4a7c15 + id.Index) * 0xd6e8feb86659fd93 >> 32)
}

// SectorBytes is the unit of checksumming, allocation and atomic update.
const SectorBytes = 4096

// MaxLength is the maximum length of a chunk in bytes. Ranges beyond it fail with EFBIG.
const MaxLength = 1 << 32

// Info describes one chunk.
type Info struct {
	ID      ID
	Version uint64     // from the Stamp of the last mutation
	Length  int64      // logical length in bytes, including holes
	Bytes   int64      // space allocated on the target
	Mtime   posix.Time // time of the last mutation, by this node's clock
	History *History   // recently applied requests; not encoded by Code
}

// Code implements [codec.Message].
func (i *Info) Code(c *codec.Coder) {
	i.ID.Code(c)
	codec.Uint(c, &i.Version)
	codec.Int(c, &i.Length)
	codec.Int(c, &i.Bytes)
	codec.Int(c, &i.Mtime)
}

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
	ID    ID
	Range Extent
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
	ReadAt(ctx context.Context, id ID, p []byte, off int64) (int, error)
	// WriteAt writes p at byte offset off, creating the chunk if necessary. p is not retained.
	// Sector-aligned writes from bufpool memory are zero-copy.
	WriteAt(ctx context.Context, id ID, s Stamp, p []byte, off int64) error
	// Truncate sets the chunk's length to size bytes. Extending it creates a hole.
	Truncate(ctx context.Context, id ID, s Stamp, size int64) error
	// Punch zeroes n bytes at off and frees the fully covered sectors. The length is unchanged.
	Punch(ctx context.Context, id ID, s Stamp, off, n int64) error
	// Remove deletes the chunk. It is idempotent.
	Remove(ctx context.Context, id ID) error
	// Stat returns the chunk's attributes, or ErrNotFound.
	Stat(ctx context.Context, id ID) (Info, error)
	// Walk calls fn in ID order for each chunk whose ID is greater than after. It stops at the
	// first error from fn and returns it. Chunks may be created and removed during the walk.
	Walk(ctx context.Context, after ID, fn func(Info) error) error
	// Extents returns the allocated ranges of the chunk at sector granularity, sorted and
	// coalesced, and clipped to [off, off+n) and to the chunk's length.
	Extents(ctx context.Context, id ID, off, n int64) ([]Extent, error)
	// Sync makes all mutations acknowledged before the call durable against power loss.
	Sync(ctx context.Context) error
	Usage() Usage
	Close() error
}

// Extent is a range of bytes.
type Extent struct{ Off, Len int64 }

// Code implements [codec.Message].
func (e *Extent) Code(c *codec.Coder) {
	codec.Int(c, &e.Off)
	codec.Int(c, &e.Len)
}

// CheckRange returns EINVAL if off or n is negative, and EFBIG if the range extends beyond
// [MaxLength].
func CheckRange(off, n int64) error {
	switch {
	case off < 0 || n < 0:
		return syscall.EINVAL
	case off > MaxLength || n > MaxLength-off:
		return syscall.EFBIG
	}
	return nil
}
