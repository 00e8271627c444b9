package posix

import (
	"strings"
	"syscall"
)

// XattrName returns ERANGE unless name has a length that an extended attribute's name can have.
func XattrName(name string) syscall.Errno {
	if name == "" || len(name) > XattrNameMax {
		return syscall.ERANGE
	}
	return 0
}

// XattrSpace returns EOPNOTSUPP unless name is in a namespace that we keep, and EINVAL when it is no more than a namespace.
func XattrSpace(name string) syscall.Errno {
	if name == XattrACLAccess || name == XattrACLDefault {
		return 0
	}
	for _, space := range []string{"user.", "trusted.", "security."} {
		if rest, ok := strings.CutPrefix(name, space); ok {
			if rest == "" {
				return syscall.EINVAL
			}
			return 0
		}
	}
	return syscall.EOPNOTSUPP
}

// SetXattr reports whether c may change the attribute name of a. access says that the right to write a is needed too.
func (c *Cred) SetXattr(a *Attr, name string) (_ syscall.Errno, access bool) {
	space, _, _ := strings.Cut(name, ".")
	switch {
	case space == "system":
		return 0, false // the ACLs have their own rules
	case (space == "trusted" || space == "security") && c.UID != 0:
		return syscall.EPERM, false
	case space == "trusted" || space == "security":
		return 0, false
	case space == "user" && !a.Mode.IsRegular() && !a.Mode.IsDir():
		return syscall.EPERM, false
	case space == "user" && a.Mode.IsDir() && a.Mode&syscall.S_ISVTX != 0 && !c.Owns(a):
		return syscall.EPERM, false
	}
	return 0, true
}

// GetXattr is the same as [Cred.SetXattr] for reading.
func (c *Cred) GetXattr(a *Attr, name string) (_ syscall.Errno, access bool) {
	space, _, _ := strings.Cut(name, ".")
	switch {
	case space == "system" || space == "security":
		return 0, false
	case space == "trusted" && c.UID != 0:
		return syscall.ENODATA, false
	case space == "trusted":
		return 0, false
	case space == "user" && !a.Mode.IsRegular() && !a.Mode.IsDir():
		return syscall.ENODATA, false
	}
	return 0, true
}

// XattrCapability holds the capabilities that a program gets. A write or a new owner removes it.
const XattrCapability = "security.capability"
