package command

import "github.com/benchfs/benchfs/internal/model/posix"

// RequestedOwner returns the new owner and group, or [posix.KeepID] for those that m does not set.
func (m *SetAttr) RequestedOwner() (uid, gid uint32) {
	uid = posix.KeepID
	gid = posix.KeepID
	if m.Mask&SetUID != 0 {
		uid = m.UID
	}
	if m.Mask&SetGID != 0 {
		gid = m.GID
	}
	return uid, gid
}

// ApplyOwner copies the owner and group that m sets to a.
func (m *SetAttr) ApplyOwner(a *posix.Attr) {
	uid, gid := m.RequestedOwner()
	if uid != posix.KeepID {
		a.UID = uid
	}
	if gid != posix.KeepID {
		a.GID = gid
	}
}

// ApplyTimes copies the atime and mtime that m sets to a.
func (m *SetAttr) ApplyTimes(a *posix.Attr, now posix.Time) {
	switch {
	case m.Mask&SetAtimeNow != 0:
		a.Atime = now
	case m.Mask&SetAtime != 0:
		a.Atime = m.Atime
	}
	switch {
	case m.Mask&SetMtimeNow != 0:
		a.Mtime = now
	case m.Mask&SetMtime != 0:
		a.Mtime = m.Mtime
	}
}
