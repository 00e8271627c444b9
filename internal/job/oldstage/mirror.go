package oldstage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// MirrorOptions are the settings of [Mirror].
type MirrorOptions struct {
	Options
	Checksum bool                      // compare contents instead of size and mtime
	Delete   bool                      // delete entries missing from the source
	DryRun   bool                      // report changes without making them
	OnChange func(action, name string) // called before each change, possibly concurrently
}

// Mirror makes the directory dst equal to src. It creates dst, but not its parents. Beyond what [Copy]
// preserves, it keeps hard links, extended attributes and, when running as root, ownership. Running it
// again resumes it. It returns an error only if it cannot start or is canceled.
func Mirror(ctx context.Context, src, dst string, o MirrorOptions) (Progress, error) {
	l, stop := startLocal(ctx, o.Options, src, dst)
	defer stop()
	m := &mirroring{localTransfer: l, MirrorOptions: o, links: map[fileID][]hardLink{}}
	l.policy, l.dryRun = m, o.DryRun
	l.to.published = func(e entry) error { return m.copyAttrs(ctx, e, nil) }
	top, err := statTopDir(ctx, l.from)
	if err != nil {
		return Progress{}, err
	}
	old, err := statTopDir(ctx, l.to)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return Progress{}, err
	}
	if o.SameFS && (isWithin(o.To, src, dst) || isWithin(o.To, dst, src)) {
		const format = "cannot sync %s and %s: one directory contains the other"
		return Progress{}, fmt.Errorf(format, filetree.Quote(src), filetree.Quote(dst))
	}
	l.copyTree(ctx, *top, old, 0)
	for _, links := range m.links {
		for _, link := range links[1:] {
			l.spawn(ctx, link.entry, func() error { return m.syncHardLink(ctx, links[0].entry, link) })
		}
	}
	l.wait()
	l.finishDirs(ctx)
	return l.get(), ctx.Err()
}

func statTopDir(ctx context.Context, t *tree) (*entry, error) {
	top, err := t.stat(ctx, entry{Path: "."})
	if err != nil {
		return nil, err
	} else if !top.Mode.IsDir() {
		return nil, &fs.PathError{Op: "sync", Path: t.top, Err: syscall.ENOTDIR}
	}
	return &top, nil
}

// mirroring is the [policy] of [Mirror].
type mirroring struct {
	*localTransfer
	MirrorOptions
	links map[fileID][]hardLink // the first of each inode is copied; guarded by walker.found
}

type hardLink struct {
	entry
	old *entry // what the destination had in its place, or nil
}

// announce reports a change, and returns whether to make it.
func (m *mirroring) announce(action string, e entry) bool {
	m.OnChange(action, m.destPath(e))
	return !m.DryRun
}

// remove deletes an entry of the destination. Without m.Delete, a directory must be empty.
func (m *mirroring) remove(ctx context.Context, old entry) error {
	if !m.announce("delete", old) {
		return nil
	} else if !m.Delete {
		return m.To.Remove(m.destPath(old))
	}
	r := filetree.Remover{FS: m.To, Pool: m.limit, Report: m.Fail}
	r.Remove(ctx, m.destPath(old), old.Mode.IsDir()) // reports its own errors
	return ctx.Err()
}

func (m *mirroring) enterDir(ctx context.Context, dir *directory) error {
	if dir.old != nil && !dir.old.Mode.IsDir() {
		if err := m.remove(ctx, *dir.old); err != nil {
			return err
		}
		dir.old = nil
	}
	if dir.old == nil && m.announce("mkdir", dir.entry) {
		return m.To.Mkdir(m.destPath(dir.entry), dir.Mode.Perm()|0o700)
	} else if m.DryRun || os.Geteuid() == 0 {
		return nil
	}
	return m.dst.makeDir(ctx, dir.entry, dir.old) // makes it writable
}

func (m *mirroring) visitExtra(ctx context.Context, old entry) {
	if m.Delete || m.isAbandoned(old) {
		m.spawn(ctx, old, func() error { return m.remove(ctx, old) })
	}
}

func (m *mirroring) finishDir(ctx context.Context, dir directory) error {
	if !m.DryRun {
		dir.old = nil // stale after changes to its entries
	}
	return m.copyAttrs(ctx, dir.entry, dir.old)
}

func (m *mirroring) visitFile(ctx context.Context, j *job, old *entry) {
	e := j.file
	isLink := e.linked && e.Mode.IsRegular() && m.addHardLink(e, old) > 1
	m.spawn(ctx, e, func() error {
		if old != nil && old.Mode.IsDir() { // anything else is replaced atomically
			if err := m.remove(ctx, *old); err != nil {
				return err
			}
		}
		skip := isLink || old != nil && m.isUpToDate(ctx, j, *old)
		if !skip && m.announce("copy", e) {
			m.enqueue(j)
			return nil
		}
		m.addBytes(e.Size, skip)
		m.addFile(outcome{Skipped: skip})
		if !m.DryRun {
			m.dst.discard(e, j.leftover)
		}
		if isLink || !skip {
			return nil
		}
		return m.copyAttrs(ctx, e, old)
	})
}

