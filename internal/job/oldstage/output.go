package oldstage

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

const createFlags = os.O_RDWR | os.O_CREATE | os.O_EXCL

// output is a file that is being written to a tree. Every copy ends in [output.publish].
type output struct {
	file     // nil until it has been created
	tree     *tree
	name     string // final path
	temp     string // temporary path; empty if the file is written under its final one
	garbage  string // path that release removes
	unlinked bool   // opened with O_TMPFILE, so a killed process leaves nothing behind
	device   bool   // an existing pipe or device, which takes neither offsets nor attributes
	durable  bool   // is synced before it looks complete
	held     bool   // keeps its temporary name; see entry.As
}

// newOutput creates no file yet. The caller must call release.
func (t *tree) newOutput(e entry, temp string) *output {
	return &output{tree: t, name: t.join(e.path()), temp: temp, durable: !t.overwrite, held: e.As != ""}
}

// release closes the file and, unless it was committed, removes what create has added.
func (o *output) release() {
	if o.file != nil {
		_ = o.Close() // commit has closed it, or the copy has already failed
	}
	o.tree.discard(entry{}, o.garbage)
}

// create opens the file, unless it is open.
func (o *output) create() (err error) {
	if o.file != nil {
		return nil
	} else if strings.HasSuffix(o.name, "/") {
		return &fs.PathError{Op: "create", Path: o.name, Err: syscall.ENOTDIR}
	}
	t := o.tree
	if _, remote := t.fs.(filetree.Remote); remote && !t.verify { // a rename would add a round trip per new file
		if o.file, err = t.open(o.name, createFlags); err == nil {
			o.temp, o.garbage = "", o.name
			return nil
		} else if !errors.Is(err, fs.ErrExist) {
			return err
		}
		o.durable = true // before it replaces the old contents
	}
	if t.overwrite {
		if _, err := t.fs.Lstat(o.name); !errors.Is(err, fs.ErrNotExist) {
			return o.openExisting()
		}
	}
	return o.createTemp()
}

func (o *output) createTemp() (err error) {
	if _, local := o.tree.fs.(filetree.Local); local {
		dir, _ := path.Split(o.temp)
		if fd, err := unix.Open(dir+".", unix.O_RDWR|unix.O_TMPFILE|unix.O_CLOEXEC, 0o600); err == nil {
			o.file, o.unlinked = filetree.LocalFile{File: os.NewFile(uintptr(fd), o.name)}, true
			return nil
		}
	}
	o.garbage = o.temp
	o.file, err = o.tree.open(o.temp, createFlags)
	return err
}

// openExisting has the effect of cp: it requires write permission, follows symlinks, and keeps the file's
// owner, hard links and extended attributes. It writes in place only if a rename cannot achieve that.
func (o *output) openExisting() error {
	old, err := o.tree.fs.OpenFile(o.name, os.O_WRONLY, 0)
	if o.tree.force && errors.Is(err, fs.ErrPermission) {
		return o.createTemp()
	} else if err != nil {
		return err
	}
	if _, local := o.tree.fs.(filetree.Local); local {
		if target, err := filepath.EvalSymlinks(o.name); err == nil {
			o.name, o.temp = target, path.Join(path.Dir(target), path.Base(o.temp))
		}
	}
	if o.isReplaceable() && o.createTemp() == nil { // fails if the directory is not writable
		return old.Close()
	}
	o.file, o.temp = old, ""
	info, err := old.Stat()
	if err != nil {
		return err
	}
	if o.device = !info.Mode().IsRegular(); o.device {
		return nil
	}
	return old.Truncate(0)
}

// isReplaceable reports whether renaming a new file over the old one would change only its contents.
func (o *output) isReplaceable() bool {
	info, err := o.tree.fs.Lstat(o.name)
	if err != nil {
		return false
	}
	old := o.tree.newEntry("", info)
	attrs, err := readXattrs(o.tree.fs.(filetree.FS), o.name)
	return err == nil && len(attrs) == 0 && old.Mode.IsRegular() && old.isPrivate() && old.gid == os.Getegid()
}

