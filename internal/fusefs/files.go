package fusefs

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/metadata/command"
)

// Create implements fuse.RawFileSystem.
func (f *FS) Create(cancel <-chan struct{}, in *fuse.CreateIn, name string, out *fuse.CreateOut) fuse.Status {
	if f.promise(in, name, out) {
		return fuse.OK
	}
	ctx, done := f.about(cancel, &in.InHeader, changePatience)
	defer done()
	over := f.familiar.making(posix.Ino(in.NodeId), name)
	h, err := f.cfg.Volume.Open(ctx, f.cred(&in.InHeader), at(in.NodeId, name), int(in.Flags)|os.O_CREATE|syscall.O_NOFOLLOW,
		posix.Mode(in.Mode), posix.Mode(in.Umask))
	if err != nil {
		over(nil)
		return f.status("create", in.NodeId, err)
	}
	a := h.Opened()
	f.setEntry(&out.EntryOut, in.NodeId, name, &a, volume.Lease{})
	if made := h.Made(); made.Ino != 0 {
		over(&made)
		out.SetAttrTimeout(walkTime) // the kernel looks at the mode before it returns the file
		f.claim(posix.Ino(in.NodeId))
	} else {
		over(nil)
	}
	f.keep(h, int(in.Flags), &out.OpenOut)
	return fuse.OK
}

// Tmpfile implements fuse.RawFileSystem.
func (f *FS) Tmpfile(cancel <-chan struct{}, in *fuse.CreateIn, out *fuse.CreateOut) fuse.Status {
	ctx, done := f.about(cancel, &in.InHeader, changePatience)
	defer done()
	h, err := f.cfg.Volume.Open(ctx, f.cred(&in.InHeader), at(in.NodeId, ""), int(in.Flags)|unix.O_TMPFILE, posix.Mode(in.Mode), posix.Mode(in.Umask))
	if err != nil {
		return f.status("tmpfile", in.NodeId, err)
	}
	a := h.Opened()
	f.setEntry(&out.EntryOut, in.NodeId, "", &a, volume.Lease{})
	f.keep(h, int(in.Flags), &out.OpenOut)
	return fuse.OK
}

// promise makes a file without waiting for the cluster, in a directory that this mount has for itself and whose names it knows.
func (f *FS) promise(in *fuse.CreateIn, name string, out *fuse.CreateOut) bool {
	dir := posix.Ino(in.NodeId)
	claim := f.cfg.Volume.Claimed(dir)
	if claim == 0 || !f.familiar.lacks(dir, name, claim) {
		return false
	}
	h := f.cfg.Volume.Promise(f.charge(context.Background(), &in.InHeader), f.cred(&in.InHeader), claim, dir, name, int(in.Flags), posix.Mode(in.Mode), posix.Mode(in.Umask))
	if h == nil {
		return false
	}
	f.familiar.recalled(dir, name)
	a := h.Opened()
	f.setEntry(&out.EntryOut, in.NodeId, name, &a, volume.Lease{})
	out.SetAttrTimeout(walkTime)
	f.keep(h, int(in.Flags), &out.OpenOut)
	return true
}

// claim asks for a directory in which many files are being made.
func (f *FS) claim(dir posix.Ino) {
	if f.synced || f.cfg.Squash != SquashNone || !f.familiar.claims(dir) {
		return
	}
	go func() { // it ends when the cluster has answered, or the volume is closed
		defer f.familiar.claimed(dir)
		if err := f.cfg.Volume.Claim(context.Background(), dir); err != nil {
			f.cfg.Log.Debug("directory not claimed", zap.Uint64("ino", uint64(dir)), zap.Error(err))
			return
		}
		f.learn(context.Background(), dir)
	}()
}

// Open implements fuse.RawFileSystem.
func (f *FS) Open(cancel <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	ctx, done := f.about(cancel, &in.InHeader, patience)
	defer done()
	h, err := f.cfg.Volume.Open(ctx, f.cred(&in.InHeader), at(in.NodeId, ""), int(in.Flags)&^os.O_CREATE, 0, 0)
	if err != nil {
		return f.status("open", in.NodeId, err)
	}
	f.keep(h, int(in.Flags), out)
	return fuse.OK
}

// keep gives an open file a number, and says how the kernel is to cache it.
func (f *FS) keep(h *volume.Handle, flags int, out *fuse.OpenOut) {
	a := h.Opened()
	f.mu.Lock()
	defer f.mu.Unlock()
	f.next++
	f.files[f.next] = h
	out.Fh = f.next
	n := f.nodes[a.Ino]
	writes := flags&syscall.O_ACCMODE != os.O_RDONLY
	past := syscall.O_DIRECT | os.O_APPEND // the cache cuts writes at its pages, and others would append between the parts
	if f.cfg.Cache == Direct || f.cfg.Cache == Auto && (writes || a.Writing) || flags&past != 0 {
		out.OpenFlags = fuse.FOPEN_DIRECT_IO | fuse.FOPEN_PARALLEL_DIRECT_WRITES
		f.data.Done(zones.Bypass, 0)
		return
	}
	status := zones.Expired
	switch n.version {
	case a.Version:
		out.OpenFlags = fuse.FOPEN_KEEP_CACHE
		status = zones.Revalidated
	case 0:
		status = zones.Miss
	}
	f.data.Done(status, a.Size)
	n.version = a.Version
	f.nodes[a.Ino] = n
}

