package posix

import (
	"strings"
	"syscall"
)

// CheckXattrName returns ERANGE if name is empty or longer than XattrNameMax.
func CheckXattrName(name string) syscall.Errno {
	if name == "" || len(name) > XattrNameMax {
		return syscall.ERANGE
	}
	return 0
}

// IsACLXattr reports whether name holds an access or default ACL.
func IsACLXattr(name string) bool { return name == XattrACLAccess || name == XattrACLDefault }

// IsTrustedXattr reports whether only privileged callers can see name.
func IsTrustedXattr(name string) bool { return strings.HasPrefix(name, "trusted.") }

// CheckXattrNamespace returns EOPNOTSUPP if name is in an unsupported namespace, and EINVAL if it
// consists only of a namespace prefix.
func CheckXattrNamespace(name string) syscall.Errno {
	if IsACLXattr(name) {
		return 0
	}
	for _, namespace := range []string{"user.", "trusted.", "security."} {
		if rest, ok := strings.CutPrefix(name, namespace); ok {
			if rest == "" {
				return syscall.EINVAL
			}
			return 0
		}
	}
	return syscall.EOPNOTSUPP
}

// CheckSetXattr returns EPERM if the namespace rules forbid c to set or remove attribute name on a.
// If needsAccess is true, the caller must also check write permission.
func (c *Cred) CheckSetXattr(a *Attr, name string) (_ syscall.Errno, needsAccess bool) {
	namespace, _, _ := strings.Cut(name, ".")
	switch {
	case namespace == "system":
		return 0, false // the ACLs have their own rules
	case (namespace == "trusted" || namespace == "security") && !c.IsCapable(a):
		return syscall.EPERM, false
	case namespace == "trusted" || namespace == "security":
		return 0, false
	case namespace == "user" && !a.Mode.IsRegular() && !a.Mode.IsDir():
		return syscall.EPERM, false
	case namespace == "user" && a.Mode.IsDir() && a.Mode&syscall.S_ISVTX != 0 && !c.Owns(a):
		return syscall.EPERM, false
	case IsSyncStateXattr(name) && a.Ino == RootIno && c.Owns(a):
		// A drain keeps its records here, also if the job has made the root read-only. The owner gains no right, since
		// it could change the mode.
		return 0, false
	}
	return 0, true
}

// CheckGetXattr returns ENODATA if the namespace rules hide attribute name on a from c. If
// needsAccess is true, the caller must also check read permission.
func (c *Cred) CheckGetXattr(a *Attr, name string) (_ syscall.Errno, needsAccess bool) {
	namespace, _, _ := strings.Cut(name, ".")
	switch {
	case namespace == "system" || namespace == "security":
		return 0, false
	case namespace == "trusted" && !c.IsCapable(a):
		return syscall.ENODATA, false
	case namespace == "trusted":
		return 0, false
	case namespace == "user" && !a.Mode.IsRegular() && !a.Mode.IsDir():
		return syscall.ENODATA, false
	}
	return 0, true
}

// XattrCapability is the attribute that holds file capabilities. A write or chown removes it.
const XattrCapability = "security.capability"

// XattrSyncStatePrefix starts the attributes in which staging records what it has copied. They are not listed, so that
// programs do not copy them.
const XattrSyncStatePrefix = "user.benchfs.staged."

// IsSyncStateXattr reports whether name starts with [XattrSyncStatePrefix].
func IsSyncStateXattr(name string) bool { return strings.HasPrefix(name, XattrSyncStatePrefix) }

// XattrAttachment holds the ID of the source that mounts show in place of an empty directory. It is not listed.
const XattrAttachment = "user.benchfs.attachment"

// XattrAttachmentKey holds what another process needs to serve a writable attachment. That permits supplying its
// contents, so only the directory's owner may read it. It is not listed.
const XattrAttachmentKey = XattrAttachment + ".key"

// IsAttachmentXattr reports whether name is one of the attributes of an attachment's top.
func IsAttachmentXattr(name string) bool {
	return name == XattrAttachment || name == XattrAttachmentKey
}

// IsReservedXattr reports whether only clients of the cluster may change an attribute. The users that allow_other
// admits have no credential. They could otherwise attach a job's source or destination to a directory of their own,
// and read its private files, or forge the records from which a later coordinator continues.
func IsReservedXattr(name string) bool {
	return IsAttachmentXattr(name) || IsSyncStateXattr(name)
}

// WritablePrefix precedes the ID in [XattrAttachment] if the source is imported into the directory instead.
const WritablePrefix = "rw:"

// The top of an attachment has one of these in its Rdev, for which a directory has no other use.
const (
	AttachedReadOnly = 1 // as long as it has XattrAttachment
	AttachedWritable = 2 // for good
)

// IsAttached reports whether a is the top of an attachment.
func (a *Attr) IsAttached() bool { return a.Rdev != 0 && a.Mode.IsDir() }

// IsAttachedReadOnly reports whether a is a directory whose entries only mounts know.
func (a *Attr) IsAttachedReadOnly() bool { return a.Rdev == AttachedReadOnly && a.Mode.IsDir() }

// IsAttachedWritable reports whether a is the top of a writable attachment.
func (a *Attr) IsAttachedWritable() bool { return a.Rdev == AttachedWritable && a.Mode.IsDir() }

// ListsXattr reports whether listxattr(2) shows c an attribute of this name.
func (c *Cred) ListsXattr(name string) bool {
	return (c.UID == 0 || !IsTrustedXattr(name)) && !IsReservedXattr(name)
}
