package fusefs

import (
	"errors"
	"os"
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

// CheckDevice returns a [SiteError] if this process cannot open /dev/fuse.
func CheckDevice() error {
	device, err := os.OpenFile("/dev/fuse", os.O_RDWR, 0)
	switch {
	case err == nil:
		return device.Close()
	case errors.Is(err, os.ErrPermission):
		return &SiteError{err, "Ask an administrator to run 'chmod 666 /dev/fuse', or to allow the device in this " +
			"job or container."}
	}
	return &SiteError{err, "Ask an administrator to run 'modprobe fuse'. In a container, add --device /dev/fuse."}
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
	if os.Geteuid() == 0 {
		if errors.Is(cause, os.ErrPermission) {
			return "In a container, allow mounts with --cap-add SYS_ADMIN --device /dev/fuse."
		}
		return ""
	}
	helper, err := findFusermount()
	if err != nil {
		return "Ask an administrator to install the package fuse3."
	}
	if !isSetuidRoot(helper) {
		return "Ask an administrator to make " + helper + " setuid root, on a file system without nosuid."
	}
	if set, _ := unix.PrctlRetInt(unix.PR_GET_NO_NEW_PRIVS, 0, 0, 0, 0); set == 1 {
		return "This process may not run setuid programs. Start it outside the container, or ask an administrator " +
			"to turn off NoNewPrivileges for it."
	}
	return ""
}

func isSetuidRoot(path string) bool {
	var file unix.Stat_t
	var fs unix.Statfs_t
	return unix.Stat(path, &file) == nil && file.Uid == 0 && file.Mode&syscall.S_ISUID != 0 &&
		unix.Statfs(path, &fs) == nil && fs.Flags&unix.ST_NOSUID == 0
}