// minHoleBytes is the granularity of the holes in the copy of a sparse file.
const minHoleBytes = 64 << 10

// writeSegment writes p, and adds it to sum if it is to be verified.
func (o *output) writeSegment(off int64, p []byte, sparse bool, sum *checksum) error {
	if err := beforeWrite.Pass(); err != nil {
		return err
	} else if o.device {
		_, err := o.Write(p)
		return err
	} else if o.tree.verify {
		_ = sum.add(off, p)
	}
	for start, end := 0, 0; start < len(p); start = end + minHoleBytes {
		for end = start; end < len(p) && !(sparse && isZero(p[end:min(end+minHoleBytes, len(p))])); {
			end = min(end+minHoleBytes, len(p))
		}
		if end > start {
			if _, err := o.WriteAt(p[start:end], off+int64(start)); err != nil {
				return err
			}
		}
	}
	return nil
}

// commit completes and publishes the file. sum is nil if its ranges have been verified separately.
func (o *output) commit(ctx context.Context, e entry, sum *checksum) (err error) {
	if o.device {
		return o.Close()
	}
	if e.Sparse { // it may end with a hole
		if err := o.Truncate(e.Size); err != nil {
			return err
		}
	}
	if o.durable && o.temp == "" { // once it has its mtime, the next sync considers it complete
		if err := o.Sync(); err != nil {
			return err
		}
	}
	if err := ignoreUnsupported(o.SetAttrs(e.Mode, e.Mtime)); err != nil {
		return err
	}
	if o.tree.verify && sum != nil {
		err = o.tree.checkStored(ctx, o.file, span{0, e.Size}, sum)
	} else if o.durable && o.temp != "" {
		err = o.Sync()
	}
	if err != nil {
		return err
	}
	if o.unlinked {
		if err := o.link(o.linkUnlinked); err != nil {
			return &fs.PathError{Op: "create", Path: o.name, Err: err}
		}
	}
	if err := o.Close(); err != nil {
		return err
	}
	return o.publish(ctx, e)
}

func (o *output) linkUnlinked(name string) error {
	from := o.file.(filetree.LocalFile).ProcPath()
	return unix.Linkat(unix.AT_FDCWD, from, unix.AT_FDCWD, name, unix.AT_SYMLINK_FOLLOW)
}

func (o *output) commitSymlink(ctx context.Context, e entry, target string) error {
	if err := o.link(func(name string) error { return o.tree.fs.Symlink(target, name) }); err != nil {
		return err
	}
	if err := ignoreUnsupported(o.tree.fs.Lchtimes(cmp.Or(o.temp, o.name), time.Time{}, e.Mtime.Time())); err != nil {
		return err
	}
	return o.publish(ctx, e)
}

// link calls create, which cannot overwrite, with the final path or else with the temporary one.
func (o *output) link(create func(name string) error) error {
	if !o.tree.verify {
		if err := create(o.name); !errors.Is(err, fs.ErrExist) {
			o.temp = ""
			return err
		}
	}
	o.garbage = o.temp
	return create(o.temp)
}

// rename gives the file its final name, unless the task has been taken from this worker.
func (o *output) rename(ctx context.Context) error {
	if o.held && ctx.Err() != nil {
		return ctx.Err()
	} else if o.temp != "" && !o.held {
		if err := cmp.Or(beforePublish.Pass(), ctx.Err()); err != nil {
			return err
		} else if err := o.tree.fs.Rename(o.temp, o.name); err != nil {
			return err
		}
	}
	o.garbage = ""
	return nil
}

func (o *output) publish(ctx context.Context, e entry) error {
	if err := o.rename(ctx); err != nil || o.tree.published == nil {
		return err
	}
	return o.tree.published(e)
}
