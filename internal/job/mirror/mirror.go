package mirror

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

// SyncOptions are the settings of [Mirror].
type SyncOptions struct {
	Options
	Checksum bool                      // compare contents instead of size and mtime
	Delete   bool                      // delete entries missing from the source
	DryRun   bool                      // report changes without making them
	OnChange func(action, name string) // called before each change, possibly concurrently
}

// Mirror makes the directory dst equal to src. It creates dst, but not its parents. Beyond what [Copy] preserves, it
// keeps hard links, extended attributes and, when running as root, ownership. Running it again resumes it. It returns
// an error only if it cannot start or is canceled.
func Mirror(ctx context.Context, src, dst string, o SyncOptions) (transfer.Progress, error) {
	m := &syncPolicy{SyncOptions: o, removals: filetree.NewPool(o.Jobs), groups: map[string][]hardLink{}}
	to := store.Options{OnPublish: func(e store.Entry) error { return m.completeAttrs(ctx, e) }}
	stop := m.start(ctx, o.Options, src, dst, store.Options{}, to)
	defer stop()

	top, err := statTopDir(ctx, m.src)
	if err != nil {
		return transfer.Progress{}, err
	}
	old, err := statTopDir(ctx, m.dst)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return transfer.Progress{}, err
	}
	if o.SameFS && (isWithin(o.To, src, dst) || isWithin(o.To, dst, src)) {
		const format = "cannot sync %s and %s: one directory contains the other"
		return transfer.Progress{}, fmt.Errorf(format, filetree.Quote(src), filetree.Quote(dst))
	}

	m.walker.DryRun = o.DryRun
	m.walker.Walk(m, *top, old)

	// A link needs the finished copy of its first name, and changes the mtime of its directory.
	for _, group := range m.groups {
		for _, link := range group[1:] {
			m.walker.Go(link.file, func() error { return m.syncHardLink(ctx, group[0].file, link) })
		}
	}
	m.walker.Wait()

	m.walker.FinishDirs()
	return m.tally.Get(), ctx.Err()
}

func statTopDir(ctx context.Context, t *dir.Tree) (*store.Entry, error) {
	top, err := t.Stat(ctx, ".")
	if err != nil {
		return nil, err
	}
	if !top.Mode.IsDir() {
		return nil, &fs.PathError{Op: "sync", Path: t.Join("."), Err: syscall.ENOTDIR}
	}
	return &top, nil
}

// syncPolicy is the [transfer.Policy] of [Mirror].
type syncPolicy struct {
	run
	SyncOptions
	removals filetree.Pool
	reused   sync.Map // set of the destination's link groups that a file of the source has kept

	mu     sync.Mutex
	groups map[string][]hardLink // by link group, of which only the first name is copied; guarded by mu
}

type hardLink struct {
	file store.Entry
	old  *store.Entry // what the destination had in its place, or nil
}

// announce reports a change, and returns whether to make it.
func (m *syncPolicy) announce(action string, e store.Entry) bool {
	m.OnChange(action, m.destPath(e))
	return !m.DryRun
}

// remove deletes an entry of the destination.
func (m *syncPolicy) remove(ctx context.Context, old store.Entry) error {
	if !m.announce("delete", old) {
		return nil
	}

	// Unless the user has asked for deletions, a directory that is in the way of a file must be empty.
	if !m.Delete {
		return m.To.Remove(m.destPath(old))
	}
	r := filetree.Remover{FS: m.To, Pool: m.removals, Report: m.Fail, Chmod: true}
	r.Remove(ctx, m.destPath(old), old.Mode.IsDir()) // reports its own errors
	return ctx.Err()
}

func (m *syncPolicy) EnterDir(ctx context.Context, dir *transfer.Dir) error {
	// That includes a symlink to a directory, through which files elsewhere would be replaced or deleted.
	if dir.Old != nil && !dir.Old.Mode.IsDir() {
		if err := m.remove(ctx, *dir.Old); err != nil {
			return err
		}
		dir.Old = nil
	}

	if dir.Old == nil && m.announce("mkdir", dir.Entry) {
		return m.To.Mkdir(m.destPath(dir.Entry), initialDirMode(dir.Entry))
	}

	// An earlier run may have made it read-only, which stops all users but root.
	if m.DryRun || os.Geteuid() == 0 {
		return nil
	}
	return m.dst.MakeDir(ctx, dir.Entry, dir.Old)
}

