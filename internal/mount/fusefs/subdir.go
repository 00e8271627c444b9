package fusefs

import (
	"context"
	"fmt"
	"path"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/account"
	"github.com/benchfs/benchfs/rpc/wire"
)

// findRoot resolves the directory to mount.
func (f *FS) findRoot(ctx context.Context) error {
	v := f.cfg.Volume
	name := path.Join("/", f.cfg.Subdir)
	r, err := v.Lookup(ctx, &wire.LookupRequest{At: command.At{Dir: posix.RootIno, Path: name}})
	if err == nil && !r.Attr.Mode.IsDir() {
		err = syscall.ENOTDIR
	}
	if err != nil {
		return fmt.Errorf("look up %s in the cluster: %w", name, err)
	}
	f.root = r.Attr.Ino
	f.attached.Observe(fuse.FUSE_ROOT_ID, &r.Attr)
	f.rootAttr.value.Store(new(r.Attr))

	// The kernel never looks up the root, so its inode is added to the table here.
	if root := f.inodes.reference(fuse.FUSE_ROOT_ID); f.root != posix.RootIno {
		root.setTopDir(account.TopDir(name + "/"))
	}
	return nil
}

// The low bits of a node ID are the inode number, and last for nine years at a million creates per second. The next
// bits number the nodes of one file, up to bit 62, which belongs to package attachfs.
const (
	inoBits         = 48
	maxNodesPerFile = 1 << (62 - inoBits)
)

// mountRoot translates between inode numbers and the kernel's node IDs. The ID of a file's first node is its inode
// number, except for the mounted directory, whose node ID is always 1.
type mountRoot struct{ root posix.Ino }

func (m *mountRoot) nodeID(ino posix.Ino) uint64 {
	if ino == m.root {
		return fuse.FUSE_ROOT_ID
	}
	return uint64(ino)
}

func (m *mountRoot) ino(node uint64) posix.Ino {
	if node == fuse.FUSE_ROOT_ID {
		return m.root
	}
	if node>>inoBits >= maxNodesPerFile {
		return posix.Ino(node) // a node of an attached tree must not be taken for a file of the cluster
	}
	return posix.Ino(node & (1<<inoBits - 1))
}

func (m *mountRoot) isRoot(node uint64) bool { return m.ino(node) == m.root }

func (m *mountRoot) at(node uint64, name string) command.At {
	return command.At{Dir: m.ino(node), Path: name}
}
