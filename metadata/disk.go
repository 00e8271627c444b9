package metadata

import (
	"io/fs"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/vfs"
)

// disk is the file system under the log and the register. After the first write or sync that failed nobody knows what the
// device holds, and a second sync would report success for data that is gone. So it is never written again.
type disk struct {
	vfs.FS
	reserve  reserve
	broken   atomic.Pointer[error]
	onFail   func(error) // called once
	volatile atomic.Bool // nothing waits for the device
}

// check latches err, if it is one, and returns what made the disk unusable.
func (d *disk) check(err error) error {
	if err != nil && d.broken.CompareAndSwap(nil, &err) {
		d.onFail(err)
	}
	if first := d.broken.Load(); first != nil {
		return *first
	}
	return nil
}

// change runs a call that changes the disk. When there is no space for it, the reserve is given up and the call repeated.
func (d *disk) change(call func() error) error {
	if err := d.check(nil); err != nil {
		return err
	}
	err := call()
	if d.reserve.spend(err) {
		err = call()
	}
	return d.check(err)
}

// OpenFile implements [vfs.FS].
func (d *disk) OpenFile(name string, flag int, perm fs.FileMode) (vfs.File, error) {
	f, err := d.FS.OpenFile(name, flag, perm)
	if d.reserve.spend(err) {
		f, err = d.FS.OpenFile(name, flag, perm)
	}
	if err != nil {
		return nil, err
	}
	return diskFile{f, d}, nil
}

// Rename implements [vfs.FS].
func (d *disk) Rename(oldname, newname string) error {
	return d.change(func() error { return d.FS.Rename(oldname, newname) })
}

// SyncDir implements [vfs.FS].
func (d *disk) SyncDir(name string) error {
	if d.volatile.Load() {
		return d.check(nil)
	}
	return d.change(func() error { return d.FS.SyncDir(name) })
}

type diskFile struct {
	vfs.File
	disk *disk
}

func (f diskFile) WriteAt(p []byte, off int64) (n int, err error) {
	err = f.disk.change(func() (err error) { n, err = f.File.WriteAt(p, off); return err })
	return n, err
}

func (f diskFile) Sync() error {
	if f.disk.volatile.Load() {
		return f.disk.check(nil)
	}
	return f.disk.change(f.File.Sync)
}
