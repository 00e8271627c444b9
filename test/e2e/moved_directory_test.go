package e2e

import (
	"errors"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/tier"
)

// This reproduces a known fault in docs/STATUS.md, and checks its remedy. An expired dentry is not invalidated, so it
// remains an alias of its directory, which __d_unalias cannot move while a rename holds s_vfs_rename_mutex.
func TestStatAllowsRenameOfRemotelyMovedDirectory(t *testing.T) {
	tier.Require(t, tier.Long)
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	local, remote := c.Mount(), c.Mount()
	mustSucceed(t, os.MkdirAll(local+"/a/d", 0o755), os.Mkdir(local+"/b", 0o755))
	time.Sleep(13 * time.Second) // longer than any dentry's timeout; see generationTime in kcache
	mustSucceed(t, syscall.Rename(remote+"/a/d", remote+"/b/d"))

	// The call succeeds if the kernel has reclaimed the dentry meanwhile.
	err := syscall.Rename(local+"/b/d", local+"/d")
	t.Logf("first rename: %v", err)
	if errors.Is(err, syscall.ESTALE) {
		_, err = os.Stat(local + "/b/d")
		err = errors.Join(err, syscall.Rename(local+"/b/d", local+"/d"))
	}
	mustSucceed(t, err, syscall.Rmdir(remote+"/d"))
}
