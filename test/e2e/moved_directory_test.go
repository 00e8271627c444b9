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

// This shows why no invalidation can cure that fault. The dentry of an open directory remains an alias even after the
// kernel has dropped its name.
func TestOpenDirectoryKeepsAliasAfterInvalidation(t *testing.T) {
	tier.Require(t, tier.Long)
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	local, remote := c.Mount(), c.Mount()
	mustSucceed(t, os.MkdirAll(local+"/a/d", 0o755), os.Mkdir(local+"/b", 0o755))
	dir, err := os.Open(local + "/a/d")
	mustSucceed(t, err)
	defer dir.Close()
	mustSucceed(t, syscall.Rename(remote+"/a/d", remote+"/b/d"))

	// If the recall has not invalidated the dentry, this lookup does.
	if _, err := os.Stat(local + "/a/d"); !errors.Is(err, syscall.ENOENT) {
		t.Fatalf("stat of the old name = %v, want ENOENT", err)
	}
	if err := syscall.Rename(local+"/b/d", local+"/d"); !errors.Is(err, syscall.ESTALE) {
		t.Fatalf("rename = %v, want ESTALE; if this kernel can move the alias, update docs/STATUS.md", err)
	}
	mustSucceed(t, dir.Close(), syscall.Rename(local+"/b/d", local+"/d"))
}
