package memfs

import (
	"errors"
	"io/fs"
	"math"
	"os"
	"sync/atomic"
	"syscall"
)

const directAlign = 512 // required alignment of O_DIRECT offsets and lengths

// file is an open file.
type file struct {
	fs     *FS
	inode  *inode
	name   string
	flag   int
	closed atomic.Bool
}

// do runs a file operation, excluding a concurrent Crash.
func (h *file) do(op string, writes bool, call func(c *content) error) error {
	h.fs.crashMu.RLock()
	defer h.fs.crashMu.RUnlock()
	err := h.checkAccess(writes)
	if err == nil {
		err = call(&h.inode.content)
	}
	if errno := syscall.Errno(0); errors.As(err, &errno) || errors.Is(err, fs.ErrClosed) {
		return &fs.PathError{Op: op, Path: h.name, Err: err}
	}
	return err
}

func (h *file) checkAccess(writes bool) error {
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
		if size < 0 || h.checkAccess(true) != nil {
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

func (h *file) Punch(off, n int64) error {
	return h.do("fallocate", true, func(c *content) error {
		if off < 0 || n <= 0 || (off|n)%sectorBytes != 0 {
			return syscall.EINVAL
		}
		c.punch(h.fs, sectorsOf(off), sectorsOf(off+n))
		return nil
	})
}

func (h *file) Sync() error {
	return h.do("fdatasync", false, func(c *content) error {
		c.sync(0, math.MaxInt)
		return nil
	})
}

// MarkClean marks unsynced data as clean without persisting it, as Linux does after a failed fsync.
// The next Sync succeeds, but a crash loses the data.
func (h *file) MarkClean() { h.inode.content.markClean() }

func (h *file) Size() (n int64, err error) {
	err = h.do("stat", false, func(c *content) error {
		n = c.size()
		return nil
	})
	return n, err
}

func (h *file) Close() error {
	if h.closed.Swap(true) {
		return &fs.PathError{Op: "close", Path: h.name, Err: fs.ErrClosed}
	}
	h.inode.content.addRefs(h.fs, 0, -1)
	return nil
}