// isUpToDate leaves errors to the copy.
func (m *mirroring) isUpToDate(ctx context.Context, j *job, old entry) bool {
	switch e := j.file; {
	case e.Mode.Type() != old.Mode.Type():
		return false
	case e.isSymlink():
		want, srcErr := m.From.Readlink(m.sourcePath(e))
		have, dstErr := m.To.Readlink(m.destPath(e))
		return srcErr == nil && dstErr == nil && have == want
	case m.Checksum && e.Size == old.Size:
		e.stream = false
		f := largeFile{transfer: m.transfer, job: &job{file: e}, spans: splitEvenly(e.Size)}
		return f.compareSums(ctx)
	default:
		return e.Size == old.Size && e.Mtime == old.Mtime
	}
}

// addHardLink returns how many links to the inode of e the walk has found.
func (m *mirroring) addHardLink(e entry, old *entry) int {
	m.found.Lock()
	defer m.found.Unlock()
	m.links[e.id] = append(m.links[e.id], hardLink{e, old})
	return len(m.links[e.id])
}

// syncHardLink makes link a hard link to the copy of first.
func (m *mirroring) syncHardLink(ctx context.Context, first entry, link hardLink) error {
	target, out := m.destPath(first), m.to.newOutput(link.entry, m.to.newTemp(link.entry))
	defer out.release()
	if _, failed := m.failed.Load(first.Path); failed {
		const format = "cannot link %s to %s, which was not copied"
		return fmt.Errorf(format, filetree.Quote(out.name), filetree.Quote(target))
	}
	if link.old != nil && link.old.Mode.IsRegular() {
		if now, err := m.to.stat(ctx, first); err == nil && now.id == link.old.id {
			return nil
		}
	}
	if !m.announce("link", link.entry) {
		return nil
	} else if err := out.link(func(name string) error { return m.To.Link(target, name) }); err != nil {
		return err
	}
	return out.rename(ctx)
}

// copyAttrs corrects the attributes of the copy of e. old is its state, or nil if it has just been changed.
func (m *mirroring) copyAttrs(ctx context.Context, e entry, old *entry) error {
	announced := old == nil
	if announced {
		if m.DryRun {
			return nil
		}
		now, err := m.to.stat(ctx, e)
		if err != nil {
			return err
		}
		old = &now
	}
	changes, err := m.diffAttrs(e, *old)
	if err != nil || len(changes) == 0 || !announced && !m.announce("change", e) {
		return err
	}
	for _, change := range changes {
		if err := change(); err != nil {
			return err
		}
	}
	return nil
}

// diffAttrs returns the calls that give old the attributes of e. Their order matters: chown clears setuid
// bits and capabilities, and setting an ACL changes the mode.
func (m *mirroring) diffAttrs(e, old entry) (changes []func() error, err error) {
	name, mode, isRoot := m.destPath(e), e.Mode, os.Geteuid() == 0
	if e.Path == "." {
		name = filetree.Join(name, ".") // the top may be a symlink
	}
	if e.Mtime != old.Mtime {
		changes = append(changes, func() error { return m.To.Lchtimes(name, time.Time{}, e.Mtime.Time()) })
	}
	newOwner := isRoot && (e.uid != old.uid || e.gid != old.gid)
	if newOwner {
		changes = append(changes, func() error { return m.To.Lchown(name, e.uid, e.gid) })
	}
	if e.isSymlink() {
		return changes, nil
	}
	want, srcErr := readXattrs(m.From, m.sourcePath(e))
	have, dstErr := readXattrs(m.To, name)
	newXattrs := !maps.Equal(want, have)
	if newXattrs && old.Mode&0o200 == 0 { // setting them requires write permission
		changes = append(changes, func() error { return m.To.Chmod(name, old.Mode|0o200) })
	}
	for attr := range have {
		if _, ok := want[attr]; !ok {
			changes = append(changes, func() error { return ignoreNoData(m.To.Removexattr(name, attr)) })
		}
	}
	for _, attr := range slices.Backward(slices.Sorted(maps.Keys(want))) { // "user." before an ACL forbids it
		if value, ok := have[attr]; !ok || value != want[attr] || newOwner {
			changes = append(changes, func() error { return m.To.Setxattr(name, attr, []byte(want[attr]), 0) })
		}
	}
	if isRoot {
		mode = e.fullMode
	}
	if newOwner || newXattrs || mode != old.fullMode {
		changes = append(changes, func() error { return m.To.Chmod(name, mode) })
	}
	return changes, cmp.Or(srcErr, dstErr)
}

func ignoreNoData(err error) error {
	if errors.Is(err, syscall.ENODATA) {
		return nil
	}
	return err
}

// readXattrs returns the extended attributes to preserve: those that BenchFS supports and the caller may
// set. SELinux labels are host-specific and excluded.
func readXattrs(fsys filetree.FS, name string) (map[string]string, error) {
	names, err := fsys.Listxattr(name)
	attrs := map[string]string{}
	for _, attr := range names {
		privileged := strings.HasPrefix(attr, "trusted.") || strings.HasPrefix(attr, "security.")
		if posix.CheckXattrNamespace(attr) != 0 || privileged && os.Geteuid() != 0 || attr == "security.selinux" {
			continue
		}
		value, err := fsys.Getxattr(name, attr)
		if err != nil {
			return nil, err
		}
		attrs[attr] = string(value)
	}
	return attrs, err
}
