package snapshot_test

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/tier"
)

var superuser = &posix.Cred{}

// world is a simulated cluster with a directory /out, and a client that takes snapshots.
type world struct {
	*simulate.Cluster
	t           *testing.T
	snapshotter *volume.Volume
	out         posix.Ino
	volumes     []*volume.Volume
}

func withWorld(t *testing.T, nodes int, test func(*testing.T, *world), options ...simulate.Option) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{Cluster: simulate.Up(t, nodes, nodes, 16<<10, options...), t: t}
		defer w.Down()
		defer func() {
			for _, v := range w.volumes {
				v.Abort()
				_ = v.Close()
			}
		}()
		time.Sleep(15 * time.Second) // until all nodes vote

		w.snapshotter = w.dial("snapshotter")

		// Imports are made as the user who runs the test.
		res, err := w.snapshotter.Mutate(t.Context(), superuser, &command.Mkdir{At: inRoot("out"), Mode: 0o777})
		w.must(err)
		w.out = res.Attr.Ino
		test(t, w)
	})
}

func inRoot(path string) command.At { return command.At{Dir: posix.RootIno, Path: path} }

func (w *world) must(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

func (w *world) dial(host string) *volume.Volume {
	v, err := volume.Dial(w.t.Context(), volume.Config{Servers: w.Addrs(), Transport: w.Net.Node(host)})
	w.must(err)
	w.volumes = append(w.volumes, v)
	return v
}

// mount is a client that buffers writes and queues operations.
type mount struct {
	*volume.Volume
	t      *testing.T
	queued int // operations that were acknowledged before their commit
}

// addMounts returns mounts on the hosts m0, m1 and so on.
func (w *world) addMounts(n int) (all []*mount) {
	for i := range n {
		v := w.dial(fmt.Sprint("m", i))
		v.EnableWriteBack()
		v.EnableLeases(func(posix.Ino, string) func() { return nil }, false)
		all = append(all, &mount{Volume: v, t: w.t})
	}
	time.Sleep(time.Second) // until they have leases
	return all
}

// lookUp does what a kernel does before a system call.
func (m *mount) lookUp(paths ...command.At) {
	for _, at := range paths {
		if _, ok := m.CachedEntry(at); !ok {
			_, _ = m.FetchEntry(m.t.Context(), &wire.LookupRequest{At: at})
		}
	}
}

func (m *mount) mutate(cmd command.Command) (posix.Ino, error) {
	m.lookUp(command.Paths(cmd)...)
	if cmd.Kind() != command.KindLink {
		if e, err := m.MutateAsync(m.t.Context(), asRoot, cmd); err == nil {
			m.queued++
			return e.Attr.Ino, nil
		}
	}
	res, err := m.Mutate(m.t.Context(), superuser, cmd)
	return res.Attr.Ino, err
}

func (m *mount) open(at command.At, flag int) (*volume.Handle, error) {
	m.lookUp(at)
	if h, _ := m.CreateAsync(m.t.Context(), asRoot, at, os.O_RDWR, 0o644, 0); h != nil {
		m.queued++
		return h, nil
	}
	return m.Open(m.t.Context(), superuser, at, os.O_RDWR|os.O_CREATE|syscall.O_NOFOLLOW|flag, 0o644, 0)
}

// node is a file of a model or of a replica.
type node struct {
	inode   snapmeta.Inode
	data    []byte
	entries map[string]posix.Ino
}

type tree map[posix.Ino]*node

func (tr tree) add(ino posix.Ino, mode posix.Mode) *node {
	tr[ino] = &node{inode: snapmeta.Inode{Attr: posix.Attr{Mode: mode}}, entries: map[string]posix.Ino{}}
	return tr[ino]
}

// selectReachable returns the part of tr that roots lead to.
func (tr tree) selectReachable(roots ...posix.Ino) tree {
	found := tree{}
	for todo := slices.Clone(roots); len(todo) > 0; todo = todo[1:] {
		if ino := todo[0]; ino != 0 && found[ino] == nil {
			found[ino] = tr[ino]
			todo = slices.AppendSeq(todo, maps.Values(tr[ino].entries))
		}
	}
	return found
}

func (tr tree) resolve(path string) posix.Ino {
	ino := posix.RootIno
	for name := range strings.SplitSeq(path, "/") {
		ino = tr[ino].entries[name]
		if ino == 0 || tr[ino].inode.Attr.Mode.IsSymlink() { // the links of these tests dangle
			return 0
		}
	}
	return ino
}

func (tr tree) describe(roots []posix.Ino) string {
	text := fmt.Sprintln(roots)
	for _, ino := range slices.Sorted(maps.Keys(tr.selectReachable(roots...))) {
		n := tr[ino]
		text += fmt.Sprintf("%d: %o %q %d bytes %x %v\n",
			ino, n.inode.Attr.Mode, n.inode.Target, len(n.data), crc32.ChecksumIEEE(n.data), n.entries)
	}
	return text
}

// apply returns tr after the diff of c, without reading data.
func (tr tree) apply(c *snapshot.Snapshot) tree {
	if c.Full {
		tr = tree{}
	}
	for _, n := range c.Inodes {
		if old := tr[n.Attr.Ino]; old == nil {
			tr.add(n.Attr.Ino, 0)
		} else if old.inode.Attr.DataVersion != n.Attr.DataVersion {
			old.data = nil
		}
		tr[n.Attr.Ino].inode = n
	}
	for _, d := range c.Dentries {
		tr[d.Dir].entries[d.Name] = d.Child
		if d.Child == 0 {
			delete(tr[d.Dir].entries, d.Name)
		}
	}
	return tr.selectReachable(c.Roots...)
}

// readData reads the files of tr whose data has changed.
func (w *world) readData(tr tree, c *snapshot.Snapshot) {
	w.t.Helper()
	w.must(w.tryReadData(tr, c))
}

func (w *world) tryReadData(tr tree, c *snapshot.Snapshot) error {
	for _, n := range tr {
		if n.inode.Attr.Mode.IsRegular() && n.data == nil {
			data := make([]byte, n.inode.Attr.Size)
			_, err := snapshot.Open(w.snapshotter, c.File(&n.inode)).ReadAt(w.t.Context(), data, 0)
			if err != nil && err != io.EOF {
				return err
			}
			n.data = data
		}
	}
	return c.Check(w.t.Context())
}

func (w *world) take(watch *snapshot.Watch, o snapshot.Options) *snapshot.Snapshot {
	w.t.Helper()
	c, err := watch.Take(w.t.Context(), o)
	w.must(err)
	return c
}

// driver makes random calls, one at a time, and applies those that succeed to a model.
type driver struct {
	*world
	*rand.Rand
	model tree
	files []*volume.Handle // open, and never flushed before their close
}

func (d *driver) pickName(m *mount) command.At {
	at := inRoot("")
	for {
		at.Path = string(rune('a' + d.IntN(3)))
		m.lookUp(at)
		child := d.model[at.Dir].entries[at.Path]
		if child == 0 || !d.model[child].inode.Attr.Mode.IsDir() || d.IntN(6) == 0 {
			return at
		}
		at.Dir = child
	}
}

// succeeded accepts the errors with which POSIX refuses a random call.
func (d *driver) succeeded(err error) bool {
	refusals := []error{
		syscall.ENOENT, syscall.EEXIST, syscall.EISDIR, syscall.ENOTDIR, syscall.ENOTEMPTY, syscall.EINVAL,
		syscall.EPERM, syscall.ELOOP,
	}
	if !slices.ContainsFunc(refusals, func(e error) bool { return errors.Is(err, e) }) {
		d.must(err)
	}
	return err == nil
}

func (d *driver) changeName(m *mount) {
	at := d.pickName(m)
	to := d.pickName(m)
	entries := d.model[at.Dir].entries
	ino := entries[at.Path]
	var created posix.Ino
	try := func(cmd command.Command) bool {
		var err error
		created, err = m.mutate(cmd)
		return d.succeeded(err)
	}

	switch kind := d.IntN(12); {
	case kind < 3 || ino == 0 && at.Dir == posix.RootIno:
		if try(&command.Mkdir{At: at, Mode: 0o755}) {
			d.model.add(created, syscall.S_IFDIR|0o755)
			entries[at.Path] = created
		}
	case kind == 3:
		if try(&command.Symlink{At: at, Target: "nowhere"}) {
			d.model.add(created, syscall.S_IFLNK|0o777).inode.Target = "nowhere"
			entries[at.Path] = created
		}
	case kind < 6 || ino == 0:
		flag := os.O_TRUNC * d.IntN(2)
		if h, err := m.open(at, flag); d.succeeded(err) {
			if ino == 0 {
				d.model.add(h.Ino(), syscall.S_IFREG|0o644)
			} else if flag != 0 {
				d.model[ino].data = nil
			}
			entries[at.Path] = h.Ino()
			d.files = append(d.files, h)
		}
	case kind == 6:
		if try(&command.Link{Old: at, New: to}) {
			d.model[to.Dir].entries[to.Path] = ino
		}
	case kind == 7 && !d.model[ino].inode.Attr.Mode.IsSymlink():
		mode := d.model[ino].inode.Attr.Mode.Type() | posix.Mode(d.IntN(0o1000))
		if try(&command.SetAttr{At: command.At{Dir: ino}, Mask: command.SetMode, Mode: mode.Perm()}) {
			d.model[ino].inode.Attr.Mode = mode
		}
	case kind < 10:
		if try(&command.Unlink{At: at, Dir: d.model[ino].inode.Attr.Mode.IsDir()}) {
			delete(entries, at.Path)
		}
	default:
		if try(&command.Rename{Old: at, New: to}) && d.model[to.Dir].entries[to.Path] != ino {
			delete(entries, at.Path)
			d.model[to.Dir].entries[to.Path] = ino
		}
	}
}

func (d *driver) changeData() {
	ctx := d.t.Context()
	i := d.IntN(len(d.files))
	h := d.files[i]
	n := d.model[h.Ino()]
	data := []byte(strings.Repeat(fmt.Sprint(d.Uint32()), 1+d.IntN(900)))
	off := d.IntN(len(n.data) + 100)
	grown := append(n.data, make([]byte, max(off+len(data)-len(n.data), 0))...)

	var err error
	switch d.IntN(6) {
	case 0:
		err = errors.Join(h.Flush(ctx), h.Close())
		d.files = slices.Delete(d.files, i, i+1)
	case 1:
		err = h.Truncate(ctx, int64(off))
		n.data = grown[:off]
	case 2, 3:
		_, _, err = h.Append(ctx, data)
		n.data = append(n.data, data...)
	default:
		_, err = h.WriteAt(ctx, data, int64(off))
		n.data = grown
		copy(n.data[off:], data)
	}
	d.must(err)
}

// run makes a burst of calls. Time passes only when a call waits, so the last ones are still queued or buffered.
func (d *driver) run(m *mount) {
	time.Sleep(time.Duration(d.IntN(3)) * 600 * time.Millisecond)
	for range d.IntN(24) {
		if len(d.files) > 0 && d.IntN(2) == 0 {
			d.changeData()
		} else {
			d.changeName(m)
		}
	}
}

func TestSnapshotsMatchModel(t *testing.T) {
	seed := tier.Seed(t)
	for name, options := range map[string][]simulate.Option{"memory": nil, "pebble": {simulate.OnPebble}} {
		t.Run(name, func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, uint64(len(options))))
			withWorld(t, 1, func(t *testing.T, w *world) {
				compareWithModel(t, &driver{world: w, Rand: random, model: tree{}})
			}, options...)
		})
	}
}

