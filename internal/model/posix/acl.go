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

// ACLTag is the type of an ACL entry. Entries are sorted by tag.
type ACLTag uint16

// ACL tags, as in acl(5).
const (
	ACLUserObj  ACLTag = 0x01 // the owner
	ACLUser     ACLTag = 0x02 // a named user
	ACLGroupObj ACLTag = 0x04 // the owning group
	ACLGroup    ACLTag = 0x08 // a named group
	ACLMask     ACLTag = 0x10 // upper bound for named users, named groups and the owning group
	ACLOther    ACLTag = 0x20
)

// ACLEntry is one entry of an [ACL].
type ACLEntry struct {
	Tag  ACLTag
	Perm uint16
	ID   uint32 // UID or GID for ACLUser and ACLGroup, otherwise noID
}

const (
	noID          = ^uint32(0)
	aclVersion    = 2
	aclEntryBytes = 8
)

// ACL is a POSIX access control list. A nil ACL means that only the mode bits apply.
type ACL []ACLEntry

// ParseACL decodes an ACL in Linux's extended attribute format. It returns nil for an empty list,
// EINVAL for an invalid one, and EOPNOTSUPP for an unknown format version.
func ParseACL(b []byte) (ACL, syscall.Errno) {
	if len(b) == 0 {
		return nil, 0
	}
	if len(b) < 4 || (len(b)-4)%aclEntryBytes != 0 {
		return nil, syscall.EINVAL
	}
	if binary.LittleEndian.Uint32(b) != aclVersion {
		return nil, syscall.EOPNOTSUPP
	}
	var l ACL
	for b = b[4:]; len(b) > 0; b = b[aclEntryBytes:] {
		le := binary.LittleEndian
		e := ACLEntry{ACLTag(le.Uint16(b)), le.Uint16(b[2:]), le.Uint32(b[4:])}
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

// Bytes encodes l in the format that [ParseACL] accepts.
func (l ACL) Bytes() []byte {
	b := binary.LittleEndian.AppendUint32(make([]byte, 0, 4+aclEntryBytes*len(l)), aclVersion)
	for _, e := range l {
		b = binary.LittleEndian.AppendUint16(b, uint16(e.Tag))
		b = binary.LittleEndian.AppendUint16(b, e.Perm)
		b = binary.LittleEndian.AppendUint32(b, e.ID)
	}
	return b
}

// valid reports whether l is sorted, has exactly one owner, group and other entry, and has a mask
// if it contains named users or groups.
func (l ACL) valid() bool {
	var seen ACLTag
	for i, e := range l {
		single := e.Tag != ACLUser && e.Tag != ACLGroup
		switch {
		// A valid tag is a single bit, which also lets seen hold the set of tags.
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

// perm returns the permissions of the first entry with tag t.
func (l ACL) perm(t ACLTag) (Mode, bool) {
	i := slices.IndexFunc(l, func(e ACLEntry) bool { return e.Tag == t })
	if i < 0 {
		return 0, false
	}
	return Mode(l[i].Perm), true
}

// allows implements the access check of acl(5) for a caller that does not own the inode.
func (l ACL) allows(c *Cred, a *Attr, want Mode) bool {
	// Only an ACL without named entries may lack a mask, and nothing then limits its group entry.
	mask, masked := l.perm(ACLMask)
	if !masked {
		mask = 7
	}

	// The first class that matches the caller decides, even if a later one would allow more; that is how an ACL
	// denies access. The entries are sorted, so named users come before groups. The mask limits both, so that chmod
	// can restrict them.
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

			// One group must grant all of want, since the permissions of several do not add up. If this one does
			// not, a later one still may.
			if c.InGroup(gid) {
				member = true
				if has {
					return want&^mask == 0
				}
			}
		}
	}

	// A member of any listed group does not fall back to the permissions of others.
	other, _ := l.perm(ACLOther)
	return !member && want&^other == 0
}

// Mode returns the permission bits that correspond to l, and whether they are equivalent to it. The
// group bits come from the mask entry if there is one.
func (l ACL) Mode() (perm Mode, equivalent bool) {
	user, _ := l.perm(ACLUserObj)
	group, _ := l.perm(ACLGroupObj)
	other, _ := l.perm(ACLOther)
	mask, masked := l.perm(ACLMask)
	if masked {
		group = mask
	}
	return user<<6 | group<<3 | other, len(l) == 3
}

// WithMode returns a copy of l updated for a chmod(2) to mode m.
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

// Inherit returns the access ACL and mode of an inode created with mode m in a directory whose
// default ACL is l. The returned ACL is nil if the mode is equivalent to it.
func (l ACL) Inherit(m Mode) (ACL, Mode) {
	have, _ := l.Mode()
	m = m&^0o777 | m&have
	access := l.WithMode(m)
	if _, equivalent := access.Mode(); equivalent {
		access = nil
	}
	return access, m
}
