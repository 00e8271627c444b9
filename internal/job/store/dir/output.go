package dir

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
)

const createFlags = os.O_RDWR | os.O_CREATE | os.O_EXCL

// output is a file that is being written to a tree. That normally happens under a temporary name. The options
// Unverified and Overwrite allow three cheaper ways: without a name, under the final name, and in the existing file.
type output struct {
	tree *Tree
	file filetree.File // nil until it has been created

	// These are paths in the tree's file system.
	name    string // the final one
	temp    string // empty if the file is written under its final name
	garbage string // what Release removes

	unlinked bool // it was opened with O_TMPFILE, so a killed process leaves nothing behind
	device   bool // it is an existing pipe or device, which takes neither offsets nor attributes
	durable  bool // it must be synced before it looks complete
}

// newOutput creates no file yet. The caller must call Release.
func (t *Tree) newOutput(e store.Entry, temp string) *output {
	return &output{tree: t, name: t.Join(e.Path), temp: temp, durable: !t.options.Overwrite}
}

// Release closes the file and, unless it was committed, removes what create has added.
func (o *output) Release() {
	if o.file != nil {
		_ = o.file.Close() // commit has closed it, or the copy has already failed
	}
	o.tree.Discard(store.Entry{}, o.garbage)
}

// create opens the file, unless it is open.
func (o *output) create(ctx context.Context) (err error) {
	if o.file != nil {
		return nil
	}
	if strings.HasSuffix(o.name, "/") {
		return &fs.PathError{Op: "create", Path: o.name, Err: syscall.ENOTDIR}
	}

	// In BenchFS, a rename would add a round trip to each new file.
	t := o.tree
	if _, remote := t.fs.(filetree.Remote); remote && t.options.Unverified {
		o.file, err = t.open(o.name, createFlags)
		if err == nil {
			o.temp = ""
			o.garbage = o.name
			return nil
		}
		if !errors.Is(err, fs.ErrExist) {
			return err
		}

		// The rename is durable at once. If the data were not, a crash would lose both the old and the new contents.
		o.durable = true
	}

	if t.options.Overwrite {
		if _, err := t.fs.Lstat(o.name); !errors.Is(err, fs.ErrNotExist) {
			return o.openExisting(ctx)
		}
	}
	return o.createTemp()
}

func (o *output) createTemp() (err error) {
	// Not all file systems have O_TMPFILE. Any other error recurs below.
	if _, local := o.tree.fs.(filetree.Local); local {
		dir, _ := path.Split(o.temp)
		if fd, err := unix.Open(dir+".", unix.O_RDWR|unix.O_TMPFILE|unix.O_CLOEXEC, 0o600); err == nil {
			o.file = filetree.LocalFile{File: os.NewFile(uintptr(fd), o.name)}
			o.unlinked = true
			return nil
		}
	}

	// A canceled request may fail although it has created the file, so that counts as garbage beforehand.
	o.garbage = o.temp
	o.file, err = o.tree.open(o.temp, createFlags)
	return err
}

// openExisting has the effect of cp: it requires write permission, follows symlinks, and keeps the file's owner, hard
// links and extended attributes.
func (o *output) openExisting(ctx context.Context) error {
	old, err := o.tree.openStream(ctx, o.name, os.O_WRONLY)
	if o.tree.options.Force && errors.Is(err, fs.ErrPermission) {
		return o.createTemp()
	}
	if err != nil {
		return err
	}

	// Unlike with cp, a failed copy should leave the old contents. So a rename is preferred wherever it has the same
	// effect, and the directory is writable.
	if _, local := o.tree.fs.(filetree.Local); local {
		if target, err := filepath.EvalSymlinks(o.name); err == nil {
			o.name = target
			o.temp = path.Join(path.Dir(target), path.Base(o.temp))
		}
	}
	if o.isReplaceable() && o.createTemp() == nil {
		return old.Close()
	}

	o.file = old
	o.temp = ""
	info, err := old.Stat()
	if err != nil {
		return err
	}
	if !info.Mode().IsRegular() {
		o.device = true
		return nil
	}
	return old.Truncate(0)
}

// isReplaceable reports whether renaming a new file over the old one would change only its contents.
func (o *output) isReplaceable() bool {
	fsys, hasXattrs := o.tree.fs.(filetree.FS)
	info, err := o.tree.fs.Lstat(o.name)
	if err != nil || !hasXattrs {
		return false
	}

	old := store.NewEntry("", info)
	attrs, err := ReadXattrs(fsys, o.name)
	return err == nil && len(attrs) == 0 && old.Mode.IsRegular() && old.IsPrivate() && old.Inode.GID == os.Getegid()
}

