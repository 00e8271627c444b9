package spool

import (
	"bytes"
	"fmt"
	"os"
	"sync"

	"github.com/golang/snappy"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/rpc/wire"
)

// File stores blocks of entries in an unlinked temporary file, which it creates when first needed. If that fails, as
// on a full disk, further blocks stay in memory. The zero value is ready, and safe for concurrent use.
type File struct {
	mu       sync.Mutex
	file     *os.File
	size     int64
	unusable bool // it has failed, or is closed
}

// block is a compressed, non-empty sequence of sorted entries.
type block struct {
	first    string // name
	off      int64
	size     int
	inMemory []byte // nil if it is in the file
}

// Close frees the disk space.
func (f *File) Close() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.unusable = true
	if f.file != nil {
		_ = f.file.Close() // its contents are not needed
	}
}

func (f *File) writeBlock(entries []wire.SourceEntry) block {
	data := snappy.Encode(nil, codec.Append(nil, &wire.SourceListing{Entries: entries}))

	f.mu.Lock()
	defer f.mu.Unlock()
	b := block{first: entries[0].Name, off: f.size, size: len(data)}
	if f.unusable || f.appendLocked(data) != nil {
		f.unusable = true
		b.inMemory = bytes.Clone(data) // data has the capacity of the uncompressed block
	}
	return b
}

func (f *File) appendLocked(data []byte) (err error) {
	if f.file == nil {
		f.file, err = os.CreateTemp("", "benchfs-listing-")
		if err != nil {
			return err
		}
		if err := os.Remove(f.file.Name()); err != nil {
			return err
		}
	}
	n, err := f.file.Write(data)
	f.size += int64(n)
	return err
}

func (f *File) readBlock(b block) (_ []wire.SourceEntry, err error) {
	data := b.inMemory
	if data == nil {
		// No lock is needed: f.file was set before the block was written, and never changes.
		data = make([]byte, b.size)
		_, err = f.file.ReadAt(data, b.off)
	}
	if err == nil {
		data, err = snappy.Decode(nil, data)
	}
	var l wire.SourceListing
	if err == nil {
		err = codec.Decode(data, &l)
	}
	if err != nil {
		// The cause is included as text only, so that its errno is not taken for one of the source.
		return nil, fmt.Errorf("read the temporary copy of its listing: %v", err)
	}
	return l.Entries, nil
}
