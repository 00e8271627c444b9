package fusefs

import (
	"errors"
	"os"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// SiteError is a failure to mount that the host's configuration explains.
type SiteError struct {
	Err    error
	Advice string // one or more sentences for the user
}

func (e *SiteError) Error() string { return e.Err.Error() + "\n" + e.Advice }
func (e *SiteError) Unwrap() error { return e.Err }

const (
	grantDevice = "In a container, add --device /dev/fuse. In Kubernetes, request it from a device plugin; " +
		"a hostPath volume is not enough."
	grantCapability = "In a container, add --cap-add SYS_ADMIN, or in Kubernetes add SYS_ADMIN to " +
		"securityContext.capabilities. Docker and Kubernetes grant it only to user 0."
)

// CheckDevice returns a [SiteError] if this process cannot open /dev/fuse.
func CheckDevice() error {
	device, err := os.OpenFile("/dev/fuse", os.O_RDWR, 0)
	switch {
	case err == nil:
		return device.Close()
	case errors.Is(err, unix.EPERM): // the file's mode would give EACCES
		return &SiteError{err, "Ask an administrator to allow the device in this job's cgroup. " + grantDevice}
	case errors.Is(err, unix.EACCES):
		return &SiteError{err, "Ask an administrator to run 'chmod 666 /dev/fuse' on the host."}
	}
	return &SiteError{err, "Ask an administrator to run 'modprobe fuse'. " + grantDevice}
}

// addAdvice returns a [SiteError] if it finds why mounting has failed with err, and otherwise err.
func addAdvice(err error) error {
	if advice := findAdvice(err); advice != "" {
		err = &SiteError{err, advice}
	}

	// Without the device, no other advice would help.
	if deviceErr := CheckDevice(); deviceErr != nil {
		return deviceErr
	}
	return err
}

func findAdvice(cause error) string {
	if mountsDirectly() {
		switch {
		case !errors.Is(cause, os.ErrPermission):
			return ""
		case !hasSysAdmin():
			return "This process lacks the capability to mount. " + grantCapability
		}
		return "This process has CAP_SYS_ADMIN, so AppArmor, SELinux or seccomp may forbid the mount. " +
			"In a container, try --security-opt apparmor=unconfined, " +
			"or in Kubernetes an appArmorProfile of type Unconfined."
	}
	helper, err := findFusermount()
	if err != nil {
		return "Ask an administrator to install the package fuse3. " + grantCapability
	}
	if !isSetuidRoot(helper) {
		return "Ask an administrator to make " + helper + " setuid root, on a file system without nosuid."
	}
	if set, _ := unix.PrctlRetInt(unix.PR_GET_NO_NEW_PRIVS, 0, 0, 0, 0); set == 1 {
		return "This process may not run setuid programs. Ask an administrator to turn off NoNewPrivileges for it, " +
			"or start it outside Apptainer or Enroot. " + grantCapability
	}

	// fusermount exits with the same status for every failure, and only it can tell whether LDAP knows the user.
	if strings.Contains(cause.Error(), "could not determine username") {
		return "fusermount needs an entry for your user ID in /etc/passwd. Add one, or put " +
			"'unshare --map-root-user --mount' in front of 'benchfs run', which then needs no fusermount."
	}
	return ""
}

func isSetuidRoot(path string) bool {
	var file unix.Stat_t
	var fs unix.Statfs_t
	return unix.Stat(path, &file) == nil && file.Uid == 0 && file.Mode&syscall.S_ISUID != 0 &&
		unix.Statfs(path, &fs) == nil && fs.Flags&unix.ST_NOSUID == 0
}
