package state

import (
	"slices"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// prepareReplace returns the command that replaces the empty file /f by a new copy.
func (c *client) prepareReplace(t *testing.T) *command.Replace {
	a := c.m.stat(t, c.m.mustFind(t, "f"))
	copied := c.must(&command.Create{At: root("."), Mode: 0o600, Write: true, Tmpfile: true, NoGrant: true})
	return &command.Replace{At: root("f"), Ino: a.Ino, Version: a.Version, Copy: copied.Attr.Ino}
}

// newReplaceClient returns root's client of a file system in which user 7 owns /f, which is inode 2.
func newReplaceClient(t *testing.T) *client {
	c := newClient(t, newMachine())
	c.must(&command.SetAttr{At: root("."), Mask: command.SetMode, Mode: 0o777})
	c.must(&command.Create{At: root("f"), Mode: 0o644})
	c.must(&command.SetAttr{At: root("f"), Mask: command.SetUID | command.SetGID, UID: 7, GID: 8})
	return c
}

// encodeACL returns an ACL that grants everything to the owner and to the given number of users, from UID 100 on.
func encodeACL(users int) []byte {
	entry := func(tag, perm byte, id int) []byte { return []byte{tag, 0, perm, 0, byte(id), byte(id >> 8), 0, 0} }
	acl := append([]byte{2, 0, 0, 0}, entry(0x01, 7, 0)...)
	for i := range users {
		acl = append(acl, entry(0x02, 7, 100+i)...)
	}
	return slices.Concat(acl, entry(0x04, 0, 0), entry(0x10, 7, 0), entry(0x20, 0, 0))
}

func TestReplaceKeepsAttributes(t *testing.T) {
	c := newReplaceClient(t)
	c.must(&command.SetXattr{At: root("f"), Name: posix.XattrACLAccess, Value: encodeACL(1)})
	c.must(&command.SetXattr{At: root("."), Name: posix.XattrACLDefault, Value: encodeACL(2)})
	c.m.commit(&command.SetQuota{Dir: posix.RootIno, Limit: Usage{Files: 10}})
	want := c.m.stat(t, 2)
	m := c.prepareReplace(t)
	c.must(m)

	got := c.report(command.WriteReport{Ino: m.Copy, Closes: 1})
	want.Ino = c.m.mustFind(t, "f")
	want.Version = got.Version
	want.Ctime = got.Ctime
	if got != want {
		t.Errorf("the copy has %+v, want %+v", got, want)
	}
	for uid, want := range map[uint32]syscall.Errno{100: 0, 101: syscall.EACCES} {
		if _, e := c.m.Lookup(root("f"), false, &posix.Cred{UID: uid}, posix.W); e != want {
			t.Errorf("access by user %d = %v, want %v", uid, e, want)
		}
	}

	old := command.At{Dir: m.Ino}
	for _, late := range []command.Command{
		&command.OpenWrite{At: old, Held: true}, &command.SetAttr{At: old, Mask: command.SetSize, Size: 1},
		&command.SetXattr{At: old, Name: "user.a"}, &command.Link{Old: old, New: root("g")},
	} {
		if e := c.do(late).Errno; e != syscall.ESTALE {
			t.Errorf("%s of the replaced inode = %v", late.Kind(), e)
		}
	}
	if problem := checkInvariants(c.m.State); problem != "" {
		t.Error(problem)
	}
}

// A lock file must not get two exclusive holders, one on each inode.
func TestReplaceKeepsLocksExclusive(t *testing.T) {
	c := newReplaceClient(t)
	exclusive := &command.Lock{Ino: 2, Owner: 1, Flock: true, Type: command.WriteLock}
	expired := newClient(t, c.m)
	expired.must(exclusive)
	sessions := []uint64{expired.Session}
	c.m.commit(&command.SessionEnd{Sessions: sessions})
	c.must(c.prepareReplace(t))

	for _, tt := range []struct {
		cmd  command.Command
		want syscall.Errno
	}{
		{&command.ReclaimLocks{Ino: 2, Owner: 1, Flock: true, Sessions: sessions}, syscall.ENOLCK},
		{exclusive, syscall.ESTALE},
		{&command.DelegateLocks{Ino: 2, Flock: true, Type: command.WriteLock}, syscall.ESTALE},
		{&command.Lock{Ino: 2, Owner: 1, Flock: true, Type: command.ReadLock}, 0},
	} {
		if e := c.do(tt.cmd).Errno; e != tt.want {
			t.Errorf("%s %+v of the replaced inode = %v, want %v", tt.cmd.Kind(), tt.cmd, e, tt.want)
		}
	}
}

// Each replaced inode keeps its attributes until it is collected.
func TestReplaceCannotMultiplyXattrs(t *testing.T) {
	c := newReplaceClient(t)
	c.Cred.UID = 7
	value := make([]byte, 64<<10)
	c.must(&command.SetXattr{At: root("f"), Name: "user.a", Value: value})
	for range 2 * ownerXattrBaseBytes / len(value) {
		m := c.prepareReplace(t)
		if e := c.do(m).Errno; e == syscall.EDQUOT {
			return
		} else if e != 0 {
			t.Fatal(e)
		}
		c.report(command.WriteReport{Ino: m.Copy, Closes: 1})
	}
	t.Error("the owner has twice the allowed attributes")
}

func TestReplaceIsRefused(t *testing.T) {
	f := root("f")
	for name, tt := range map[string]struct {
		cmd    command.Command
		before syscall.Errno // the result if cmd precedes the copy
	}{
		"open":         {&command.OpenWrite{At: f}, syscall.EBUSY},
		"link":         {&command.Link{Old: f, New: root("link")}, syscall.EMLINK},
		"lock":         {&command.Lock{Ino: 2, Owner: 1, Type: command.ReadLock}, syscall.EBUSY},
		"chmod":        {&command.SetAttr{At: f, Mask: command.SetMode, Mode: 0o400}, 0},
		"extend":       {&command.SetAttr{At: f, Mask: command.SetSize, Size: 1}, syscall.EINVAL},
		"chown":        {&command.SetAttr{At: f, Mask: command.SetUID, UID: 9}, syscall.EPERM},
		"setgid":       {&command.SetAttr{At: f, Mask: command.SetMode, Mode: 0o2755}, syscall.EPERM},
		"capabilities": {&command.SetXattr{At: f, Name: posix.XattrCapability}, syscall.EPERM},
		"overwrite":    {&command.Rename{Old: root("g"), New: f}, syscall.EPERM},
		"move away":    {&command.Rename{Old: f, New: root("h"), Flags: command.RenameWhiteout}, syscall.EINVAL},
	} {
		t.Run(name, func(t *testing.T) {
			other := newReplaceClient(t)
			other.must(&command.Create{At: root("g")})
			owner := newClient(t, other.m)
			owner.Cred.UID = 7
			m := owner.prepareReplace(t)
			other.must(tt.cmd)
			want := command.ErrCopyOutdated
			if tt.cmd.Kind() == command.KindLock { // it does not change the inode
				want = syscall.EBUSY
			}
			if e := owner.do(m).Errno; e != want {
				t.Errorf("during the copy: %v, want %v", e, want)
			}
			if e := owner.do(owner.prepareReplace(t)).Errno; e != tt.before {
				t.Errorf("before the copy: %v, want %v", e, tt.before)
			}
		})
	}
}
