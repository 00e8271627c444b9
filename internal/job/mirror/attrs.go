package mirror

import (
	"context"
	"errors"
	"maps"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/dir"
)

// completeAttrs sets the remaining attributes of an entry that has just been written.
func (m *syncPolicy) completeAttrs(ctx context.Context, e store.Entry) error {
	now, err := m.dst.Stat(ctx, e.Path)
	if err != nil {
		return err
	}

	changes, err := m.diffAttrs(e, now)
	if err != nil {
		return err
	}
	return applyChanges(changes)
}

// correctAttrs is for an entry whose contents are up to date. It announces a change if there is any.
func (m *syncPolicy) correctAttrs(e, old store.Entry) error {
	changes, err := m.diffAttrs(e, old)
	if err != nil {
		return err
	}

	if len(changes) == 0 || !m.announce("change", e) {
		return nil
	}
	return applyChanges(changes)
}

func applyChanges(changes []func() error) error {
	for _, change := range changes {
		if err := change(); err != nil {
			return err
		}
	}
	return nil
}

// diffAttrs returns the calls that give old the attributes of e, in order.
func (m *syncPolicy) diffAttrs(e, old store.Entry) (changes []func() error, _ error) {
	add := func(change func() error) { changes = append(changes, change) }
	name := m.destPath(e)
	if e.Path == "." {
		name = filetree.Join(name, ".") // the top may be a symlink
	}

	if e.Mtime != old.Mtime {
		add(func() error { return m.To.Lchtimes(name, time.Time{}, e.Mtime.Time()) })
	}

	// A chown clears the setuid bits and the capabilities, so it comes first, and both are set again after it.
	isRoot := os.Geteuid() == 0
	newOwner := isRoot && (e.Inode.UID != old.Inode.UID || e.Inode.GID != old.Inode.GID)
	if newOwner {
		add(func() error { return m.To.Lchown(name, e.Inode.UID, e.Inode.GID) })
	}
	if e.IsSymlink() {
		return changes, nil
	}

	want, err := dir.ReadXattrs(m.From, m.sourcePath(e))
	if err != nil {
		return nil, err
	}
	have, err := dir.ReadXattrs(m.To, name)
	if err != nil {
		return nil, err
	}

	// Changing an attribute in "user." requires write permission. An ACL may take that away again, so the names are
	// set in descending order, which puts "system." later.
	newXattrs := !maps.Equal(want, have)
	if newXattrs && old.Mode&0o200 == 0 {
		add(func() error { return m.To.Chmod(name, old.SafeMode()|0o200) })
	}
	for attr := range have {
		if _, ok := want[attr]; !ok {
			add(func() error { return m.removeXattr(name, attr) })
		}
	}
	for _, attr := range slices.Backward(slices.Sorted(maps.Keys(want))) {
		if value, ok := have[attr]; !ok || value != want[attr] || newOwner {
			add(func() error { return m.To.Setxattr(name, attr, []byte(want[attr]), 0) })
		}
	}

	// The mode comes last, since setting an ACL changes it. Root has preserved the owner, so all bits are safe.
	mode := e.SafeMode()
	if isRoot {
		mode = e.Mode
	}
	if newOwner || newXattrs || mode != old.Mode {
		add(func() error { return m.To.Chmod(name, mode) })
	}
	return changes, nil
}

// removeXattr accepts an attribute that a chown has already removed.
func (m *syncPolicy) removeXattr(name, attr string) error {
	if err := m.To.Removexattr(name, attr); !errors.Is(err, syscall.ENODATA) {
		return err
	}
	return nil
}
