package raftstore

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/vfs"
)

var (
	beforeLogWrite = failpoint.New("metadata.log.before-write")
	beforeLogSync  = failpoint.New("metadata.log.before-sync")
	afterLogSync   = failpoint.New("metadata.log.after-sync")
)

// segment is one append-only file of the log.
type segment struct {
	vfs.File
	disk          *disk
	name          string
	seq           uint64 // sequence number, also the file name
	end           int64  // offset past the last record
	preallocBytes int64  // size of each zero-fill step
	allocated     int64  // blocks below this offset hold records or zeros
	dirSynced     bool   // the directory entry is durable
}

func segmentName(seq uint64) string { return fmt.Sprintf("%016d%s", seq, segmentSuffix) }

// offsetBits is the number of low bits of a position that hold the file offset.
const offsetBits = 32

// position packs the sequence number and end offset into one monotonically increasing value.
func (f *segment) position() uint64 { return f.seq<<offsetBits | uint64(f.end) }

func openSegment(d *disk, name string, flag int, preallocBytes int64) (*segment, error) {
	var seq uint64
	if _, err := fmt.Sscanf(filepath.Base(name), "%d", &seq); err != nil {
		return nil, err
	}
	f, err := d.OpenFile(name, os.O_RDWR|flag, 0o600)
	if err != nil {
		return nil, err
	}
	return &segment{File: f, disk: d, name: name, seq: seq, preallocBytes: min(preallocBytes, int64(len(zeros)))}, nil
}

// append writes p at the end of the segment and makes it durable.
func (f *segment) append(p []byte) error {
	end := f.end + int64(len(p))

	// Every failure below is permanent, because the file's contents are then unknown; see disk.
	// The file latches its own errors. Those of the failpoints bypass it, and are latched here to have the same
	// effect.
	if err := f.disk.latchError(beforeLogWrite.Pass()); err != nil {
		return err
	}
	if err := f.preallocate(end); err != nil {
		return err
	}
	if _, err := f.WriteAt(p, f.end); err != nil {
		return err
	}
	if err := f.disk.latchError(beforeLogSync.Pass()); err != nil {
		return err
	}
	if err := f.Sync(); err != nil {
		return err
	}

	// Syncing a file does not make its name durable, so a power failure could take a new segment with its
	// acknowledged entries. One that was found at startup needs this too, since its creator may have died just
	// here.
	if !f.dirSynced {
		if err := f.disk.SyncDir(filepath.Dir(f.name)); err != nil {
			return err
		}
		f.dirSynced = true
	}
	f.end = end
	return f.disk.latchError(afterLogSync.Pass())
}

var zeros [1 << 20]byte

// preallocate zero-fills the file up to at least end. Syncing overwritten blocks needs no commit of
// the file system's journal, which halves the latency. ENOSPC is ignored because the records
// themselves may still fit.
func (f *segment) preallocate(end int64) error {
	if end <= f.allocated || f.disk.noSync.Load() {
		return nil
	}
	file := f.File.(diskFile).File // bypass disk, which would latch ENOSPC as a failure
	for at := max(f.end, f.allocated); at < end; at += f.preallocBytes {
		if _, err := file.WriteAt(zeros[:f.preallocBytes], at); errors.Is(err, syscall.ENOSPC) {
			return nil
		} else if err != nil {
			return f.disk.latchError(err)
		}
		f.allocated = at + f.preallocBytes
	}
	return nil
}

// rewriteTail repeats the segment's last write and syncs it. If the previous process's last fsync
// failed, that data may exist only in the page cache, and no later fsync would report it.
func (f *segment) rewriteTail(p []byte, at int64) error {
	if _, err := f.WriteAt(p, at); err != nil {
		return err
	}
	return f.Sync()
}

// zeroTail durably erases a torn write between the last record and size, so that a later recovery
// cannot mistake it for part of the log.
func (f *segment) zeroTail(size int64) error {
	if _, err := f.WriteAt(make([]byte, size-f.end), f.end); err != nil {
		return err
	}
	f.allocated = size
	return f.Sync()
}

// remove closes the segment and durably deletes its file.
func (f *segment) remove() error {
	if err := f.Close(); err != nil {
		return err
	}
	if err := f.disk.Remove(f.name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return f.disk.SyncDir(filepath.Dir(f.name))
}
