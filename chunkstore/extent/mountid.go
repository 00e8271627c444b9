package extent

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

// mountIDOf identifies the current boot and the mount that contains dir. As long as it is
// unchanged, the page cache has retained all writes, flushed or not. It returns "" if the ID is
// unavailable.
func mountIDOf(fsys vfs.FS, dir string) string {
	if fsys != vfs.OS {
		return ""
	}
	var st unix.Statx_t
	boot, err := vfs.BootID()
	if err != nil {
		return ""
	}

	// Ordinary mount IDs are reused, so a remount could pass for the same mount. Unique ones exist since Linux 6.8.
	err = unix.Statx(unix.AT_FDCWD, dir, 0, unix.STATX_MNT_ID_UNIQUE, &st)
	if err != nil || st.Mask&unix.STATX_MNT_ID_UNIQUE == 0 {
		return ""
	}
	return fmt.Sprintf("%s/%d@%s", boot, st.Mnt_id, findSuperblockID(&st))
}

// findSuperblockID identifies the kernel's instance of a file system by the inode number of its
// sysfs directory. Unlike the mount ID, it is the same in every mount namespace. It returns "" for
// types that have no such directory.
func findSuperblockID(st *unix.Statx_t) string {
	device, err := os.Readlink(fmt.Sprintf("/sys/dev/block/%d:%d", st.Dev_major, st.Dev_minor))
	if err != nil {
		return ""
	}
	for _, fsType := range []string{"ext4", "xfs", "f2fs"} {
		var dir unix.Stat_t
		if unix.Stat(filepath.Join("/sys/fs", fsType, filepath.Base(device)), &dir) == nil {
			return fmt.Sprint(dir.Ino)
		}
	}
	return ""
}

// wasRemounted reports whether two results of mountIDOf prove that the file system was unmounted in
// between. If its disk had failed, that discarded unflushed writes without a trace.
func wasRemounted(before, now string) bool {
	_, a, _ := strings.Cut(before, "@")
	_, b, _ := strings.Cut(now, "@")
	return a != "" && b != "" && a != b
}
