package ioprofile

import (
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
)

// op is a kind of request.
type op int

const (
	// on file data
	opRead op = iota
	opWrite
	opCopy
	opFsync
	opClose // flushes buffered writes
	opFallocate

	// on any inode
	opOpen
	opGetAttr
	opSetAttr
	opXattr
	opReadlink
	opSeek
	opLock
	opStatFS

	// on a directory
	opLookup
	opCreate
	opMkdir
	opLink
	opRename
	opUnlink
	opRmdir
	opOpenDir
	opReadDir
	opFsyncDir
	numOps
)

var opNames = [numOps]string{
	opRead: "read", opWrite: "write", opCopy: "copy_file_range", opFsync: "fsync", opClose: "close",
	opFallocate: "fallocate", opOpen: "open", opGetAttr: "getattr", opSetAttr: "setattr", opXattr: "xattr",
	opReadlink: "readlink", opSeek: "lseek", opLock: "lock", opStatFS: "statfs", opLookup: "lookup",
	opCreate: "create", opMkdir: "mkdir", opLink: "link", opRename: "rename", opUnlink: "unlink", opRmdir: "rmdir",
	opOpenDir: "opendir", opReadDir: "readdir", opFsyncDir: "fsyncdir",
}

func (o op) isData() bool { return o < opOpen }

// Wrap returns a file system that records the requests that fs serves, except for those that no
// caller waits for. It saves the final profile after a request for the root's attribute drainXattr,
// so that the file is complete when 'benchfs umount' returns.
func (r *Recorder) Wrap(fs fuse.RawFileSystem, drainXattr string) fuse.RawFileSystem {
	return &timedFS{fs, r, drainXattr}
}

type timedFS struct {
	fuse.RawFileSystem
	r          *Recorder
	drainXattr string
}

func (f *timedFS) Read(cancel <-chan struct{}, in *fuse.ReadIn, buf []byte) (fuse.ReadResult, fuse.Status) {
	q := f.r.beginTransfer(opRead, in.NodeId, in.Offset, int(in.Size))
	result, status := f.RawFileSystem.Read(cancel, in, buf)
	if result == nil {
		return nil, f.r.end(q, 0, status)
	}
	return result, f.r.end(q, result.Size(), status)
}

func (f *timedFS) Write(cancel <-chan struct{}, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	var q request
	switch {
	case in.WriteFlags&fuse.WRITE_CACHE != 0: // mmap writeback; the kernel chooses its size and handle
		q = f.r.begin(opWrite, in.NodeId)
	case in.Flags&syscall.O_DSYNC != 0:
		q = f.r.beginSync(opWrite, in.NodeId, len(data))
	default:
		q = f.r.beginTransfer(opWrite, in.NodeId, in.Offset, len(data))
	}
	n, status := f.RawFileSystem.Write(cancel, in, data)
	return n, f.r.end(q, int(n), status)
}

func (f *timedFS) CopyFileRange(cancel <-chan struct{}, in *fuse.CopyFileRangeIn) (uint32, fuse.Status) {
	q := f.r.begin(opCopy, in.NodeIdOut)
	n, status := f.RawFileSystem.CopyFileRange(cancel, in)
	return n, f.r.end(q, int(n), status)
}

func (f *timedFS) Fsync(cancel <-chan struct{}, in *fuse.FsyncIn) fuse.Status {
	q := f.r.beginSync(opFsync, in.NodeId, 0)
	return f.r.end(q, 0, f.RawFileSystem.Fsync(cancel, in))
}

func (f *timedFS) FsyncDir(cancel <-chan struct{}, in *fuse.FsyncIn) fuse.Status {
	q := f.r.beginSync(opFsyncDir, in.NodeId, 0)
	return f.r.end(q, 0, f.RawFileSystem.FsyncDir(cancel, in))
}

func (f *timedFS) Create(cancel <-chan struct{}, in *fuse.CreateIn, name string, out *fuse.CreateOut) fuse.Status {
	q := f.r.begin(opCreate, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Create(cancel, in, name, out))
}

func (f *timedFS) Tmpfile(cancel <-chan struct{}, in *fuse.CreateIn, out *fuse.CreateOut) fuse.Status {
	q := f.r.begin(opCreate, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Tmpfile(cancel, in, out))
}

func (f *timedFS) Open(cancel <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	q := f.r.begin(opOpen, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Open(cancel, in, out))
}

func (f *timedFS) Rename(cancel <-chan struct{}, in *fuse.RenameIn, oldName, newName string) fuse.Status {
	q := f.r.begin(opRename, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Rename(cancel, in, oldName, newName))
}

func (f *timedFS) SetLk(cancel <-chan struct{}, in *fuse.LkIn) fuse.Status {
	if in.Lk.Typ != syscall.F_UNLCK {
		f.r.recordAttempt(in.NodeId, in.Pid)
	}
	q := f.r.begin(opLock, in.NodeId)
	status := f.r.end(q, 0, f.RawFileSystem.SetLk(cancel, in))
	if status == fuse.EAGAIN {
		f.r.recordRefusal(in.NodeId, in.Pid)
	}
	return status
}

func (f *timedFS) GetXAttr(cancel <-chan struct{}, in *fuse.InHeader, name string, dest []byte) (uint32, fuse.Status) {
	if in.NodeId == fuse.FUSE_ROOT_ID && name == f.drainXattr {
		defer f.r.saveOrWarn(true)
		return f.RawFileSystem.GetXAttr(cancel, in, name, dest)
	}
	q := f.r.begin(opXattr, in.NodeId)
	n, status := f.RawFileSystem.GetXAttr(cancel, in, name, dest)
	return n, f.r.end(q, 0, status)
}

