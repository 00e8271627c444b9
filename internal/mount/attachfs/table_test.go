package attachfs

import (
	"syscall"
	"testing"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

func newFile(version string, size int64) *treeNode {
	return (&treeNode{root: 2, path: "."}).newChild(2, &wire.SourceEntry{Name: "f", Version: version, Size: size})
}

// Versions with one ID would share the kernel's page cache.
func TestVersionsAreDistinctNodes(t *testing.T) {
	nodes := table{nodes: map[uint64]*treeNode{}}
	first := nodes.reference(newFile("1", 1))
	for _, n := range []*treeNode{newFile("2", 1), newFile("1", 2)} { // the latter has the same hash
		if id := nodes.reference(n); id == first || !isNode(id) {
			t.Errorf("%+v has ID %x, and the first version %x", n, id, first)
		}
	}
}

func TestListingAndLookupAgreeOnInodeNumbers(t *testing.T) {
	nodes := table{nodes: map[uint64]*treeNode{}}
	for _, name := range []string{".", "a", "b", "a/b"} {
		dir := &treeNode{root: 2, path: name}
		for _, e := range []*wire.SourceEntry{{Name: "a"}, {Name: "b"}} {
			listed := hashEntry(dir.root, dir.path, e)
			if found := nodes.reference(dir.newChild(2, e)); found != listed {
				t.Errorf("%s/%s is listed as %x, and found as %x", name, e.Name, listed, found)
			}
		}
	}
}

func TestNodeLivesUntilItsLastLookupIsForgotten(t *testing.T) {
	nodes, drops := table{nodes: map[uint64]*treeNode{}}, 0
	ids := []uint64{nodes.reference(newFile("1", 1)), nodes.reference(newFile("1", 1))}
	for i, id := range ids {
		nodes.forget(id, 1, func(uint64) { drops++ })
		if drops != i || len(nodes.nodes) != 1-i {
			t.Errorf("after %d forgets: %d drops, and %d nodes", i+1, drops, len(nodes.nodes))
		}
	}
}

func TestSourceCannotSupplyDevicesOrSetuid(t *testing.T) {
	f := &FS{cfg: Config{FillAttr: func(out *fuse.Attr, a *posix.Attr) { out.Mode = uint32(a.Mode) }}}
	for _, mode := range []posix.Mode{syscall.S_IFBLK | 0o755, syscall.S_IFREG | 0o6755} {
		var out fuse.Attr
		f.fillAttr(&out, 1, &treeNode{Mode: mode})
		if out.Mode != syscall.S_IFREG|0o755 {
			t.Errorf("mode %o appears as %o", mode, out.Mode)
		}
	}
}
