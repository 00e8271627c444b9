package fusefs

import (
	"testing"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/memstore"
	"github.com/benchfs/benchfs/internal/mount/names"
)

// The kernel has evicted a directory while there was no process, and a new lookup overtakes that FORGET.
func TestLateForgetKeepsInheritedDirectory(t *testing.T) {
	withMount(t, Config{Names: names.NewTable()}, func(t *testing.T, m testMount) {
		fd, err := unix.MemfdCreate("test", 0)
		must(t, err)
		defer unix.Close(fd)
		store, err := memstore.Open(fd)
		must(t, err)
		records := &Records{Names: store.Table(1)}
		m.cfg.Names.KeepRecords(records.Names)
		must(t, m.other.Mkdir("job/dir", 0o777))
		var dir fuse.EntryOut
		m.ok(m.Lookup(nil, new(on(rootID)), "dir", &dir))

		cfg := m.cfg
		cfg.Names = names.NewTable()
		next := New(cfg)
		must(t, next.KeepRecords(t.Context(), records, 2))
		must(t, next.findRoot(t.Context()))
		m.ok(next.Lookup(nil, new(on(rootID)), "dir", &dir))
		next.Forget(dir.NodeId, 1)
		expect(t, "a recall finds the directory", next.inodes.list()[next.ino(dir.NodeId)] != nil, true)
	})
}