func (f *timedFS) ListXAttr(cancel <-chan struct{}, in *fuse.InHeader, dest []byte) (uint32, fuse.Status) {
	q := f.r.begin(opXattr, in.NodeId)
	n, status := f.RawFileSystem.ListXAttr(cancel, in, dest)
	return n, f.r.end(q, 0, status)
}

func (f *timedFS) Readlink(cancel <-chan struct{}, in *fuse.InHeader) ([]byte, fuse.Status) {
	q := f.r.begin(opReadlink, in.NodeId)
	target, status := f.RawFileSystem.Readlink(cancel, in)
	return target, f.r.end(q, 0, status)
}

func (f *timedFS) Lookup(cancel <-chan struct{}, in *fuse.InHeader, name string, out *fuse.EntryOut) fuse.Status {
	q := f.r.begin(opLookup, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Lookup(cancel, in, name, out))
}

func (f *timedFS) GetAttr(cancel <-chan struct{}, in *fuse.GetAttrIn, out *fuse.AttrOut) fuse.Status {
	q := f.r.begin(opGetAttr, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.GetAttr(cancel, in, out))
}

func (f *timedFS) Statx(cancel <-chan struct{}, in *fuse.StatxIn, out *fuse.StatxOut) fuse.Status {
	q := f.r.begin(opGetAttr, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Statx(cancel, in, out))
}

func (f *timedFS) SetAttr(cancel <-chan struct{}, in *fuse.SetAttrIn, out *fuse.AttrOut) fuse.Status {
	q := f.r.begin(opSetAttr, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.SetAttr(cancel, in, out))
}

func (f *timedFS) StatFs(cancel <-chan struct{}, in *fuse.InHeader, out *fuse.StatfsOut) fuse.Status {
	q := f.r.begin(opStatFS, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.StatFs(cancel, in, out))
}

func (f *timedFS) Mknod(cancel <-chan struct{}, in *fuse.MknodIn, name string, out *fuse.EntryOut) fuse.Status {
	q := f.r.begin(opCreate, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Mknod(cancel, in, name, out))
}

func (f *timedFS) Mkdir(cancel <-chan struct{}, in *fuse.MkdirIn, name string, out *fuse.EntryOut) fuse.Status {
	q := f.r.begin(opMkdir, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Mkdir(cancel, in, name, out))
}

func (f *timedFS) Symlink(
	cancel <-chan struct{}, in *fuse.InHeader, target, name string, out *fuse.EntryOut,
) fuse.Status {
	q := f.r.begin(opLink, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Symlink(cancel, in, target, name, out))
}

func (f *timedFS) Link(cancel <-chan struct{}, in *fuse.LinkIn, name string, out *fuse.EntryOut) fuse.Status {
	q := f.r.begin(opLink, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Link(cancel, in, name, out))
}

func (f *timedFS) Unlink(cancel <-chan struct{}, in *fuse.InHeader, name string) fuse.Status {
	q := f.r.begin(opUnlink, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Unlink(cancel, in, name))
}

func (f *timedFS) Rmdir(cancel <-chan struct{}, in *fuse.InHeader, name string) fuse.Status {
	q := f.r.begin(opRmdir, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Rmdir(cancel, in, name))
}

func (f *timedFS) OpenDir(cancel <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	q := f.r.begin(opOpenDir, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.OpenDir(cancel, in, out))
}

func (f *timedFS) ReadDir(cancel <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	q := f.r.begin(opReadDir, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.ReadDir(cancel, in, out))
}

func (f *timedFS) ReadDirPlus(cancel <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	q := f.r.begin(opReadDir, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.ReadDirPlus(cancel, in, out))
}

func (f *timedFS) SetXAttr(cancel <-chan struct{}, in *fuse.SetXAttrIn, name string, value []byte) fuse.Status {
	q := f.r.begin(opXattr, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.SetXAttr(cancel, in, name, value))
}

func (f *timedFS) RemoveXAttr(cancel <-chan struct{}, in *fuse.InHeader, name string) fuse.Status {
	q := f.r.begin(opXattr, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.RemoveXAttr(cancel, in, name))
}

func (f *timedFS) Flush(cancel <-chan struct{}, in *fuse.FlushIn) fuse.Status {
	q := f.r.begin(opClose, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Flush(cancel, in))
}

func (f *timedFS) Fallocate(cancel <-chan struct{}, in *fuse.FallocateIn) fuse.Status {
	q := f.r.begin(opFallocate, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Fallocate(cancel, in))
}

func (f *timedFS) Lseek(cancel <-chan struct{}, in *fuse.LseekIn, out *fuse.LseekOut) fuse.Status {
	q := f.r.begin(opSeek, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.Lseek(cancel, in, out))
}

func (f *timedFS) GetLk(cancel <-chan struct{}, in *fuse.LkIn, out *fuse.LkOut) fuse.Status {
	q := f.r.begin(opLock, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.GetLk(cancel, in, out))
}

func (f *timedFS) SetLkw(cancel <-chan struct{}, in *fuse.LkIn) fuse.Status {
	q := f.r.begin(opLock, in.NodeId)
	return f.r.end(q, 0, f.RawFileSystem.SetLkw(cancel, in))
}
