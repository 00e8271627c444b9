package posix

import (
	"syscall"
	"time"
)

// Keep, as a UID or GID in a chown, leaves it as it is.
const Keep = ^uint32(0)

// setgidExec is a setgid bit that lets others run a file with its group's rights; alone it once meant mandatory locking.
const setgidExec = syscall.S_ISGID | syscall.S_IXGRP

// Chmod returns the mode that c's chmod(2) of a to perm comes to, or EPERM. The setgid bit needs membership in the group.
func (c *Cred) Chmod(a *Attr, perm Mode) (Mode, syscall.Errno) {
	if !c.Owns(a) {
		return 0, syscall.EPERM
	}
	if c.UID != 0 && !c.InGroup(a.GID) {
		perm &^= syscall.S_ISGID
	}
	return a.Mode.Type() | perm.Perm(), 0
}

// Chown reports whether c may give a to uid and gid, either of which may be [Keep]: only root gives files away, and owners
// choose among their groups. It returns EPERM.
func (c *Cred) Chown(a *Attr, uid, gid uint32) syscall.Errno {
	switch {
	case c.UID == 0:
		return 0
	case uid != Keep && (c.UID != a.UID || uid != a.UID):
		return syscall.EPERM
	case gid != Keep && (c.UID != a.UID || gid != a.GID && !c.InGroup(gid)):
		return syscall.EPERM
	}
	return 0
}

// Disown returns the mode that chown(2) by c leaves: files lose their setuid bit, and the setgid bit when it means
// execution, whoever asks.
func (c *Cred) Disown(a *Attr) Mode {
	if a.Mode.IsDir() {
		return a.Mode
	}
	m := a.Mode &^ syscall.S_ISUID
	if m&setgidExec == setgidExec || c.UID != 0 && !c.InGroup(a.GID) {
		m &^= syscall.S_ISGID
	}
	return m
}

// Overwrite returns the mode that a write(2) or truncation by c leaves: as [Cred.Disown], but root's keeps all.
func (c *Cred) Overwrite(a *Attr) Mode {
	if c.UID == 0 || !a.Mode.IsRegular() {
		return a.Mode
	}
	return c.Disown(a)
}

// NewOwner returns the owner, group and mode of an inode that c makes with mode m in directory dir: a setgid directory
// hands down its group, and to directories the bit itself.
func (c *Cred) NewOwner(dir *Attr, m Mode) (uid, gid uint32, mode Mode) {
	if dir.Mode&syscall.S_ISGID == 0 {
		return c.UID, c.GID, m
	}
	if m.IsDir() {
		m |= syscall.S_ISGID
	} else if m&setgidExec == setgidExec && c.UID != 0 && !c.InGroup(dir.GID) {
		m &^= syscall.S_ISGID
	}
	return c.UID, dir.GID, m
}

// Read notes that data was read at time t, as Linux does with the option relatime: after a change, and otherwise once a day. What was
// read before the last change does not count, because that may have been an utimensat(2). It reports whether a has changed.
func (a *Attr) Read(t Time) bool {
	if t <= a.Ctime || a.Atime > max(a.Mtime, a.Ctime) && t-a.Atime < Time(24*time.Hour) {
		return false
	}
	a.Atime = t
	return true
}

// Wrote notes that data was written at time t. An mtime in the future, which only utimensat(2) makes, gives way.
func (a *Attr) Wrote(t Time) {
	if t > a.Mtime || a.Mtime > a.Ctime {
		a.Mtime = t
	}
	a.Ctime = max(a.Ctime, t)
}
