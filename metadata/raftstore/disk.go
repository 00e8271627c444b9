package raftstore

import (
	"io/fs"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

// disk wraps the file system used by the log and the stable store, and rejects all writes after the
// first failed write or sync. At that point the device's contents are unknown, and a retried fsync
// could report success for pages that the kernel has dropped.
type disk struct {
	vfs.FS
	reserve  reserve
	firstErr atomic.Pointer[error]
	onFail   func(error) // called once, with the first error
	noSync   atomic.Bool // skip syncs; see Store.DisableSync
}

// latchError records err if it is the first failure. It returns the first failure, or nil if the
// disk is healthy.
func (d *disk) latchError(err error) error {
	if err != nil && d.firstErr.CompareAndSwap(nil, &err) {
		d.onFail(err)
	}
	if first := d.firstErr.Load(); first != nil {
		return *first
	}
	return nil
}

// mutate runs a call that modifies the disk. On ENOSPC it releases the reserve and retries once.
func (d *disk) mutate(call func() error) error {
	if err := d.latchError(nil); err != nil {
		return err
	}
	err := call()
	if d.reserve.releaseIfFull(err) {
		err = call()
	}
	return d.latchError(err)
}

// sync runs a call that syncs, unless syncs are disabled. Unlike a write, it is not retried on a full disk: the kernel
// may have dropped the pages that it could not write, and a second call would report success without them.
func (d *disk) sync(call func() error) error {
	if err := d.latchError(nil); err != nil || d.noSync.Load() {
		return err
	}
	err := call()
	d.reserve.releaseIfFull(err) // so that the next start has space
	return d.latchError(err)
}

// OpenFile implements [vfs.FS].
func (d *disk) OpenFile(name string, flag int, perm fs.FileMode) (vfs.File, error) {
	f, err := d.FS.OpenFile(name, flag, perm)
	if d.reserve.releaseIfFull(err) {
		f, err = d.FS.OpenFile(name, flag, perm)
	}
	if err != nil {
		return nil, err
	}
	return diskFile{f, d}, nil
}

// Rename implements [vfs.FS].
func (d *disk) Rename(oldname, newname string) error {
	return d.mutate(func() error { return d.FS.Rename(oldname, newname) })
}

// SyncDir implements [vfs.FS].
func (d *disk) SyncDir(name string) error {
	return d.sync(func() error { return d.FS.SyncDir(name) })
}

type diskFile struct {
	vfs.File
	disk *disk
}

func (f diskFile) WriteAt(p []byte, off int64) (n int, err error) {
	err = f.disk.mutate(func() (err error) {
		n, err = f.File.WriteAt(p, off)
		return err
	})
	return n, err
}

func (f diskFile) Sync() error {
	return f.disk.sync(f.File.Sync)
}
