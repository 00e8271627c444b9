package posix

import (
	"encoding/binary"
	"slices"
	"syscall"
)

// Names of the extended attributes that carry ACLs.
const (
	XattrACLAccess  = "system.posix_acl_access"
	XattrACLDefault = "system.posix_acl_default"
)

// ACLTag says whom an entry of an ACL is about. An ACL's entries are in this order.
type ACLTag uint16

// The tags.
const (
	ACLUserObj  ACLTag = 0x01 // the owner
	ACLUser     ACLTag = 0x02 // the user ID
	ACLGroupObj ACLTag = 0x04 // the owning group
	ACLGroup    ACLTag = 0x08 // the group ID
	ACLMask     ACLTag = 0x10 // the most that users and groups by number, and the owning group, can have
	ACLOther    ACLTag = 0x20
)

// ACLEntry grants rights.
type ACLEntry struct {
	Tag  ACLTag
	Perm uint16
	ID   uint32 // of ACLUser and ACLGroup, otherwise noID
}

const (
	noID       = ^uint32(0)
	aclVersion = 2
	aclEntry   = 8 // bytes
)

// ACL is a POSIX access control list. nil is one that says no more than the mode.
type ACL []ACLEntry

// ParseACL reads the value of one of the ACL attributes. One without entries is nil. It returns EINVAL for what is no
// valid list, and EOPNOTSUPP for another version of the format.
func ParseACL(b []byte) (ACL, syscall.Errno) {
	if len(b) == 0 {
		return nil, 0
	}
	if len(b) < 4 || (len(b)-4)%aclEntry != 0 {
		return nil, syscall.EINVAL
	}
	if binary.LittleEndian.Uint32(b) != aclVersion {
		return nil, syscall.EOPNOTSUPP
	}
	var l ACL
	for b = b[4:]; len(b) > 0; b = b[aclEntry:] {
		e := ACLEntry{ACLTag(binary.LittleEndian.Uint16(b)), binary.LittleEndian.Uint16(b[2:]), binary.LittleEndian.Uint32(b[4:])}
		if e.Tag != ACLUser && e.Tag != ACLGroup {
			e.ID = noID
		}
		l = append(l, e)
	}
	if len(l) > 0 && !l.valid() {
		return nil, syscall.EINVAL
	}
	return l, 0
}

// Bytes returns the attribute's value that [ParseACL] reads.
func (l ACL) Bytes() []byte {
	b := binary.LittleEndian.AppendUint32(make([]byte, 0, 4+aclEntry*len(l)), aclVersion)
	for _, e := range l {
		b = binary.LittleEndian.AppendUint16(b, uint16(e.Tag))
		b = binary.LittleEndian.AppendUint16(b, e.Perm)
		b = binary.LittleEndian.AppendUint32(b, e.ID)
	}
	return b
}

// valid reports whether l has each of the three basic entries once, in order, and a mask when it names users or groups.
func (l ACL) valid() bool {
	var seen ACLTag
	for i, e := range l {
		single := e.Tag != ACLUser && e.Tag != ACLGroup
		switch {
		case e.Perm&^7 != 0, e.Tag == 0, e.Tag&(e.Tag-1) != 0, e.Tag > ACLOther:
			return false
		case i > 0 && e.Tag < l[i-1].Tag, single && seen&e.Tag != 0, !single && e.ID == noID:
			return false
		}
		seen |= e.Tag
	}
	basic := ACLUserObj | ACLGroupObj | ACLOther
	return seen&basic == basic && (seen&(ACLUser|ACLGroup) == 0 || seen&ACLMask != 0)
}

// perm returns the rights of the first entry with the tag.
func (l ACL) perm(t ACLTag) (Mode, bool) {
	i := slices.IndexFunc(l, func(e ACLEntry) bool { return e.Tag == t })
	if i < 0 {
		return 0, false
	}
	return Mode(l[i].Perm), true
}

// may reports whether c, who does not own the inode, has the rights want.
func (l ACL) may(c *Cred, a *Attr, want Mode) bool {
	mask, masked := l.perm(ACLMask)
	if !masked {
		mask = 7
	}
	member := false
	for _, e := range l {
		has := want&^Mode(e.Perm) == 0
		switch e.Tag {
		case ACLUser:
			if e.ID == c.UID {
				return has && want&^mask == 0
			}
		case ACLGroupObj, ACLGroup:
			gid := e.ID
			if e.Tag == ACLGroupObj {
				gid = a.GID
			}
			if c.InGroup(gid) {
				if member = true; has {
					return want&^mask == 0
				}
			}
		}
	}
	other, _ := l.perm(ACLOther)
	return !member && want&^other == 0
}

// Mode returns the permission bits that stand for l, and whether they say all that l does. The group's are the mask's when
// there is one.
func (l ACL) Mode() (perm Mode, all bool) {
	user, _ := l.perm(ACLUserObj)
	group, _ := l.perm(ACLGroupObj)
	other, _ := l.perm(ACLOther)
	mask, masked := l.perm(ACLMask)
	if masked {
		group = mask
	}
	return user<<6 | group<<3 | other, len(l) == 3
}

// WithMode returns l as chmod(2) to mode m leaves it.
func (l ACL) WithMode(m Mode) ACL {
	_, masked := l.perm(ACLMask)
	out := slices.Clone(l)
	for i := range out {
		e := &out[i]
		switch {
		case e.Tag == ACLUserObj:
			e.Perm = uint16(m >> 6 & 7)
		case e.Tag == ACLMask, e.Tag == ACLGroupObj && !masked:
			e.Perm = uint16(m >> 3 & 7)
		case e.Tag == ACLOther:
			e.Perm = uint16(m & 7)
		}
	}
	return out
}

// Inherit returns the access ACL and the mode of an inode made with mode m in a directory whose default ACL is l. The ACL
// is nil when the mode says it all.
func (l ACL) Inherit(m Mode) (ACL, Mode) {
	have, _ := l.Mode()
	m = m&^0o777 | m&have
	access := l.WithMode(m)
	if _, all := access.Mode(); all {
		access = nil
	}
	return access, m
}
