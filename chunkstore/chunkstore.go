// Package chunkstore keeps chunks on one target: a storage directory of one node. It knows nothing of files, replicas or
// the network; see chunkstore/storetest for what every implementation promises.
package chunkstore

import (
	"context"
	"errors"
	"fmt"
	"syscall"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// ID names a chunk: the index-th piece of a file.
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

// Compare orders ids by inode, then by index.
func (id ID) Compare(o ID) int {
	switch {
	case id == o:
		return 0
	case id.Ino < o.Ino, id.Ino == o.Ino && id.Index < o.Index:
		return -1
	}
	return 1
}

// SectorBytes is the unit of checksums, of allocation and of atomic change.
const SectorBytes = 4096

// LengthMax is the greatest length of a chunk. What would reach beyond it is EFBIG.
const LengthMax = 1 << 32

// Info describes one chunk.
type Info struct {
	ID      ID
	Version uint64     // as given with the last change
	Length  int64      // bytes from the chunk's start to the end of its last written byte
	Bytes   int64      // allocated on the target
	Mtime   posix.Time // of the last change, by this node's clock
	Past    *Past      // of clients' changes; it does not travel with the rest
}

// Code implements [codec.Message].
func (i *Info) Code(c *codec.Coder) {
	i.ID.Code(c)
	codec.Uint(c, &i.Version)
	codec.Int(c, &i.Length)
	codec.Int(c, &i.Bytes)
	codec.Int(c, &i.Mtime)
}

// Usage tells how full a store is.
type Usage struct {
	Capacity int64 // bytes, the configured limit or the file system's size, whichever is less
	Used     int64 // bytes allocated by chunks
	Chunks   int64
}

// Errors of a Store, besides the operating system's errnos (ENOSPC among them) and the context's.
var (
	ErrNotFound = errors.New("no such chunk")
	ErrCorrupt  = errors.New("checksum mismatch") // wrapped in a [DamageError]
	ErrFailed   = errors.New("storage failed")    // after the first failed flush nothing more is acknowledged
)

// DamageError says which bytes of a chunk do not match their checksums, or cannot be read: whole sectors. It wraps [ErrCorrupt].
type DamageError struct {
	ID    ID
	Range Extent
}

func (e *DamageError) Error() string {
	return fmt.Sprintf("chunk %s, bytes %d to %d: %v", e.ID, e.Range.Off, e.Range.Off+e.Range.Len, ErrCorrupt)
}

// Unwrap returns ErrCorrupt.
func (e *DamageError) Unwrap() error { return ErrCorrupt }

// Store keeps chunks. All methods may be called concurrently; changes of one chunk are atomic to readers and to crashes: a
// chunk has the bytes from before a change or from after it, never a mixture within one 4 KiB sector. A change that was
// answered survives the death of the process; it survives the loss of power once a later Sync has returned.
//
// A method that needs a chunk which does not exist returns ErrNotFound. Negative offsets and sizes are EINVAL.
type Store interface {
	// ReadAt fills p from byte off of chunk id and returns the bytes read. Holes read as zeros. At the chunk's end it
	// returns what there was and io.EOF. A damaged sector within the range gives ErrCorrupt and no data after it.
	ReadAt(ctx context.Context, id ID, p []byte, off int64) (int, error)
	// WriteAt stores p at byte off and makes the chunk when there was none. p is not retained. Memory from package arena,
	// at offsets of whole sectors, goes to the disk without a copy.
	WriteAt(ctx context.Context, id ID, s Stamp, p []byte, off int64) error
	// Truncate cuts the chunk, or extends it by a hole, to size bytes.
	Truncate(ctx context.Context, id ID, s Stamp, size int64) error
	// Punch makes n bytes from off read as zeros and frees their whole sectors. The length stays.
	Punch(ctx context.Context, id ID, s Stamp, off, n int64) error
	// Remove deletes the chunk. To delete what does not exist is no error.
	Remove(ctx context.Context, id ID) error
	// Stat describes the chunk, or returns ErrNotFound.
	Stat(ctx context.Context, id ID) (Info, error)
	// Walk calls fn for each chunk with an id greater than after, in order, until fn returns an error, which it returns.
	// Chunks may come and go meanwhile.
	Walk(ctx context.Context, after ID, fn func(Info) error) error
	// Extents returns the written ranges of the chunk, in order, merged, in whole sectors, cut to what lies between off and
	// off+n and before the chunk's end.
	Extents(ctx context.Context, id ID, off, n int64) ([]Extent, error)
	// Sync returns when every change answered before it was called would survive a loss of power.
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

// CheckRange returns EINVAL for a range that begins or ends before byte 0 and EFBIG for one that reaches beyond [LengthMax].
func CheckRange(off, n int64) error {
	switch {
	case off < 0 || n < 0:
		return syscall.EINVAL
	case off > LengthMax || n > LengthMax-off:
		return syscall.EFBIG
	}
	return nil
}