func (m *syncPolicy) VisitExtra(ctx context.Context, old store.Entry) {
	if m.Delete || store.IsAbandoned(old) {
		m.walker.Go(old, func() error { return m.remove(ctx, old) })
	}
}

func (m *syncPolicy) FinishDir(ctx context.Context, dir transfer.Dir) error {
	// In a real run, dir.Old is stale after the changes to its entries.
	if !m.DryRun {
		return m.completeAttrs(ctx, dir.Entry)
	}
	if dir.Old == nil {
		return nil
	}
	return m.correctAttrs(dir.Entry, *dir.Old)
}

func (m *syncPolicy) VisitFile(ctx context.Context, j *transfer.Job, old *store.Entry) {
	e := j.File
	isLink := m.addHardLink(e, old)

	m.walker.Go(e, func() error {
		// Anything but a directory is replaced by a rename, and so survives a failed copy.
		if old != nil && old.Mode.IsDir() {
			if err := m.remove(ctx, *old); err != nil {
				return err
			}
		}

		isCurrent := !isLink && old != nil && m.isUpToDate(e, *old) && m.reuseInode(*old)
		skipped := isLink || isCurrent
		if !skipped && m.announce("copy", e) {
			m.walker.Enqueue(j)
			return nil
		}

		m.tally.AddBytes(e.Size, skipped)
		m.tally.AddFile(skipped)
		if !m.DryRun {
			m.dst.Discard(e, j.Leftover)
		}
		if isCurrent {
			return m.correctAttrs(e, *old)
		}
		return nil
	})
}

// isUpToDate leaves errors to the copy that follows.
func (m *syncPolicy) isUpToDate(e, old store.Entry) bool {
	switch {
	case e.Mode.Type() != old.Mode.Type():
		return false
	case e.IsSymlink():
		want, srcErr := m.From.Readlink(m.sourcePath(e))
		have, dstErr := m.To.Readlink(m.destPath(e))
		return srcErr == nil && dstErr == nil && have == want
	case e.Size != old.Size:
		return false
	case m.Checksum:
		return m.walker.HasEqualContents(e)
	}
	return e.Mtime == old.Mtime
}

// reuseInode reports whether a file of the source may keep old as its copy. If a hard link has been split at the
// source, several files find the same inode at the destination, and all but one of them need a new one.
func (m *syncPolicy) reuseInode(old store.Entry) bool {
	if old.LinkGroup == "" {
		return true
	}
	_, isTaken := m.reused.LoadOrStore(old.LinkGroup, true)
	return !isTaken
}

// addHardLink reports whether the walk has already found another name of the same regular file.
func (m *syncPolicy) addHardLink(e store.Entry, old *store.Entry) bool {
	if e.LinkGroup == "" || !e.Mode.IsRegular() {
		return false
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	m.groups[e.LinkGroup] = append(m.groups[e.LinkGroup], hardLink{e, old})
	return len(m.groups[e.LinkGroup]) > 1
}

// syncHardLink makes link a hard link to the copy of first.
func (m *syncPolicy) syncHardLink(ctx context.Context, first store.Entry, link hardLink) error {
	// The destination may still have an older file under the first name, which must not spread to the others.
	if _, failed := m.failed.Load(first.Path); failed {
		const format = "cannot link %s to %s, which was not copied"
		return fmt.Errorf(format, filetree.Quote(m.destPath(link.file)), filetree.Quote(m.destPath(first)))
	}

	if link.old != nil && link.old.LinkGroup != "" {
		if now, err := m.dst.Stat(ctx, first.Path); err == nil && now.LinkGroup == link.old.LinkGroup {
			return nil
		}
	}

	if !m.announce("link", link.file) {
		return nil
	}
	return m.dst.Link(ctx, first.Path, link.file.Path)
}
