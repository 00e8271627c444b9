package extent

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

// The store's sectors are divided into segments, which are striped round-robin over a fixed number of
// data files. That bounds the descriptors, while I/O is still spread over several inodes and their locks.
const (
	segmentSectors = 1 << 18 // 1 GiB
	maxDataFiles   = 16
)

// dataFile is an open data-* file.
type dataFile struct {
	vfs.File
	name     string
	buffered vfs.File    // second handle without O_DIRECT, or nil
	fd       int         // -1 if not backed by an OS file
	dirty    atomic.Bool // written to since its last flush
}

func dataName(i int) string { return fmt.Sprintf("data-%05d", i) }

// locateSector converts a sector address to the number of a data file and a sector within that file.
func locateSector(disk uint64) (file int, sector int64) {
	segment := disk / segmentSectors
	return int(segment % maxDataFiles), int64(segment/maxDataFiles*segmentSectors + disk%segmentSectors)
}

// locate returns the data file that holds a sector, and the sector's byte offset in it.
func (a *allocator) locate(disk uint64) (*dataFile, int64) {
	file, sector := locateSector(disk)
	return (*a.files.Load())[file], sector * sectorBytes
}

// openFiles opens the n existing data files and marks all their sectors free.
func (a *allocator) openFiles(n int) error {
	if n > maxDataFiles {
		return fmt.Errorf("found %s, but this version reads only stores of at most %d data files",
			dataName(n-1), maxDataFiles)
	}
	for i := range n {
		d, err := a.openNextFile(0)
		if err != nil {
			return err
		}
		size, err := d.Size()
		if err != nil {
			return err
		}
		for left := size / sectorBytes; left > 0; left -= segmentSectors {
			a.extend(i, int(min(left, segmentSectors)))
			i += maxDataFiles
		}
	}
	return nil
}

// openNextFile opens the first data file that is not open yet.
func (a *allocator) openNextFile(flag int) (*dataFile, error) {
	files := *a.files.Load()
	name := filepath.Join(a.dir, dataName(len(files)))
	f, err := openDirect(a.fsys, name, flag)
	if err != nil {
		return nil, err
	}
	d := &dataFile{File: f, name: name, fd: -1}
	if k, ok := f.(vfs.Descriptor); ok {
		d.fd = int(k.Fd())
	}
	d.buffered, err = openBuffered(a.fsys, name)
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	d.dirty.Store(true) // a previous process may have left unflushed writes
	files = append(files[:len(files):len(files)], d)
	a.files.Store(&files)
	return d, nil
}

// openDirect opens a file for reading and writing, with direct I/O if its file system has that.
func openDirect(fsys vfs.FS, name string, flag int) (vfs.File, error) {
	f, err := fsys.OpenFile(name, os.O_RDWR|flag|unix.O_DIRECT, 0o600)
	if errors.Is(err, syscall.EINVAL) {
		return fsys.OpenFile(name, os.O_RDWR|flag, 0o600)
	}
	return f, err
}

func (a *allocator) close() (err error) {
	for _, d := range *a.files.Load() {
		err = errors.Join(err, d.Close())
		if d.buffered != nil {
			err = errors.Join(err, d.buffered.Close())
		}
	}
	return err
}
