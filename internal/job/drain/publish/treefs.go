package publish

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"strings"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/model/filemode"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// tree is a destination on a file system. This file has its system calls.
type tree struct {
	store     *dir.Tree
	top       *os.File
	limits    store.Limits
	isChecked bool // otherwise limits is assumedLimits
	uid       int  // this user, as the file system shows it
	intercept interceptor
	unlocking *sync.Mutex // see openSource
	fence     string      // see formatFence; empty unless this tree is a transaction's
}

// operation is a system call that changes a tree or makes it durable.
type operation struct{ call, path, to string }

// interceptor runs an operation. Tests pass their own in the context of Open, to crash, fail or pause there.
type interceptor func(op operation, run func() error) error

type interceptorKey struct{}

func openTree(ctx context.Context, s *dir.Tree) (*tree, error) {
	top, err := s.Root().Open(".")
	if err != nil {
		return nil, err
	}

	tr := &tree{store: s, top: top, limits: assumedLimits, uid: os.Geteuid(), unlocking: new(sync.Mutex)}
	tr.intercept, _ = ctx.Value(interceptorKey{}).(interceptor)
	return tr, nil
}

func (tr *tree) close() {
	_ = tr.top.Close() // nothing was written through it
	tr.store.Close()
}

func (tr *tree) run(op operation, call func() error) error {
	var err error
	if tr.intercept != nil {
		err = tr.intercept(op, call)
	} else {
		err = call()
	}

	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		return &fs.PathError{Op: op.call, Path: op.path, Err: errno}
	}
	return err
}

// retryInterrupted repeats a call that a signal has interrupted, as network file systems and FUSE allow.
func retryInterrupted(call func() error) error {
	for {
		if err := call(); err != unix.EINTR {
			return err
		}
	}
}

// at calls f with a directory and a name in it that stand for a path. It follows no symlink on the way, which os.Root
// would do within the tree.
func (tr *tree) at(name string, f func(dir int, name string) error) error {
	dir := int(tr.top.Fd())

	// The kernel must look up a transaction's name in the very call that uses it. A descriptor would still work after
	// a successor has renamed it. listItems has found it to be a directory of this user, to which no other can write.
	for hasUserNames(name) || len(name) > unix.PathMax/2 {
		first, rest, more := strings.Cut(name, "/")
		if !more {
			break
		}

		var next int
		err := retryInterrupted(func() (err error) {
			next, err = unix.Openat(dir, first, unix.O_PATH|unix.O_DIRECTORY|unix.O_NOFOLLOW|unix.O_CLOEXEC, 0)
			return err
		})
		tr.closeDir(dir)
		if err != nil {
			return err
		}

		dir = next
		name = rest
	}

	defer tr.closeDir(dir)
	return retryInterrupted(func() error { return f(dir, name) })
}

// hasUserNames reports whether a path is that of a result or of an old version, whose ancestors may be symlinks.
func hasUserNames(name string) bool { return !isInArea(name) || strings.HasPrefix(name, setPrefix) }

// formatFence returns a path that leads from the top through the directory of a transaction to the root.
//
// A process can be paused between any check and its next system call, for so long that another job takes the
// destination. That job renames the transaction, so a call whose path starts like this fails instead of coming late.
func formatFence(transaction item, top store.Location) string {
	// The parent of the root is the root. The spare levels are for a destination that is moved while in use.
	const spareLevels = 32
	return transaction.path() + strings.Repeat("/..", strings.Count(top.RealPath(), "/")+spareLevels)
}

// atFenced is at for a call that changes something.
func (tr *tree) atFenced(name string, f func(dir int, name string) error) error {
	if tr.fence == "" || !hasUserNames(name) {
		return tr.at(name, f)
	}
	return tr.at(name, func(dir int, name string) error {
		return f(int(tr.top.Fd()), tr.fence+formatProcPath(dir, name))
	})
}

// formatFenced returns an absolute path for changing an open file.
func (tr *tree) formatFenced(f *os.File) string {
	name := path.Clean(formatProcPath(int(f.Fd()), ""))
	if tr.fence == "" {
		return name
	}
	return formatProcPath(int(tr.top.Fd()), tr.fence+name)
}

