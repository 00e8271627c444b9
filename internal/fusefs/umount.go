package fusefs

import (
	"errors"
	"os"
	"os/exec"

	"golang.org/x/sys/unix"
)

// Unmount removes the mount on dir, whoever serves it, without asking the file system anything. While files are open it fails
// with EBUSY, or with detach makes the mount vanish at once and lets open files stay until they are closed.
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
	return askHelper(exec.Command(helper, args...)) // everyone else's mounts are the helper's
}
