package faultfs

import "github.com/benchfs/benchfs/internal/vfs"

const directAlign = 512 // so that half of an O_DIRECT write is one too

// file hides the descriptor of the one below, so that no kernel interface goes past the faults.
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
		if f, ok := h.File.(interface{ Forget() }); ok {
			f.Forget()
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
