package fusefs

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// drainXattr is a virtual attribute of the root directory. Reading it drains the volume, and its value
// is the error message, if any. For the system namespace the kernel checks no permissions, which
// would need the cluster.
const drainXattr = "system.benchfs.drain"

// maxDrainBytes is the kernel's limit on the value of an attribute (XATTR_SIZE_MAX).
const maxDrainBytes = 64 << 10

// ErrDisconnected means that the process of a mount has exited without unmounting.
var ErrDisconnected = errors.New("the mount process had exited; changes that were not synced may be lost")

// Drain waits until the mount on dir, which another process serves, has committed all completed calls.
// It returns an error if that fails or some were lost, [ErrDisconnected] if the process has exited, and nil
// if dir is not such a mount.
func Drain(dir string) error {
	message := make([]byte, maxDrainBytes)
	for {
		switch n, err := unix.Lgetxattr(dir, drainXattr, message); {
		case err == unix.EINTR:
		case err == unix.ENOTCONN || err == unix.ECONNABORTED:
			return ErrDisconnected
		case err != nil || n == 0:
			return nil
		default:
			return errors.New(string(message[:n]))
		}
	}
}

func (f *FS) answerDrain(cancel <-chan struct{}, h *fuse.InHeader, dest []byte) (uint32, fuse.Status) {
	defer f.cfg.Profile.SaveFinal() // so that the file is complete when 'benchfs umount' returns
	ctx, done := f.callers.context(cancel, h, interruptGrace)
	defer done()

	// This limit is fixed, because a running program could keep modifying pages. Its expiry records no loss.
	limited, stop := context.WithTimeout(ctx, f.cfg.Volume.Cluster.Timeout)
	defer stop()
	pagesErr := f.awaitWritebacks(limited)
	if pagesErr != nil {
		var paths []string
		for _, ino := range f.listUnconfirmed() {
			paths = append(paths, f.cfg.Volume.Losses.FindPath(ino))
		}
		pagesErr = fmt.Errorf("%w; their files are %q", pagesErr, paths)
	}
	drainErr := f.cfg.Volume.Drain(ctx)
	err := errors.Join(f.cfg.Volume.Losses.Err(), pagesErr, drainErr)
	if err == nil {
		return 0, fuse.OK
	}

	// Any user of the mount can read the attribute, and the message has the paths of all users.
	message := err.Error()
	if h.Uid != 0 && int(h.Uid) != os.Geteuid() {
		message = "changes were lost, or are not stored yet"
	}

	// A longer value would give ERANGE, which Drain cannot tell from the response of another file system.
	return copyXattr(dest, []byte(message[:min(len(message), maxDrainBytes)]))
}

// Unmount unmounts dir, which another process may be serving, without sending it any request. It
// fails with EBUSY if files are open. With detach it does a lazy unmount instead, and open files
// remain usable until closed.
func Unmount(dir string, detach bool) error {
	flags := unix.UMOUNT_NOFOLLOW
	if detach {
		flags |= unix.MNT_DETACH
	}
	err := unix.Unmount(dir, flags)

	// A user other than root needs the setuid helper.
	if !errors.Is(err, unix.EPERM) || os.Geteuid() == 0 {
		return os.NewSyscallError("umount", err)
	}
	args := []string{"-u", "--", dir}
	if detach {
		args = append([]string{"-z"}, args...)
	}
	err = runFusermount(nil, args...)
	if err != nil && strings.HasSuffix(err.Error(), " busy") { // fusermount reports the errno only as untranslated text
		return os.NewSyscallError("umount", unix.EBUSY)
	}
	return err
}
