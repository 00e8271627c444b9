package mirror

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

// CopyOptions are the settings of [Copy].
type CopyOptions struct {
	Options
	Recursive bool // copy directories, and do not follow symlinks
	Owners    bool // preserve owner and group when running as root
	Force     bool // replace unwritable destination files
	NoClobber bool // never overwrite existing files
}

// Copy copies src to dst like cp, preserving modes, modification times and holes. It returns an error only if it cannot
// start or is canceled.
func Copy(ctx context.Context, src, dst string, o CopyOptions) (transfer.Progress, error) {
	c := &copyPolicy{CopyOptions: o}
	from := store.Options{LinkTop: o.Recursive}
	to := store.Options{Overwrite: true, Force: o.Force, OnPublish: c.copyOwner}
	stop := c.start(ctx, o.Options, src, dst, from, to)
	defer stop()

	top, err := c.src.Stat(ctx, ".")
	switch {
	case err != nil:
	case top.IsSpecial() && !o.Recursive:
		top.Mode &^= fs.ModeType // the copy is a regular file with what can be read from it
	case top.Mode.IsDir() && !o.Recursive:
		err = fmt.Errorf("-r not specified; omitting directory %s", filetree.Quote(src))
	case top.Mode.IsDir() && o.SameFS && isWithin(o.To, dst, src):
		err = fmt.Errorf("cannot copy directory %s into itself, %s", filetree.Quote(src), filetree.Quote(dst))
	}
	if err != nil {
		return transfer.Progress{}, err
	}

	c.walker.Walk(c, top, nil)
	c.walker.FinishDirs()
	return c.tally.Get(), ctx.Err()
}

// WriteFile creates or replaces a file like [Copy], with the contents that fill writes.
func WriteFile(
	ctx context.Context, to filetree.FS, name string, mode fs.FileMode, fill func(filetree.File) error,
) error {
	dst := dir.NewTree(to, name, store.Options{Unverified: true, Overwrite: true})
	return hideTemp(dst.WriteFile(ctx, ".", mode, fill), name)
}

// copyPolicy is the [transfer.Policy] of [Copy]. It never has the destination listed, which may be far larger than the
// source, or unreadable.
type copyPolicy struct {
	run
	CopyOptions
}

// initialDirMode returns the permissions of a new directory, which must be writable until its entries are copied.
func initialDirMode(dir store.Entry) fs.FileMode { return dir.Mode.Perm() | 0o700 }

func (c *copyPolicy) EnterDir(_ context.Context, dir *transfer.Dir) error {
	name := c.destPath(dir.Entry)
	err := c.To.Mkdir(name, initialDirMode(dir.Entry))
	if !errors.Is(err, fs.ErrExist) {
		dir.Created = err == nil
		return err
	}

	// Like cp, this follows a symlink at the destination. If that leads back into the source, the walk would find its
	// own copies forever.
	old, err := c.To.Stat(name)
	switch {
	case err != nil:
		return err
	case !old.IsDir():
		return fmt.Errorf("cannot overwrite non-directory %s with a directory", filetree.Quote(name))
	case c.SameFS && isWithin(c.To, name, c.sourcePath(dir.Entry)):
		return fmt.Errorf("cannot copy directory %s into itself", filetree.Quote(c.sourcePath(dir.Entry)))
	}
	return nil
}

func (c *copyPolicy) VisitFile(_ context.Context, j *transfer.Job, _ *store.Entry) {
	c.walker.Go(j.File, func() error {
		if err := c.inspectDest(&j.File); err != nil {
			return err
		}

		if c.NoClobber {
			if _, err := c.To.Lstat(c.destPath(j.File)); !errors.Is(err, fs.ErrNotExist) {
				return err
			}
		}
		c.walker.Enqueue(j)
		return nil
	})
}

// inspectDest refuses a copy that would destroy its own source, and adapts e to a destination that is a pipe.
func (c *copyPolicy) inspectDest(e *store.Entry) error {
	// This saves a round trip for each small file of a put or get.
	needsOffsets := e.Mode.IsRegular() && (e.Sparse || e.Size > store.RangeBytes)
	if !c.SameFS && !needsOffsets {
		return nil
	}

	name := c.destPath(*e)
	old, err := c.To.Stat(name)
	switch {
	case err != nil: // it is new, or the copy reports the error
	case c.SameFS && (filetree.Attr(old).Ino == e.Inode.Ino || c.pointsToDest(*e)):
		return fmt.Errorf("%s and %s are the same file", filetree.Quote(c.sourcePath(*e)), filetree.Quote(name))
	case !old.Mode().IsRegular():
		e.Stream = true
		e.Sparse = false
	}
	return nil
}

// pointsToDest reports whether e is a symlink whose copy would replace the file that it points to.
func (c *copyPolicy) pointsToDest(e store.Entry) bool {
	if !e.IsSymlink() || c.NoClobber {
		return false
	}

	target, srcErr := c.From.Stat(c.sourcePath(e))
	old, dstErr := c.To.Lstat(c.destPath(e))
	return srcErr == nil && dstErr == nil && filetree.Attr(target).Ino == filetree.Attr(old).Ino
}

func (c *copyPolicy) VisitExtra(context.Context, store.Entry) {}

func (c *copyPolicy) FinishDir(_ context.Context, dir transfer.Dir) error {
	name := c.destPath(dir.Entry)
	if dir.Created && dir.SafeMode() != fs.ModeDir|initialDirMode(dir.Entry) {
		if err := c.To.Chmod(name, dir.SafeMode()); err != nil {
			return err
		}
	}

	// An existing directory may belong to another user.
	if err := c.To.Chtimes(name, time.Time{}, dir.Mtime.Time()); err != nil && dir.Created {
		return err
	}
	return c.copyOwner(dir.Entry)
}

func (c *copyPolicy) copyOwner(e store.Entry) error {
	if !c.Owners || os.Geteuid() != 0 {
		return nil
	}
	if err := c.To.Lchown(c.destPath(e), e.Inode.UID, e.Inode.GID); err != nil || e.IsSymlink() {
		return err
	}

	// The setuid and setgid bits are safe only now that the copy is no longer root's, and chown would clear them.
	return c.To.Chmod(c.destPath(e), e.Mode)
}