func compareWithModel(t *testing.T, d *driver) {
	d.model.add(posix.RootIno, syscall.S_IFDIR)
	mounts := d.addMounts(3)
	paths := []string{"a", "a/b", "b/a", "c/c/c"}
	watch := snapshot.NewWatch(d.snapshotter, paths)

	var replica tree
	var previous string
	for round := range 40 {
		d.run(mounts[d.IntN(len(mounts))])
		var roots []posix.Ino
		for _, path := range paths {
			roots = append(roots, d.model.resolve(path))
		}
		want := d.model.describe(roots)

		if round%4 == 3 {
			time.Sleep(100 * time.Millisecond) // until the queues are committed, but not the buffers
			if !d.observe(watch).Changed && want != previous {
				t.Fatalf("round %d: no change was observed between\n%sand\n%s", round, previous, want)
			}
		}
		previous = want

		c := d.take(watch, snapshot.Options{})
		if c.Full != (round == 0) || len(c.Suspects) > 0 {
			t.Fatalf("round %d: full %v, suspects %v", round, c.Full, c.Suspects)
		}
		replica = replica.apply(c)
		d.must(c.Narrow(t.Context(), slices.Collect(maps.Keys(replica))))

		d.run(mounts[d.IntN(len(mounts))])
		d.readData(replica, c)
		if got := replica.describe(c.Roots); got != want {
			t.Fatalf("round %d: the snapshot has\n%swant\n%s", round, got, want)
		}
	}

	if queued := mounts[0].queued + mounts[1].queued + mounts[2].queued; queued < 20 {
		t.Errorf("only %d operations were queued", queued)
	}
}

func (w *world) observe(watch *snapshot.Watch) snapmeta.Activity {
	w.t.Helper()
	a, err := watch.Observe(w.t.Context())
	w.must(err)
	return a
}

var asRoot = volume.Caller{Cred: superuser}
