package volume

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// EnableStrictAtime makes every read update the access time, instead of following relatime rules.
func (v *Volume) EnableStrictAtime() { v.session.StrictAtime.Store(true) }

// TouchAtime records a read of a file, directory or symbolic link, following relatime rules. a
// holds recent attributes of the inode.
func (v *Volume) TouchAtime(a posix.Attr) {
	if s := v.session.current.Load(); s != nil && !v.cfg.NoAtime {
		s.TouchAtime(a)
	}
}

// touchAtime calls TouchAtime on the first read, and again after each local modification.
func (h *Handle) touchAtime() {
	changes := h.f.changes.Load()
	if h.flag&syscall.O_NOATIME != 0 || h.lastRead.Swap(changes+1) == changes+1 && !h.v.session.StrictAtime.Load() {
		return
	}
	a := h.attr
	if changes > 0 {
		a.Atime = a.Mtime
	}
	h.v.TouchAtime(a)
}
