package metadata

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/base/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/kv"
	"github.com/benchfs/benchfs/metadata/state"
)

// onPebble is smallFiles with the namespace on disk and no cache.
func onPebble(cfg *Config) {
	smallFiles(cfg)
	cfg.Tables.OnDisk = true
}

func (c *testCluster) createFiles(first, last int) {
	for i := first; i <= last; i++ {
		c.create(fmt.Sprint(i))
	}
}

// snapshot takes a snapshot and returns the paths of its attached files.
func (n *testNode) snapshot() (files []string) {
	n.cluster.wait("snapshot", func() bool { return n.Raft.raft.Snapshot().Error() == nil })
	id := must(n.Disk.store.Snapshots().List())[0].ID
	for _, dir := range must(n.disk.ReadDir("metadata/snapshots")) {
		path := filepath.Join("metadata/snapshots", dir.Name())
		if dir.IsDir() &&
			strings.HasPrefix(dir.Name(), id+".") {
			entries, _ := n.disk.ReadDir(path) // a later snapshot may have replaced it
			for _, e := range entries {
				files = append(files, filepath.Join(path, e.Name()))
			}
		}
	}
	return files
}

func (n *testNode) dump() []byte {
	var b bytes.Buffer
	must(n.fsm.current.Load().State.Freeze().WriteTo(&b))
	return b.Bytes()
}

// TestPebbleSnapshotTransfer converts a namespace to Pebble, and has a new and a lagging member install
// its checkpoints. The new one is configured for memory.
func TestPebbleSnapshotTransfer(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, smallFiles)
	first := c.nodes[0]
	c.createFiles(1, 50)
	c.configure = onPebble
	first.restart()
	c.createFiles(51, 150)
	c.join(c.start(memfs.New()))
	c.configure = smallFiles
	c.join(c.start(memfs.New()))

	lagging := c.nodes[slices.IndexFunc(c.nodes, func(n *testNode) bool { return n != c.leader() })]
	lagging.kill(1)
	c.leader().restart() // forgets that it holds its log for the new members
	c.createFiles(151, 250)
	lagging.restart()
	for _, n := range c.nodes {
		c.wait("equal dump at "+string(n.cfg.Node.ID), func() bool { return bytes.Equal(n.dump(), c.leader().dump()) })
		if !n.fsm.current.Load().State.OnDisk() {
			t.Errorf("%s has the namespace in memory", n.cfg.Node.ID)
		}
	}
	for i, n := range c.nodes {
		n.kill(uint64(i))
	}
	for _, n := range c.nodes {
		n.restart()
	}
	c.checkFiles("%d", 250)
}

// TestPebbleSnapshotIsIncremental checks that a snapshot writes much less than the namespace, and that a
// restart reads much less.
func TestPebbleSnapshotIsIncremental(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(cfg *Config) { cfg.Tables = TablesConfig{OnDisk: true, CacheBytes: 1 << 30} })
	n := c.nodes[0]
	many := &command.CreateMany{Dir: posix.RootIno, Files: make([]command.NewFile, 1000)}
	for batch := range 30 {
		for i := range many.Files {
			many.Files[i].Name = fmt.Sprintf("%d-%d", batch, i)
		}
		if r, err := n.Apply(testContext(t), &command.Entry{Cmd: many}); err != nil || r.Applied != 1000 {
			t.Fatal(r, err)
		}
	}
	writes := n.faults.Inject(faultfs.Fault{Op: faultfs.Write, Name: ".sst"})
	n.snapshot()
	whole := writes()
	c.create("1")
	n.snapshot()
	if again, size := writes()-whole, n.Disk.store.Snapshots().NewestBytes(); again > whole/10 || size > 20_000 {
		t.Errorf("the second snapshot has %d bytes and took %d writes to tables; the first took %d", size, again, whole)
	}
	var reads func() int
	c.configure = func(cfg *Config) { reads = n.faults.Inject(faultfs.Fault{Op: faultfs.Read, Name: ".sst"}) }
	n.restart()
	c.checkFiles("%d", 1)
	if reads() > whole/2 {
		t.Errorf("a restart took %d reads of tables that took %d writes", reads(), whole)
	}
}

