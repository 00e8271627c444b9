package memfs

import (
	"errors"
	"io/fs"
	"math"
	"os"
	"sync/atomic"
	"syscall"
)

const directAlign = 512 // what O_DIRECT demands of offsets and lengths

// file is an open file.
type file struct {
	fs     *FS
	inode  *inode
	name   string
	flag   int
	closed atomic.Bool
}

// do runs a call on the file while no crash image is taken.
func (h *file) do(op string, writes bool, call func(c *content) error) error {
	h.fs.still.RLock()
	defer h.fs.still.RUnlock()
	err := h.allows(writes)
	if err == nil {
		err = call(&h.inode.content)
	}
	if errno := syscall.Errno(0); errors.As(err, &errno) || errors.Is(err, fs.ErrClosed) {
		return &fs.PathError{Op: op, Path: h.name, Err: err}
	}
	return err
}

func (h *file) allows(writes bool) error {
	mode := h.flag & (os.O_WRONLY | os.O_RDWR)
	switch {
	case h.closed.Load():
		return fs.ErrClosed
	case writes && mode == os.O_RDONLY:
		return syscall.EBADF
	}
	return nil
}

func (h *file) aligned(p []byte, off int64) bool {
	return h.flag&syscall.O_DIRECT == 0 || (off|int64(len(p)))%directAlign == 0
}

func (h *file) ReadAt(p []byte, off int64) (n int, err error) {
	err = h.do("read", false, func(c *content) error {
		switch {
		case h.flag&os.O_WRONLY != 0:
			return syscall.EBADF
		case off < 0 || !h.aligned(p, off):
			return syscall.EINVAL
		}
		n, err = c.readAt(p, off)
		return err
	})
	return n, err
}

func (h *file) WriteAt(p []byte, off int64) (n int, err error) {
	err = h.do("write", true, func(c *content) error {
		if off < 0 || h.flag&os.O_APPEND != 0 || !h.aligned(p, off) {
			return syscall.EINVAL
		}
		n, err = c.writeAt(h.fs, p, off)
		if h.flag&(os.O_SYNC|syscall.O_DSYNC) != 0 {
			c.sync(int(off/sectorBytes), sectorsOf(off+int64(n)))
		}
		return err
	})
	return n, err
}

func (h *file) Truncate(size int64) error {
	return h.do("truncate", false, func(c *content) error {
		if size < 0 || h.allows(true) != nil {
			return syscall.EINVAL
		}
		c.truncate(h.fs, size)
		return nil
	})
}

func (h *file) Allocate(off, n int64) error {
	return h.do("fallocate", true, func(c *content) error {
		if off < 0 || n <= 0 {
			return syscall.EINVAL
		}
		return c.preallocate(h.fs, off, n)
	})
}

func (h *file) Sync() error {
	return h.do("fdatasync", false, func(c *content) error { c.sync(0, math.MaxInt); return nil })
}

// Forget makes what was written since the last sync pass for synced though it is not, as Linux does after a failed sync:
// the next Sync says nothing, and a crash loses it.
func (h *file) Forget() { h.inode.content.forget() }

func (h *file) Size() (n int64, err error) {
	err = h.do("stat", false, func(c *content) error { n = c.size(); return nil })
	return n, err
}

func (h *file) Close() error {
	if h.closed.Swap(true) {
		return &fs.PathError{Op: "close", Path: h.name, Err: fs.ErrClosed}
	}
	h.inode.content.link(h.fs, 0, -1)
	return nil
}