func (f *FS) file(fh uint64) *volume.Handle {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.files[fh]
}

// Read implements fuse.RawFileSystem.
func (f *FS) Read(cancel <-chan struct{}, in *fuse.ReadIn, buf []byte) (fuse.ReadResult, fuse.Status) {
	ctx, done := f.during(cancel)
	defer done()
	data := bufpool.Get(min(int(in.Size), len(buf))) // into huge pages a disk reads faster than into buf
	n, err := f.file(in.Fh).ReadAt(ctx, data.B, int64(in.Offset))
	// To the page cache, whose reads have no owner, a short answer is the file's end. After an error it asks for each page by itself.
	if err = clean(err); n == 0 || err != nil && in.ReadFlags&fuse.READ_LOCKOWNER == 0 {
		data.Release()
		if err != nil {
			return nil, f.status("read", in.NodeId, err) // with a result, the library would drop the error
		}
		return fuse.ReadResultData(nil), fuse.OK
	}
	data.B = data.B[:n]
	return lent{data}, fuse.OK
}

// lent is a fuse.ReadResult that the kernel takes straight from the arena.
type lent struct{ *bufpool.Buffer }

func (l lent) Slices() ([][]byte, fuse.Status)        { return [][]byte{l.B}, fuse.OK }
func (l lent) Bytes(buf []byte) ([]byte, fuse.Status) { return buf[:copy(buf, l.B)], fuse.OK }
func (l lent) Size() int                              { return len(l.B) }
func (l lent) Done()                                  { l.Release() }

// errAppend is not EINTR, which programs repeat without a word.
var errAppend = fmt.Errorf("%w: an append was interrupted, and its place may stay behind as zeros", syscall.EIO)

// Write implements fuse.RawFileSystem.
func (f *FS) Write(cancel <-chan struct{}, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	flag := int(in.Flags) // the open file's now, and those of this call
	cached, wait := in.WriteFlags&fuse.WRITE_CACHE != 0, patience
	if cached {
		flag = 0 // a page of mmap(2)'s, through whatever file is open
	}
	appends := flag&os.O_APPEND != 0
	if appends {
		wait = changePatience
	}
	ctx, done := f.signals.watch(context.Background(), cancel, wait)
	defer done()
	if err := f.disarm(ctx, &in.InHeader, in.Fh, in.WriteFlags&fuse.WRITE_KILL_SUIDGID != 0); err != nil {
		return 0, f.status("write", in.NodeId, err)
	}
	n, err := f.file(in.Fh).WriteAs(ctx, flag, data, int64(in.Offset))
	if appends && errors.Is(err, context.Canceled) {
		err = errAppend
	}
	// A program writes the rest of a short write and is told then. The page cache does not, an appender would write it behind a hole, and
	// who has asked for a flush has not got it.
	if err != nil && (n == 0 || n == len(data) || cached || appends || flag&syscall.O_DSYNC != 0) {
		return 0, f.status("write", in.NodeId, err)
	}
	return uint32(n), fuse.OK
}

// disarm takes a file's privileges when the kernel asks for that. Who writes need not be who has opened it.
func (f *FS) disarm(ctx context.Context, h *fuse.InHeader, fh uint64, asked bool) error {
	if !asked || !f.cfg.Volume.Privileged(posix.Ino(h.NodeId)) {
		return nil
	}
	return f.file(fh).Disarm(ctx, f.cred(h))
}

// Flush implements fuse.RawFileSystem. No data is held back that close(2) would have to wait for; it releases fcntl(2)'s locks.
func (f *FS) Flush(_ <-chan struct{}, in *fuse.FlushIn) fuse.Status {
	return f.status("unlock", in.NodeId, f.unlock(f.file(in.Fh), locker{in.NodeId, in.LockOwner, false}))
}

// Fsync implements fuse.RawFileSystem.
func (f *FS) Fsync(cancel <-chan struct{}, in *fuse.FsyncIn) fuse.Status {
	ctx, done := f.during(cancel)
	defer done()
	return f.status("fsync", in.NodeId, f.file(in.Fh).Sync(ctx))
}

// Release implements fuse.RawFileSystem.
func (f *FS) Release(_ <-chan struct{}, in *fuse.ReleaseIn) {
	f.mu.Lock()
	h := f.files[in.Fh]
	delete(f.files, in.Fh)
	f.mu.Unlock()
	for _, who := range f.lockers.by(in.Fh) { // by flock(2), or open file description locks: the kernel does not release them
		_ = f.status("unlock", in.NodeId, f.unlock(h, who))
	}
	_ = f.status("close", in.NodeId, h.Close()) // nobody waits for the answer
}

// truncate sets a file's size, through the handle when the kernel names one.
func (f *FS) truncate(ctx context.Context, in *fuse.SetAttrIn, cred *posix.Cred) error {
	if in.Valid&fuse.FATTR_FH != 0 {
		if h := f.file(in.Fh); h != nil {
			if err := f.disarm(ctx, &in.InHeader, in.Fh, in.Valid&fuse.FATTR_KILL_SUIDGID != 0); err != nil {
				return err
			}
			return h.Truncate(ctx, int64(in.Size))
		}
	}
	_, err := f.cfg.Volume.Mutate(ctx, cred, &command.SetAttr{At: at(in.NodeId, ""), Mask: command.SetSize, Size: int64(in.Size)})
	return err
}
