package attachfs

import (
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// These requests have fixed responses in an attached tree. None may be ENOSYS, which applies to the whole mount.

// Create implements fuse.RawFileSystem.
func (f *FS) Create(cancel <-chan struct{}, in *fuse.CreateIn, name string, out *fuse.CreateOut) fuse.Status {
	if !f.Covers(in.NodeId) {
		return f.RawFileSystem.Create(cancel, in, name, out)
	}
	return f.RefuseChange()
}

// Tmpfile implements fuse.RawFileSystem.
func (f *FS) Tmpfile(cancel <-chan struct{}, in *fuse.CreateIn, out *fuse.CreateOut) fuse.Status {
	if !f.Covers(in.NodeId) {
		return f.RawFileSystem.Tmpfile(cancel, in, out)
	}
	return f.RefuseChange()
}

// SetAttr implements fuse.RawFileSystem.
func (f *FS) SetAttr(cancel <-chan struct{}, in *fuse.SetAttrIn, out *fuse.AttrOut) fuse.Status {
	if !isNode(in.NodeId) {
		return f.RawFileSystem.SetAttr(cancel, in, out)
	}
	return f.RefuseChange()
}

// GetXAttr implements fuse.RawFileSystem.
func (f *FS) GetXAttr(cancel <-chan struct{}, in *fuse.InHeader, name string, dest []byte) (uint32, fuse.Status) {
	if !isNode(in.NodeId) {
		return f.RawFileSystem.GetXAttr(cancel, in, name, dest)
	}
	return 0, fuse.ENODATA
}

// ListXAttr implements fuse.RawFileSystem.
func (f *FS) ListXAttr(cancel <-chan struct{}, in *fuse.InHeader, dest []byte) (uint32, fuse.Status) {
	if !isNode(in.NodeId) {
		return f.RawFileSystem.ListXAttr(cancel, in, dest)
	}
	return 0, fuse.OK
}

// Flush implements fuse.RawFileSystem.
func (f *FS) Flush(cancel <-chan struct{}, in *fuse.FlushIn) fuse.Status {
	if !isNode(in.NodeId) {
		return f.RawFileSystem.Flush(cancel, in)
	}
	return fuse.OK
}

// Fsync implements fuse.RawFileSystem.
func (f *FS) Fsync(cancel <-chan struct{}, in *fuse.FsyncIn) fuse.Status {
	if !isNode(in.NodeId) {
		return f.RawFileSystem.Fsync(cancel, in)
	}
	return fuse.OK
}

// CopyFileRange implements fuse.RawFileSystem. The kernel falls back to reads and writes.
func (f *FS) CopyFileRange(cancel <-chan struct{}, in *fuse.CopyFileRangeIn) (uint32, fuse.Status) {
	if !isNode(in.NodeId) {
		return f.RawFileSystem.CopyFileRange(cancel, in)
	}
	return 0, fuse.EXDEV
}

// Lseek implements fuse.RawFileSystem. There are no holes.
func (f *FS) Lseek(cancel <-chan struct{}, in *fuse.LseekIn, out *fuse.LseekOut) fuse.Status {
	if !isNode(in.NodeId) {
		return f.RawFileSystem.Lseek(cancel, in, out)
	}
	out.Offset = uint64(f.nodes.find(in.NodeId).Size)
	if in.Offset >= out.Offset {
		return fuse.Status(syscall.ENXIO)
	} else if in.Whence == unix.SEEK_DATA {
		out.Offset = in.Offset
	}
	return fuse.OK
}

// GetLk implements fuse.RawFileSystem.
func (f *FS) GetLk(cancel <-chan struct{}, in *fuse.LkIn, out *fuse.LkOut) fuse.Status {
	if !isNode(in.NodeId) {
		return f.RawFileSystem.GetLk(cancel, in, out)
	}
	out.Lk.Typ = syscall.F_UNLCK
	return fuse.OK
}

// SetLk implements fuse.RawFileSystem. As on NFS, an exclusive lock needs write access, so locks never conflict.
func (f *FS) SetLk(cancel <-chan struct{}, in *fuse.LkIn) fuse.Status {
	if !isNode(in.NodeId) {
		return f.RawFileSystem.SetLk(cancel, in)
	}
	if in.Lk.Typ == syscall.F_WRLCK {
		return fuse.EBADF
	}
	return fuse.OK
}

// SetLkw implements fuse.RawFileSystem.
func (f *FS) SetLkw(cancel <-chan struct{}, in *fuse.LkIn) fuse.Status {
	if !isNode(in.NodeId) {
		return f.RawFileSystem.SetLkw(cancel, in)
	}
	return f.SetLk(cancel, in)
}

// StatFs implements fuse.RawFileSystem.
func (f *FS) StatFs(cancel <-chan struct{}, in *fuse.InHeader, out *fuse.StatfsOut) fuse.Status {
	if isNode(in.NodeId) {
		in.NodeId = fuse.FUSE_ROOT_ID
	}
	return f.RawFileSystem.StatFs(cancel, in, out)
}