func (tr *tree) closeDir(fd int) {
	if fd != int(tr.top.Fd()) {
		_ = unix.Close(fd) // nothing was written through it
	}
}

// formatProcPath is for calls that take no directory descriptor.
func formatProcPath(dir int, name string) string {
	return fmt.Sprintf("/proc/self/fd/%d/%s", dir, name)
}

func (tr *tree) change(call, name string, f func(dir int, name string) error) error {
	return tr.run(operation{call: call, path: name}, func() error { return tr.atFenced(name, f) })
}

func (tr *tree) changePair(call, from, to string, f func(int, string, int, string) error) error {
	return tr.run(operation{call: call, path: from, to: to}, func() error {
		return tr.atFenced(from, func(fromDir int, from string) error {
			return tr.at(to, func(toDir int, to string) error { return f(fromDir, from, toDir, to) })
		})
	})
}

func (tr *tree) open(name string, flags int) (*os.File, error) {
	// The owner can put anything at a path. A symlink must not lead out of the tree, and a FIFO must not block.
	at := tr.at
	if flags&unix.O_CREAT != 0 {
		at = tr.atFenced
	}

	var fd int
	err := at(name, func(dir int, name string) (err error) {
		fd, err = unix.Openat(dir, name, flags|unix.O_NOFOLLOW|unix.O_NONBLOCK|unix.O_CLOEXEC, 0o600)
		return err
	})
	if err != nil {
		return nil, &fs.PathError{Op: "open", Path: name, Err: err}
	}
	return os.NewFile(uintptr(fd), name), nil
}

func (tr *tree) stat(_ context.Context, name string) (*entry, error) {
	var info fs.FileInfo
	err := tr.at(name, func(dir int, name string) (err error) {
		info, err = filetree.LstatFresh(formatProcPath(dir, name))
		return errors.Unwrap(err)
	})
	if err != nil {
		return nil, ignoreMissing(&fs.PathError{Op: "stat", Path: name, Err: err})
	}

	st := info.Sys().(*syscall.Stat_t)
	e := &entry{Entry: store.NewEntry(name, info), links: uint64(st.Nlink), allocated: st.Blocks * 512}
	e.version = e.StableVersion()
	e.written = min(e.Mtime, e.Inode.Ctime)
	return e, nil
}

// statExisting returns an error instead of nil.
func (tr *tree) statExisting(ctx context.Context, name string) (*entry, error) {
	e, err := tr.stat(ctx, name)
	if e == nil && err == nil {
		err = &fs.PathError{Op: "stat", Path: name, Err: unix.ENOENT}
	}
	return e, err
}

func (tr *tree) readNames(dir string) ([]string, error) {
	f, err := tr.open(dir, unix.O_DIRECTORY)
	if err != nil {
		return nil, ignoreMissing(err)
	}
	defer f.Close()

	names, err := f.Readdirnames(-1)
	return names, ignoreMissing(err)
}

func (tr *tree) readLink(name string) (string, error) {
	var n int
	buf := make([]byte, unix.PathMax)
	err := tr.at(name, func(dir int, name string) (err error) {
		n, err = unix.Readlinkat(dir, name, buf)
		return err
	})
	return string(buf[:max(n, 0)]), err
}

// createFile creates a file, lets fill write it, and closes it.
func (tr *tree) createFile(name string, fill func(*os.File) error) error {
	var f *os.File
	err := tr.run(operation{call: "create", path: name}, func() (err error) {
		f, err = tr.open(name, unix.O_RDWR|unix.O_CREAT|unix.O_EXCL)
		return err
	})
	if err == nil && fill != nil {
		err = fill(f)
	}

	// NFS may report a failed write or an exceeded quota only on close.
	if f != nil {
		return errors.Join(err, f.Close())
	}
	return err
}

// createNode creates a file of any type durably, except for its name. data is its contents or target.
func (tr *tree) createNode(name string, mode fs.FileMode, data []byte) error {
	if !mode.IsRegular() {
		return tr.change("create", name, func(dir int, name string) error {
			if mode.Type() == fs.ModeSymlink {
				return unix.Symlinkat(string(data), dir, name)
			}
			return unix.Mknodat(dir, name, uint32(filemode.ToPosix(mode.Type()|0o600)), 0)
		})
	}

	return tr.createFile(name, func(f *os.File) error {
		if len(data) == 0 {
			return nil
		}
		if err := tr.writeAt(f, data, 0); err != nil {
			return err
		}
		return tr.syncFile(f)
	})
}

