package client

import (
	"context"
	"io/fs"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/filemode"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/account"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// FS is a connection to a BenchFS file system, with methods that mirror package os. All paths are
// relative to the root, so "/a/b" and "a/b" are the same file. Errors are *fs.PathError or
// *os.LinkError values that wrap a syscall.Errno. An FS is safe for concurrent use.
type FS struct {
	volumeRef

	v     *volume.Volume
	ctx   context.Context
	cred  *posix.Cred
	umask posix.Mode
}

// volumeRef lets package admin share the connection; see [volume.Ref].
type volumeRef = volume.Ref[*volume.Volume]

// Dial connects to a cluster. It fails immediately if every server refuses the connection, and
// otherwise retries until ctx is done or cfg.Timeout expires. ctx applies only to dialing. Errors
// may wrap [ErrAddress], [ErrUntrusted] or [ErrUnavailable]. The caller must close the FS.
func Dial(ctx context.Context, cfg Config) (*FS, error) {
	c := volume.Config(cfg).WithDefaults()
	v, err := volume.Dial(ctx, c)
	if err != nil {
		return nil, err
	}
	return &FS{volumeRef: volume.NewRef(v), v: v, ctx: context.Background(), cred: c.Cred, umask: *c.Umask}, nil
}

// Close sends pending attribute updates, ends the session and disconnects, which invalidates all
// open files. It does not imply Sync.
func (f *FS) Close() error { return f.v.Close() }

// WithContext returns a copy of f that uses ctx for its calls and for the files it opens. The copy
// shares the connection, so closing either closes both.
func (f *FS) WithContext(ctx context.Context) *FS {
	g := *f
	g.ctx = ctx
	return &g
}

// chargeTo returns a context that accounts requests to the top-level directory of path. Requests by inode number
// need it. The added slash makes a top-level directory count as its own, and not as part of the root.
func (f *FS) chargeTo(path string) context.Context {
	return account.WithUser(f.ctx, f.cred.UID, account.TopDir(path+"/"))
}

// parsePath is like atRoot but, like package os, rejects empty paths and NUL bytes.
func parsePath(name string) (command.At, error) {
	switch {
	case name == "":
		return command.At{}, syscall.ENOENT
	case strings.IndexByte(name, 0) >= 0:
		return command.At{}, syscall.EINVAL
	}
	return atRoot(name), nil
}

// atRoot returns name as a path relative to the root inode.
func atRoot(name string) command.At { return command.At{Dir: posix.RootIno, Path: name} }

// apply runs a metadata command, if the paths from which it was built are valid.
func (f *FS) apply(cmd command.Command, names ...string) error {
	for _, name := range names {
		if _, err := parsePath(name); err != nil {
			return err
		}
	}
	_, err := f.v.Mutate(f.ctx, f.cred, cmd)
	return err
}

// mutate runs a metadata command that takes one path.
func (f *FS) mutate(op, name string, cmd command.Command) error {
	return pathError(op, name, f.apply(cmd, name))
}

// lookup returns the file that name refers to now.
func (f *FS) lookup(name string, noFollow bool) (*wire.LookupReply, error) {
	a, err := parsePath(name)
	if err != nil {
		return nil, err
	}
	return f.v.Lookup(f.ctx, &wire.LookupRequest{At: a, NoFollow: noFollow, Cred: *f.cred})
}

// lookupStale is like lookup, but heeds Config.Cached. It is only for calls that describe a file. One that used
// the result to list, fill or empty a directory could hit one that has since been renamed.
func (f *FS) lookupStale(name string, noFollow bool) (*wire.LookupReply, error) {
	a, err := parsePath(name)
	if err != nil {
		return nil, err
	}
	return f.v.LookupStale(f.ctx, &wire.LookupRequest{At: a, NoFollow: noFollow, Cred: *f.cred})
}

// Stat returns a file's attributes, following symbolic links. The result's Sys method returns an
// [*Attr].
func (f *FS) Stat(name string) (fs.FileInfo, error) { return f.stat("stat", name, false) }

// Lstat is like Stat but does not follow a final symbolic link.
func (f *FS) Lstat(name string) (fs.FileInfo, error) { return f.stat("lstat", name, true) }

func (f *FS) stat(op, name string, noFollow bool) (fs.FileInfo, error) {
	r, err := f.lookupStale(name, noFollow)
	if err != nil {
		return nil, pathError(op, name, err)
	}
	return newFileInfo(name, r.Attr), nil
}

// Mkdir creates a directory with permissions perm, less the umask.
func (f *FS) Mkdir(name string, perm fs.FileMode) error {
	return f.mutate("mkdir", name, &command.Mkdir{At: atRoot(name), Mode: filemode.Perm(perm), Umask: f.umask})
}

// Remove removes a file or an empty directory.
func (f *FS) Remove(name string) error {
	err := f.mutate("remove", name, &command.Unlink{At: atRoot(name)})

	// Like os.Remove, try both kinds of removal instead of asking for the type. POSIX lets unlink(2) refuse a
	// directory with either error. If it is no directory after all, the first error applies.
	if volume.IsErrno(err, syscall.EISDIR) || volume.IsErrno(err, syscall.EPERM) {
		e := f.mutate("remove", name, &command.Unlink{At: atRoot(name), Dir: true})
		if !volume.IsErrno(e, syscall.ENOTDIR) {
			return e
		}
	}
	return err
}

// Rename renames oldName to newName, atomically replacing newName if it exists.
func (f *FS) Rename(oldName, newName string) error {
	c := &command.Rename{Old: atRoot(oldName), New: atRoot(newName)}
	return linkError("rename", oldName, newName, f.apply(c, oldName, newName))
}

// Link creates newName as a hard link to oldName.
func (f *FS) Link(oldName, newName string) error {
	c := &command.Link{Old: atRoot(oldName), New: atRoot(newName)}
	return linkError("link", oldName, newName, f.apply(c, oldName, newName))
}

// Symlink creates newName as a symbolic link to oldName, which is stored verbatim.
func (f *FS) Symlink(oldName, newName string) error {
	if oldName == "" {
		return linkError("symlink", oldName, newName, syscall.ENOENT)
	}
	c := &command.Symlink{At: atRoot(newName), Target: oldName}
	return linkError("symlink", oldName, newName, f.apply(c, newName))
}

// Readlink returns the target of a symbolic link, or EINVAL for other file types.
func (f *FS) Readlink(name string) (string, error) {
	r, err := f.lookupStale(name, true)
	if err == nil && !r.Attr.Mode.IsSymlink() {
		err = syscall.EINVAL
	}
	if err != nil {
		return "", pathError("readlink", name, err)
	}
	f.v.TouchAtime(r.Attr)
	return r.Link, nil
}

// Mknod creates a FIFO, socket, device node or empty regular file, according to the type bits of
// mode. rdev is the device number of a device node.
func (f *FS) Mknod(name string, mode Mode, rdev uint32) error {
	return f.mutate("mknod", name,
		&command.Create{At: atRoot(name), Mode: mode, Umask: f.umask, Rdev: rdev, Exclusive: true})
}

// Mkfifo creates a named pipe.
func (f *FS) Mkfifo(name string, perm fs.FileMode) error {
	return f.Mknod(name, syscall.S_IFIFO|filemode.Perm(perm), 0)
}

// Chmod changes a file's permissions, following symbolic links.
func (f *FS) Chmod(name string, mode fs.FileMode) error {
	perm := filemode.Perm(mode)
	return f.mutate("chmod", name, &command.SetAttr{At: atRoot(name), Mask: command.SetMode, Mode: perm})
}

// Chown changes a file's owner and group, following symbolic links. A value of -1 leaves that ID
// unchanged.
func (f *FS) Chown(name string, uid, gid int) error { return f.chown("chown", name, uid, gid, false) }

// Lchown is like Chown but does not follow a final symbolic link.
func (f *FS) Lchown(name string, uid, gid int) error { return f.chown("lchown", name, uid, gid, true) }

func (f *FS) chown(op, name string, uid, gid int, noFollow bool) error {
	c := setOwner(uid, gid)
	c.At = atRoot(name)
	c.NoFollow = noFollow
	return f.mutate(op, name, c)
}

func setOwner(uid, gid int) *command.SetAttr {
	c := &command.SetAttr{UID: uint32(uid), GID: uint32(gid)}
	if uid != -1 {
		c.Mask |= command.SetUID
	}
	if gid != -1 {
		c.Mask |= command.SetGID
	}
	return c
}

// Chtimes sets a file's access and modification times. A zero value leaves that time unchanged.
func (f *FS) Chtimes(name string, atime, mtime time.Time) error {
	return f.chtimes(name, atime, mtime, false)
}

// Lchtimes is like Chtimes but does not follow a final symbolic link.
func (f *FS) Lchtimes(name string, atime, mtime time.Time) error {
	return f.chtimes(name, atime, mtime, true)
}

func (f *FS) chtimes(name string, atime, mtime time.Time, noFollow bool) error {
	c := &command.SetAttr{At: atRoot(name), NoFollow: noFollow}
	if !atime.IsZero() {
		c.Mask |= command.SetAtime
		c.Atime = posix.TimeOf(atime)
	}
	if !mtime.IsZero() {
		c.Mask |= command.SetMtime
		c.Mtime = posix.TimeOf(mtime)
	}
	return f.mutate("chtimes", name, c)
}

// Truncate sets a file's size in bytes, extending with a hole.
func (f *FS) Truncate(name string, size int64) error {
	if size < 0 {
		return pathError("truncate", name, syscall.EINVAL)
	}
	return f.mutate("truncate", name, &command.SetAttr{At: atRoot(name), Mask: command.SetSize, Size: size})
}

// Sync makes all of this client's writes durable across power loss. It returns EIO once if unsynced
// data may have been lost.
func (f *FS) Sync() error { return os.NewSyscallError("sync", route.ToErrno(f.v.Sync(f.ctx))) }

// Statfs returns the capacity and utilization of the file system.
func (f *FS) Statfs() (Usage, error) {
	r, err := f.v.StatFS(f.ctx, 0)
	if err != nil {
		return Usage{}, pathError("statfs", "/", err)
	}
	return Usage{
		Bytes: r.Bytes, Free: r.Free, Inodes: r.Inodes, Replicas: r.Replicas, Releasable: r.Releasable,
		Released: r.Released.Bytes,
	}, nil
}

// Quota returns the directory quota that governs a file or the contents of a directory.
func (f *FS) Quota(name string) (Quota, error) {
	found, err := f.lookup(name, false)
	if err != nil {
		return Quota{}, pathError("statfs", name, err)
	}
	r, err := f.v.StatFS(f.ctx, found.Attr.Ino)
	if err != nil {
		return Quota{}, pathError("statfs", name, err)
	}
	q := r.Quota
	return Quota{
		Bytes: q.Limit.Bytes, UsedBytes: q.Used.Bytes, FreeBytes: q.FreeBytes, Files: q.Limit.Files,
		UsedFiles: q.Used.Files,
	}, nil
}
