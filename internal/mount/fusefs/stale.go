package fusefs

import (
	"context"
	"sync"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
)

// lookupHandle resolves "." or "..". The kernel asks for them only to decode a file handle whose
// inode it has evicted. Inode numbers are never reused, so handles need no generation.
func (f *FS) lookupHandle(ctx context.Context, h *fuse.InHeader, name string, out *fuse.EntryOut) fuse.Status {
	node := h.NodeId
	request := f.conn.Begin(h.Pid)

	// An empty name selects the inode itself, whereas "." would require a directory. The root is its own parent, so
	// that ".." does not lead out of a subdirectory mount.
	if name == "." || f.isRoot(node) {
		name = ""
	}
	r, err := f.cfg.Volume.Lookup(ctx, &wire.LookupRequest{At: f.at(node, name), NoFollow: true})

	// A handle of a deleted file is stale, even if some client still has the file open. That is an ordinary result,
	// and bypasses toStatus, which would log it.
	if volume.IsErrno(err, syscall.ESTALE) || err == nil && r.Attr.Nlink == 0 {
		return fuse.Status(syscall.ESTALE)
	}
	if err != nil {
		return f.toStatus("lookup", node, err)
	}
	out.NodeId = f.nodeID(r.Attr.Ino)
	f.inodes.reference(r.Attr.Ino).fillEntryAttr(out, request, &volume.Entry{Attr: r.Attr}, 0)
	return fuse.OK
}

// deletedAttr returns the last attributes of a deleted inode that the kernel references without
// having opened it, such as a FIFO or a working directory. It excludes regular files, whose size
// may have changed since, and mounts that rely on ESTALE to drop dentries cached without a lease.
func (c *Config) deletedAttr(n *inode) (_ posix.Attr, ok bool) {
	a, _ := n.LastAttr()
	a.Nlink = 0
	return a, a.Ino != 0 && !a.Mode.IsRegular() && c.EntryTimeout == 0
}

// retryWindow is the time allowed for the kernel to repeat a system call after ESTALE. It is a judgment: the retry
// follows at once but needs several RPCs, and a longer time only delays the deletion of a replaced file.
const retryWindow = 5 * time.Second

// staleRetries tracks the threads that have just received ESTALE, because another client replaced a
// file between its lookup and its use. The kernel repeats the path walk only once, so the second
// lookup must keep the file alive.
type staleRetries struct{ threads sync.Map }

// record starts a thread's retry if err is ESTALE. The timer compares the request's ID, so that it does not end a
// later retry of the same thread.
func (s *staleRetries) record(h *fuse.InHeader, err error) {
	if volume.IsErrno(err, syscall.ESTALE) {
		pid := h.Pid
		request := h.Unique
		s.threads.Store(pid, request)
		time.AfterFunc(retryWindow, func() { s.threads.CompareAndDelete(pid, request) })
	}
}

// finish ends a thread's retry. All threads in other PID namespaces appear as PID 0, so that entry is left to
// expire: another of them may still be retrying.
func (s *staleRetries) finish(h *fuse.InHeader) {
	if h.Pid != 0 && s.isRetrying(h) {
		s.threads.Delete(h.Pid)
	}
}

func (s *staleRetries) isRetrying(h *fuse.InHeader) bool {
	_, ok := s.threads.Load(h.Pid)
	return ok
}

// lookupAndPin looks up a name and holds its file open for retryWindow. It reports success.
func (f *FS) lookupAndPin(ctx context.Context, h *fuse.InHeader, name string, out *fuse.EntryOut) bool {
	v := f.cfg.Volume
	r := f.conn.Begin(h.Pid)
	cred := v.OnBehalfOf(f.callers.cred(h))
	file, err := v.Open(ctx, cred, f.at(h.NodeId, name), syscall.O_RDONLY|syscall.O_NOFOLLOW, 0, 0)
	if err != nil {
		return false
	}
	time.AfterFunc(retryWindow, func() { _ = file.Close() })
	f.fillEntry(out, r, h.NodeId, name, &volume.Entry{Attr: file.OpenAttr()})
	return true
}