// minHoleBytes is the granularity of the holes in the copy of a sparse file. It is a compromise between the space saved
// and the number of writes.
const minHoleBytes = 64 << 10

// writeSegment writes p, and adds it to sum if it is to be verified.
func (o *output) writeSegment(off int64, p []byte, sparse bool, sum *store.Checksum) error {
	if err := store.BeforeWrite.Pass(); err != nil {
		return err
	}
	if o.device {
		_, err := o.file.Write(p)
		return err
	}
	if !o.tree.options.Unverified {
		_ = sum.Add(off, p)
	}

	// Each iteration writes one run of blocks with data, and skips the block of zeros that ends it.
	for start := 0; start < len(p); {
		end := start
		for block := range slices.Chunk(p[start:], minHoleBytes) {
			if sparse && store.IsZero(block) {
				break
			}
			end += len(block)
		}

		if end > start {
			if _, err := o.file.WriteAt(p[start:end], off+int64(start)); err != nil {
				return err
			}
		}
		start = end + minHoleBytes
	}
	return nil
}

// commit completes and publishes the file. sum is nil if its ranges have been verified separately.
func (o *output) commit(ctx context.Context, e store.Entry, sum *store.Checksum) (err error) {
	if o.device {
		return o.file.Close()
	}
	if e.Sparse { // it may end with a hole
		if err := o.file.Truncate(e.Size); err != nil {
			return err
		}
	}

	// A file that already has its name looks complete to the next mirror as soon as it has its mtime, so its data must
	// be durable before that. Any other file is synced after its attributes are set, which covers both.
	hasName := o.temp == ""
	if o.durable && hasName {
		if err := o.file.Sync(); err != nil {
			return err
		}
	}
	if err := store.IgnoreUnsupported(o.file.SetAttrs(e.SafeMode(), e.Mtime)); err != nil {
		return err
	}
	if sum != nil && !o.tree.options.Unverified {
		err = o.tree.checkStored(ctx, o.file, store.Span{Len: e.Size}, sum)
	} else if o.durable && !hasName {
		err = o.file.Sync()
	}
	if err != nil {
		return err
	}

	if o.unlinked {
		if err := o.createName(o.linkUnlinked); err != nil {
			return &fs.PathError{Op: "create", Path: o.name, Err: err}
		}
	}

	// A network file system may report a failed write only now, so the close precedes the rename.
	if err := o.file.Close(); err != nil {
		return err
	}
	return o.publish(ctx, e)
}

func (o *output) linkUnlinked(name string) error {
	from := o.file.(filetree.LocalFile).ProcPath() // AT_EMPTY_PATH would need a capability
	return unix.Linkat(unix.AT_FDCWD, from, unix.AT_FDCWD, name, unix.AT_SYMLINK_FOLLOW)
}

func (o *output) commitSymlink(ctx context.Context, e store.Entry, target string) error {
	fsys := o.tree.fs
	if err := o.createName(func(name string) error { return fsys.Symlink(target, name) }); err != nil {
		return err
	}
	if err := store.IgnoreUnsupported(fsys.Lchtimes(cmp.Or(o.temp, o.name), time.Now(), e.Mtime.Time())); err != nil {
		return err
	}
	return o.publish(ctx, e)
}

// createName calls create, which cannot replace anything, with the temporary path. An unverified copy first tries the
// final path, which saves the rename.
func (o *output) createName(create func(name string) error) error {
	if o.tree.options.Unverified {
		if err := create(o.name); !errors.Is(err, fs.ErrExist) {
			o.temp = ""
			return err
		}
	}

	o.garbage = o.temp
	return create(o.temp)
}

// rename gives the file its final name, unless it has that already.
func (o *output) rename(ctx context.Context) error {
	if o.temp != "" {
		if err := store.CheckMayPublish(ctx); err != nil {
			return err
		}
		if err := o.tree.fs.Rename(o.temp, o.name); err != nil {
			return err
		}
	}

	o.garbage = ""
	return nil
}

func (o *output) publish(ctx context.Context, e store.Entry) error {
	if err := o.rename(ctx); err != nil {
		return err
	}
	if o.tree.options.OnPublish == nil {
		return nil
	}
	return o.tree.options.OnPublish(e)
}
