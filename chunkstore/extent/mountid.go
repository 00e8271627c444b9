package extent

import (
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/vfs"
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
	if err != nil || unix.Statx(unix.AT_FDCWD, dir, 0, unix.STATX_MNT_ID_UNIQUE, &st) != nil || st.Mask&unix.STATX_MNT_ID_UNIQUE == 0 {
		return ""
	}
	return fmt.Sprintf("%s/%d", boot, st.Mnt_id)
}
