package fusefs

import (
	"errors"
	"os"
	"os/exec"

	"golang.org/x/sys/unix"
)

// Unmount unmounts dir, which another process may be serving, without sending it any request. It
// fails with EBUSY if files are open. With detach it does a lazy unmount instead, and open files
// remain usable until closed.
func Unmount(dir string, detach bool) error {
	flags := unix.UMOUNT_NOFOLLOW
	if detach {
		flags |= unix.MNT_DETACH
	}
	err := unix.Unmount(dir, flags)
	if !errors.Is(err, unix.EPERM) || os.Geteuid() == 0 {
		return os.NewSyscallError("umount", err)
	}
	args := []string{"-u", "--", dir}
	if detach {
		args = append([]string{"-z"}, args...)
	}
	return runFusermount(exec.Command(fusermount, args...)) // unprivileged users need fusermount
}