func (tr *tree) writeAt(f *os.File, data []byte, off int64) error {
	return tr.run(operation{call: "write", path: f.Name()}, func() error {
		_, err := f.WriteAt(data, off)
		return err
	})
}

func (tr *tree) truncate(f *os.File, size int64) error {
	return tr.run(operation{call: "truncate", path: f.Name()}, func() error {
		return os.Truncate(tr.formatFenced(f), size)
	})
}

func (tr *tree) syncFile(f *os.File) error {
	return tr.run(operation{call: "sync", path: f.Name()}, f.Sync)
}

func (tr *tree) syncOpenDir(f *os.File) error {
	return tr.run(operation{call: "sync", path: f.Name()}, func() error { return dir.SyncDir(f) })
}

func (tr *tree) syncDir(name string) error {
	f, err := tr.open(name, unix.O_DIRECTORY)
	if err != nil {
		return err
	}
	defer f.Close()

	return tr.syncOpenDir(f)
}

func (tr *tree) mkdir(name string, mode fs.FileMode) error {
	return tr.change("mkdir", name, func(dir int, name string) error {
		return unix.Mkdirat(dir, name, uint32(mode.Perm()))
	})
}

func (tr *tree) rmdir(name string) error {
	return tr.change("rmdir", name, func(dir int, name string) error {
		return unix.Unlinkat(dir, name, unix.AT_REMOVEDIR)
	})
}

func (tr *tree) unlink(name string) error {
	return tr.change("unlink", name, func(dir int, name string) error { return unix.Unlinkat(dir, name, 0) })
}

func (tr *tree) link(from, to string) error {
	// sshfs creates links, but shows them as separate files. A patch of one would silently change the others.
	if tr.limits.Has(store.NoHardLinks) {
		return &fs.PathError{Op: "link", Path: from, Err: unix.EOPNOTSUPP}
	}

	return tr.changePair("link", from, to, func(fromDir int, from string, toDir int, to string) error {
		return unix.Linkat(fromDir, from, toDir, to, 0)
	})
}

// cannotLink recognizes a file system without hard links, the border of a mount or project, another user's file, and
// a file with too many links.
func cannotLink(err error) bool {
	return errors.Is(err, errors.ErrUnsupported) || errors.Is(err, unix.EXDEV) || errors.Is(err, unix.EPERM) ||
		errors.Is(err, unix.EMLINK)
}

func (tr *tree) rename(from, to string) error {
	return tr.changePair("rename", from, to, unix.Renameat)
}

// renameNew is rename, but returns errRaced instead of replacing a file.
func (tr *tree) renameNew(ctx context.Context, from, to string) error {
	err := tr.changePair("rename2", from, to, func(fromDir int, from string, toDir int, to string) error {
		return unix.Renameat2(fromDir, from, toDir, to, unix.RENAME_NOREPLACE)
	})

	// A file system rejects a flag that it lacks with EINVAL. That is not remembered, since a tree can span mounts.
	if errors.Is(err, unix.EINVAL) || errors.Is(err, errors.ErrUnsupported) {
		err = tr.emulateRenameNew(ctx, from, to)
	}
	if errors.Is(err, fs.ErrExist) {
		return errRaced
	}
	return err
}

// emulateRenameNew is for NFS and Lustre, which have no flags for rename.
func (tr *tree) emulateRenameNew(ctx context.Context, from, to string) error {
	// A link fails if the name is taken. It is only for our own files: the unlink could hit a newer one of the owner.
	if isInArea(from) {
		err := tr.link(from, to)
		if err == nil {
			// A kill before this leaves both names, which install recognizes as one file.
			return tr.unlink(from)
		}
		if !cannotLink(err) {
			return err
		}
	}

	// Nothing atomic is left. A file that appears between this look and the rename is replaced.
	found, err := tr.stat(ctx, to)
	if err != nil {
		return err
	}
	if found != nil {
		return fs.ErrExist
	}
	return tr.rename(from, to)
}