// TestPebbleIOErrors checks that each error stops the service, is never taken for a missing file, and
// loses nothing.
func TestPebbleIOErrors(t *testing.T) {
	t.Parallel()
	lookUp := func(t *testing.T, n *testNode) error {
		lost, err := n.missingFiles(Local, "1", "2")
		if len(lost) > 0 {
			t.Errorf("%v is reported as missing", lost)
		}
		return err
	}
	recreate := func(t *testing.T, n *testNode) error {
		_, err := n.Apply(testContext(t), create("1"))
		return err
	}
	dump := func(_ *testing.T, n *testNode) error {
		_, err := n.fsm.current.Load().State.Freeze().WriteTo(new(bytes.Buffer))
		return err
	}
	checkpoint := func(_ *testing.T, n *testNode) error {
		n.cluster.create("new")
		return n.Raft.raft.Snapshot().Error()
	}
	for name, tt := range map[string]struct {
		op  faultfs.Op
		run func(*testing.T, *testNode) error
	}{
		"lookup": {faultfs.Read, lookUp}, "apply": {faultfs.Read, recreate}, "dump": {faultfs.Read, dump},
		"write": {faultfs.Write, checkpoint}, "sync": {faultfs.Sync, checkpoint}, "link": {faultfs.Link, checkpoint},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := newCluster(t, 1, func(cfg *Config) { cfg.Tables.OnDisk = true })
			n := c.nodes[0]
			c.createFiles(1, 3)
			n.snapshot()
			n.faults.Inject(faultfs.Fault{Op: tt.op, Name: ".sst", Err: syscall.EIO})
			if tt.run(t, n) == nil {
				t.Error("no error")
			}
			if err := n.Wait(testContext(t)); !errors.Is(err, syscall.EIO) {
				t.Errorf("Wait = %v, want EIO", err)
			}
			n.kill(1)
			n.restart()
			c.checkFiles("%d", 3)
		})
	}
}

// TestPebbleCorruptTable flips a bit in each table. The member must stop, and then set its metadata aside
// to restore it from the others.
func TestPebbleCorruptTable(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(cfg *Config) { cfg.Tables.OnDisk, cfg.HasPeers = true, true })
	n := c.nodes[0]
	c.createFiles(1, 3)
	for _, name := range n.snapshot() {
		f, b := must(n.disk.OpenFile(name, os.O_RDWR, 0)), make([]byte, 1)
		must(f.ReadAt(b, 10))
		must(f.WriteAt([]byte{b[0] ^ 1}, 10))
	}
	if lost, err := n.missingFiles(Local, "1"); err == nil || len(lost) > 0 {
		t.Errorf("lookup in a corrupt table: %v missing, error %v", lost, err)
	}
	if err := n.Wait(testContext(t)); !errors.Is(err, kv.ErrCorrupt) {
		t.Errorf("Wait = %v, want %v", err, kv.ErrCorrupt)
	}
	n.restart()
	if n.Disk.HasState() {
		t.Error("the corrupt metadata is still in use")
	}
}

// TestPebbleFullDisk checks that a checkpoint on a full disk fails without stopping the service, and that
// a later one includes its changes.
func TestPebbleFullDisk(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(cfg *Config) { cfg.Tables.OnDisk = true })
	n := c.nodes[0]
	n.faults.Inject(faultfs.Fault{Op: faultfs.Write, Name: ".sst", Err: syscall.ENOSPC})
	for i := range 3 {
		c.create(fmt.Sprint(i + 1))
		if err := n.Raft.raft.Snapshot().Error(); err == nil || n.Err() != nil {
			t.Fatalf("snapshot on a full disk: %v; service: %v", err, n.Err())
		}
	}
	n.faults.Heal()
	n.snapshot()
	n.kill(0)
	n.restart()
	c.checkFiles("%d", 3)
	if inodes := must(ReadLocal(n.Service, (*state.State).Inodes)); inodes != 4 {
		t.Errorf("%d inodes, want 4", inodes)
	}
}

// TestPebbleLoadedDump loads a dump and restarts before it is checkpointed. If the node then cannot move
// the dump to disk, it must not start from the older snapshot, which lacks it.
func TestPebbleLoadedDump(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, func(cfg *Config) { cfg.Tables.OnDisk = true })
	n := c.nodes[0]
	c.createFiles(1, 2)
	n.snapshot()
	dump := must(state.Read(bytes.NewReader(n.dump())))
	dump.Apply(1, create("3"))
	if err := n.Replace(testContext(t), dump, &state.Holders{}, true); err != nil {
		t.Fatal(err)
	}
	n.kill(0)
	cfg, full := n.cfg, faultfs.New(n.disk)
	full.Inject(faultfs.Fault{Op: faultfs.Mkdir, Name: "tables/1", Err: syscall.ENOSPC})
	cfg.FS, cfg.Streams, cfg.Transport = full, nil, newLoopback()
	if s, err := Open(testContext(t), cfg); err == nil {
		t.Fatal("the node has started without the dump", s.Close())
	} else if !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("Open: %v, want ENOSPC", err)
	}
	n.restart()
	c.checkFiles("%d", 3)
}
