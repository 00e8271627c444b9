package faultfs

import "github.com/benchfs/benchfs/internal/base/vfs"

const directAlign = 512 // keeps a partial O_DIRECT write aligned

// file does not implement [vfs.Descriptor], so that io_uring cannot bypass fault injection.
type file struct {
	vfs.File
	fs   *FS
	name string
}

func (h *file) ReadAt(p []byte, off int64) (int, error) {
	if err := h.fs.check(Read, h.name); err != nil {
		return 0, err
	}
	return h.File.ReadAt(p, off)
}

func (h *file) WriteAt(p []byte, off int64) (int, error) {
	if err := h.fs.check(Write, h.name); err != nil {
		n, _ := h.File.WriteAt(p[:len(p)/2/directAlign*directAlign], off)
		return n, err
	}
	return h.File.WriteAt(p, off)
}

func (h *file) Sync() error {
	if err := h.fs.check(Sync, h.name); err != nil {
		if f, ok := h.File.(interface{ MarkClean() }); ok {
			f.MarkClean()
		}
		return err
	}
	return h.File.Sync()
}

func (h *file) Truncate(size int64) error {
	if err := h.fs.check(Truncate, h.name); err != nil {
		return err
	}
	return h.File.Truncate(size)
}

func (h *file) Allocate(off, n int64) error {
	if err := h.fs.check(Allocate, h.name); err != nil {
		return err
	}
	return h.File.Allocate(off, n)
}

func (h *file) Punch(off, n int64) error {
	if err := h.fs.check(Punch, h.name); err != nil {
		return err
	}
	return h.File.Punch(off, n)
}