// removeAll removes a file or directory of the work area, or of survivors.
func (tr *tree) removeAll(ctx context.Context, name string) error {
	// Trying unlink first never follows a symlink. Another process may be removing the same garbage.
	err := tr.unlink(name)
	if !errors.Is(err, unix.EISDIR) {
		return ignoreMissing(err)
	}

	// Survivors have the modes that the job gave them.
	if !isInArea(name) {
		if err := tr.chmod(name, 0o700); err != nil {
			return ignoreMissing(err)
		}
	}

	children, err := tr.readNames(name)
	if err != nil {
		return err
	}

	for _, child := range children {
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := tr.removeAll(ctx, path.Join(name, child)); err != nil {
			return err
		}
	}
	return ignoreMissing(tr.rmdir(name))
}

// chmod goes through a descriptor, since fchmodat would follow a symlink. Like the next functions, it ignores that a
// file system lacks the attribute or that the file is another user's.
func (tr *tree) chmod(name string, mode fs.FileMode) error {
	return tr.ignoreRefused(name, tr.run(operation{call: "chmod", path: name}, func() error {
		f, err := tr.open(name, unix.O_PATH)
		if err != nil {
			return err
		}
		defer f.Close()

		return os.Chmod(tr.formatFenced(f), mode)
	}))
}

func (tr *tree) setMtime(name string, mtime posix.Time) error {
	// File systems on libfuse 2 silently ignore a call that sets only one of the times.
	times := []unix.Timespec{{Nsec: unix.UTIME_NOW}, unix.NsecToTimespec(int64(mtime))}
	return tr.ignoreRefused(name, tr.change("utimes", name, func(dir int, name string) error {
		return unix.UtimesNanoAt(dir, name, times, unix.AT_SYMLINK_NOFOLLOW)
	}))
}

// ignoreRefused is [store.IgnoreUnsupported] for a change of attributes that only the owner of name may make.
func (tr *tree) ignoreRefused(name string, err error) error {
	// Others get EPERM, but SFTP has one code for that and EACCES. A real EACCES, from a directory on the way, would
	// fail the stat too.
	if errors.Is(err, unix.EACCES) {
		if e, _ := tr.stat(context.Background(), name); e != nil && e.Inode.UID != tr.uid {
			return nil
		}
	}
	return store.IgnoreUnsupported(err)
}

func (tr *tree) setGroup(name string, gid int) error {
	return store.IgnoreUnsupported(tr.change("chown", name, func(dir int, name string) error {
		return unix.Fchownat(dir, name, -1, gid, unix.AT_SYMLINK_NOFOLLOW)
	}))
}

// setACL removes the ACL if value is empty.
func (tr *tree) setACL(name, attr, value string) error {
	return ignoreNoACL(tr.change("setxattr", name, func(dir int, name string) error {
		if value == "" {
			return unix.Lremovexattr(formatProcPath(dir, name), attr)
		}
		return unix.Lsetxattr(formatProcPath(dir, name), attr, []byte(value), 0)
	}))
}

func (tr *tree) readACL(name, attr string) (string, error) {
	var value []byte
	err := tr.at(name, func(dir int, name string) error {
		size, err := unix.Lgetxattr(formatProcPath(dir, name), attr, nil)
		if err != nil || size == 0 {
			return err
		}

		value = make([]byte, size)
		size, err = unix.Lgetxattr(formatProcPath(dir, name), attr, value)
		value = value[:max(size, 0)]
		return err
	})
	return string(value), ignoreMissing(ignoreNoACL(err))
}

func ignoreNoACL(err error) error {
	if errors.Is(err, unix.ENODATA) {
		return nil
	}
	return store.IgnoreUnsupported(err)
}

// setAttrs changes only what differs from e. Any chmod by a user outside its group would clear a setgid bit.
func (tr *tree) setAttrs(e *entry, mode fs.FileMode, mtime posix.Time) error {
	// A file system without times for links may set that of the target, which can be any file of the user.
	if e.IsSymlink() && tr.limits.Has(store.NoSymlinkMtimes) {
		return nil
	}

	if e.Mtime != mtime {
		if err := tr.setMtime(e.Path, mtime); err != nil {
			return err
		}
	}

	if e.Mode == mode || e.IsSymlink() {
		return nil
	}
	return tr.chmod(e.Path, mode)
}
