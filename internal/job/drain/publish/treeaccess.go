package publish

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// unlockedFile lists the directories whose modes prepare has changed, parents first.
const unlockedFile = "unlocked"

// enterDirs makes a visible change before the record. Without root, nothing else can look into such a directory.
func (tr *tree) enterDirs(ctx context.Context, t *txn, dirs []dirStep) error {
	var locked []Dir
	for _, d := range dirs {
		if d.Existed && d.Old.Mode&0o100 == 0 {
			locked = append(locked, Dir{Path: d.Path, Mode: d.Old.Mode})
		}
	}
	if len(locked) == 0 {
		return nil
	}

	var earlier []Dir
	if _, err := load(ctx, tr, t.join(unlockedFile), &earlier); err != nil {
		return err
	}
	if err := save(ctx, tr, t.join(unlockedFile), append(earlier, locked...)); err != nil {
		return err
	}

	return forEach(ctx, len(locked), func(i int) error { return tr.unlockDir(ctx, locked[i].Path) })
}

func (tr *tree) rollBack(ctx context.Context, t *txn) error {
	if err := tr.restoreBorrowed(ctx, t); err != nil {
		return err
	}

	var unlocked []Dir
	if _, err := load(ctx, tr, t.join(unlockedFile), &unlocked); err != nil {
		return err
	}

	for _, d := range slices.Backward(unlocked) {
		if !isPublic(d.Path) {
			continue
		}

		// Access is denied if an earlier call has dealt with it and with its parent. The owner's own chmod stays.
		e, err := tr.stat(ctx, d.Path)
		if err != nil && !store.IsDenied(err) {
			return err
		}
		if !e.isDir() || e.Mode != d.Mode|0o700 {
			continue
		}

		if err := tr.finishDir(ctx, t, &dirStep{SetMode: true, New: attrs{Mode: d.Mode}}, d.Path); err != nil {
			return err
		}
	}
	return nil
}

// unlockDir gives the owner of a directory all permissions, until finishDir.
func (tr *tree) unlockDir(ctx context.Context, name string) error {
	e, err := tr.stat(ctx, name)
	if !e.isDir() || e.Mode&0o700 == 0o700 {
		return err
	}

	return tr.chmod(name, e.Mode|0o700)
}

// shareArea opens a new work area to the users who may write to the top, whatever this one's umask and group. It can
// outlast this job, and their jobs need it too.
func (tr *tree) shareArea(ctx context.Context, top *entry) error {
	area, err := tr.statExisting(ctx, store.WorkDir)
	if err != nil {
		return err
	}

	// A user namespace may have no number for a group or user of the top, which must not stop this job.
	if area.Inode.GID != top.Inode.GID {
		_ = tr.setGroup(area.Path, top.Inode.GID)
	}

	// A default ACL has been inherited. Setting one again could clear the setgid bit; see setAttrs.
	inherited, _ := tr.readACL(area.Path, posix.XattrACLAccess)
	if acl, _ := tr.readACL(top.Path, posix.XattrACLAccess); acl != "" && inherited == "" {
		_ = tr.setACL(area.Path, posix.XattrACLAccess, admitUser(acl, top.Inode.UID))
	}

	return tr.setAttrs(area, top.Mode|0o700, area.Mtime)
}

// admitUser returns an ACL, as an extended attribute, that also gives all permissions to its file's owner and to uid.
func admitUser(value string, uid int) string {
	acl, _ := posix.ParseACL([]byte(value)) // the kernel has validated it
	acl = slices.DeleteFunc(acl, func(e posix.ACLEntry) bool {
		return e.Tag == posix.ACLUserObj || e.Tag == posix.ACLUser && e.ID == uint32(uid)
	})

	acl = append(acl, posix.ACL{{Tag: posix.ACLUserObj, Perm: 7}, {Tag: posix.ACLUser, ID: uint32(uid), Perm: 7}}...)
	slices.SortFunc(acl, func(a, b posix.ACLEntry) int {
		return cmp.Or(cmp.Compare(a.Tag, b.Tag), cmp.Compare(a.ID, b.ID))
	})
	return string(acl.Bytes())
}

