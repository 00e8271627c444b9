package metadata

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/vfs"
)

var (
	beforeLogWrite = failpoint.New("metadata.log.before-write")
	beforeLogSync  = failpoint.New("metadata.log.before-sync")
	afterLogSync   = failpoint.New("metadata.log.after-sync")
)

// logFile is one file of the log. It is written at its end only.
type logFile struct {
	vfs.File
	disk   *disk
	name   string
	seq    uint64 // in its name
	end    int64  // of what was written
	ahead  int64  // how far it is filled with zeros beyond the end
	filled int64  // blocks are written, if only with zeros, up to here
	named  bool   // its name is durable
}

func logName(seq uint64) string { return fmt.Sprintf("%016d%s", seq, logSuffix) }

// offsetBits is how much of a position is the offset in its file.
const offsetBits = 32

// position returns the file and its end as one number that only grows.
func (f *logFile) position() uint64 { return f.seq<<offsetBits | uint64(f.end) }

func openLogFile(d *disk, name string, flag int, ahead int64) (*logFile, error) {
	var seq uint64
	if _, err := fmt.Sscanf(filepath.Base(name), "%d", &seq); err != nil {
		return nil, err
	}
	f, err := d.OpenFile(name, os.O_RDWR|flag, 0o600)
	if err != nil {
		return nil, err
	}
	return &logFile{File: f, disk: d, name: name, seq: seq, ahead: min(ahead, int64(len(zeros)))}, nil
}

// append writes p to the end and makes it durable.
func (f *logFile) append(p []byte) error {
	end := f.end + int64(len(p))
	if err := f.disk.check(beforeLogWrite.Pass()); err != nil {
		return err
	}
	if err := f.fill(end); err != nil {
		return err
	}
	if _, err := f.WriteAt(p, f.end); err != nil {
		return err
	}
	if err := f.disk.check(beforeLogSync.Pass()); err != nil {
		return err
	}
	if err := f.Sync(); err != nil {
		return err
	}
	if !f.named {
		if err := f.disk.SyncDir(filepath.Dir(f.name)); err != nil {
			return err
		}
		f.named = true
	}
	f.end = end
	return f.disk.check(afterLogSync.Pass())
}

var zeros [1 << 20]byte

// fill sees to it that the blocks up to end are written, and some more: to sync blocks that were written before, the file
// system need not commit its journal, which halves the time. That a full disk has no room for zeros is no failure: the log
// itself may still fit.
func (f *logFile) fill(end int64) error {
	if end <= f.filled || f.disk.volatile.Load() {
		return nil
	}
	file := f.File.(diskFile).File // past the guard, for which a full disk is a failure
	for at := max(f.end, f.filled); at < end; at += f.ahead {
		if _, err := file.WriteAt(zeros[:f.ahead], at); errors.Is(err, syscall.ENOSPC) {
			return nil
		} else if err != nil {
			return f.disk.check(err)
		}
		f.filled = at + f.ahead
	}
	return nil
}

// again writes the end of the file once more and syncs it. If the last sync had failed, only the page cache would have it, and no later
// sync would say so.
func (f *logFile) again(p []byte, at int64) error {
	if _, err := f.WriteAt(p, at); err != nil {
		return err
	}
	return f.Sync()
}

// clean removes for good what a crash left behind the end of a file of the given size, so that no later start takes it for a
// part of the log.
func (f *logFile) clean(size int64) error {
	if _, err := f.WriteAt(make([]byte, size-f.end), f.end); err != nil {
		return err
	}
	f.filled = size
	return f.Sync()
}

// remove closes the file and removes it for good.
func (f *logFile) remove() error {
	if err := f.Close(); err != nil {
		return err
	}
	if err := f.disk.Remove(f.name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return f.disk.SyncDir(filepath.Dir(f.name))
}
