package extent

import (
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/vfs"
)

// eraOf names the time since which the operating system remembers all that was written to a directory, flushed or not: since
// the machine was started and the file system mounted. It is empty where that cannot be told.
func eraOf(fsys vfs.FS, dir string) string {
	if fsys != vfs.OS {
		return ""
	}
	var st unix.Statx_t
	boot, err := vfs.Boot()
	if err != nil || unix.Statx(unix.AT_FDCWD, dir, 0, unix.STATX_MNT_ID_UNIQUE, &st) != nil || st.Mask&unix.STATX_MNT_ID_UNIQUE == 0 {
		return ""
	}
	return fmt.Sprintf("%s/%d", boot, st.Mnt_id)
}
