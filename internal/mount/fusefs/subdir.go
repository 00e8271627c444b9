package fusefs

import (
	"context"
	"fmt"
	"path"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/account"
	"github.com/benchfs/benchfs/rpc/wire"
)

// findRoot resolves the directory to mount.
func (f *FS) findRoot(ctx context.Context) error {
	v, name := f.cfg.Volume, path.Join("/", f.cfg.Subdir)
	r, err := v.Lookup(ctx, &wire.LookupRequest{At: at(uint64(posix.RootIno), name)})
	if err == nil && !r.Attr.Mode.IsDir() {
		err = syscall.ENOTDIR
	}
	if err != nil {
		return fmt.Errorf("look up %s in the cluster: %w", name, err)
	}
	f.root = r.Attr.Ino
	if root := f.inodes.reference(f.root, fuse.FUSE_ROOT_ID); f.root != posix.RootIno {
		root.setTopDir(account.TopDir(name + "/"))
	}
	return nil
}

// nodeID returns the kernel's name for an inode. That of the mount's root is always 1.
func (f *FS) nodeID(ino posix.Ino) uint64 {
	if ino == f.root {
		return fuse.FUSE_ROOT_ID
	}
	return uint64(ino)
}

func (f *FS) isRoot(node uint64) bool { return posix.Ino(node) == f.root }

// resolveRoot replaces node ID 1 by the inode number of the mounted directory. Each handler whose request
// can refer to a directory must call it first.
func (f *FS) resolveRoot(nodes ...*uint64) {
	for _, node := range nodes {
		if *node == fuse.FUSE_ROOT_ID {
			*node = uint64(f.root)
		}
	}
}