// inheritedAttrs is what a directory passes on to new entries. Files are created in the work area, and would keep what
// they have inherited there.
type inheritedAttrs struct {
	setgid bool
	gid    int    // of new entries
	acl    string // the default ACL, as an extended attribute
}

func (tr *tree) readInheritedAttrs(dir *entry) (inheritedAttrs, error) {
	h := inheritedAttrs{setgid: dir.Mode&fs.ModeSetgid != 0, gid: os.Getegid()}
	if h.setgid {
		h.gid = dir.Inode.GID
	}

	var err error
	h.acl, err = tr.readACL(dir.Path, posix.XattrACLDefault)
	return h, err
}

// adopt makes a new entry look as if it had been created under a parent that passes on to, instead of from. That may
// change its mode.
func (tr *tree) adopt(name string, mode fs.FileMode, from, to inheritedAttrs) error {
	if from.gid != to.gid {
		if err := tr.setGroup(name, to.gid); err != nil {
			return err
		}
	}

	if from.acl == to.acl || mode.Type() == fs.ModeSymlink {
		return nil
	}

	if mode.IsDir() {
		if err := tr.setACL(name, posix.XattrACLDefault, to.acl); err != nil {
			return err
		}
	}
	return tr.setACL(name, posix.XattrACLAccess, to.acl)
}

// readUmask avoids the system call, which would change the mask of all threads for a moment.
var readUmask = sync.OnceValue(func() fs.FileMode {
	mask := fs.FileMode(0o022)
	status, _ := os.ReadFile("/proc/self/status")
	_, value, _ := strings.Cut(string(status), "\nUmask:")
	_, _ = fmt.Sscanf(value, "%o", &mask) // keeps the default if there is none
	return mask
})

// applyTo returns the mode that an entry would have if the job had created it with these inherited attributes. A
// default ACL takes the place of the umask, so this undoes the umask where the mode looks like its result. A private
// file stays private.
func (h inheritedAttrs) applyTo(mode fs.FileMode) fs.FileMode {
	if mode.IsDir() && h.setgid {
		mode |= fs.ModeSetgid
	}
	if h.acl == "" {
		return mode
	}

	for _, requested := range []fs.FileMode{0o666, 0o777} {
		if mode.Perm() == requested&^readUmask() && mode&0o077 != 0 {
			mode |= requested
		}
	}

	acl, _ := posix.ParseACL([]byte(h.acl)) // the kernel has validated it
	allowed, _ := acl.Mode()
	return mode &^ (fs.ModePerm &^ fs.FileMode(allowed))
}

// checkWritable reports now what would otherwise fail after the record.
func (tr *tree) checkWritable(dir *entry) error {
	err := tr.at(dir.Path, func(dir int, name string) error {
		return unix.Faccessat(dir, name, unix.W_OK|unix.X_OK, 0)
	})
	if err == nil || errors.Is(err, unix.EACCES) && dir.Inode.UID == tr.uid { // see unlockDir
		return nil
	}
	return &fs.PathError{Op: "write to", Path: dir.Path, Err: err}
}

// checkNotPrivate refuses an entry of the job that has the name of another user's directory which this user may not
// read. The restore has left that out, so the job could not see it. A conflict name would break the paths of its
// owner, whose own job may be using them, and leaving out the job's entry would publish only a part of each snapshot.
func (tr *tree) checkNotPrivate(dir *entry) error {
	err := tr.at(dir.Path, func(dir int, name string) error {
		return unix.Faccessat(dir, name, unix.R_OK|unix.X_OK, 0)
	})
	if !store.IsDenied(err) || dir.Inode.UID == tr.uid {
		return nil
	}
	return fmt.Errorf("%q is another user's private directory, so use another name in the job: %w",
		dir.Path, unix.EACCES)
}

// checkRemovable is checkWritable for an entry of a sticky directory.
func (tr *tree) checkRemovable(dir, e *entry) error {
	if dir != nil && e != nil && dir.Mode&fs.ModeSticky != 0 &&
		!slices.Contains([]int{0, dir.Inode.UID, e.Inode.UID}, tr.uid) {
		return &fs.PathError{Op: "replace another user's", Path: e.Path, Err: unix.EPERM}
	}
	return nil
}
