package plan

import (
	"fmt"
	"path"
	"slices"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/test/support/tier"
)

// object is an immutable inode of a destination.
type object struct {
	attr    posix.Attr // of the original
	data    []byte
	version string
}

// destination carries out changes, and fails the test if one expects what it does not have.
type destination struct {
	t       *testing.T
	model   *model
	planner *Planner
	objects map[string]*object
	unknown map[*object]bool // those whose originals the planner cannot know
	align   int64
	counts  map[string]int
}

func (d *destination) expect(name Name) *object {
	o := d.objects[name.Path]
	if (o == nil) != (name.Old == nil) || o != nil && o.version != name.Old.Version {
		d.t.Fatalf("%s is expected to have %+v, but has %+v", name.Path, name.Old, o)
	}
	return o
}

func (d *destination) assemble(f *File) *object {
	source := d.model.inodes[f.Node.Attr.Ino].data
	o := &object{attr: f.Node.Attr, data: slices.Clone(source), version: fmt.Sprint(d.model.Uint64())}
	if f.Base == nil && IsLarge(f.Node) {
		f.FindPatches(d.model.listVersions(o.attr.Ino), d.align)
	}
	if f.Base == nil {
		for name, old := range d.objects {
			if old.attr == o.attr && len(source) > 0 && !d.unknown[old] {
				d.t.Fatalf("%s is copied, although %s has its data", f.Names[0].Path, name)
			}
		}
		return o
	}

	base := d.expect(*f.Base).data
	o.data = resize(base, len(source))
	for i := len(base); i < len(source) && d.align > 1; i++ {
		o.data[i] = 0xff
	}
	for _, p := range f.Patches {
		if p.Off%d.align != 0 || p.Len%d.align != 0 && p.Off+p.Len != o.attr.Size {
			d.t.Fatalf("the patch %v is not aligned", p)
		}
		copy(o.data[p.Off:], source[p.Off:p.Off+p.Len])
		d.counts["patches"]++
	}
	d.counts["bases"]++
	return o
}

func (d *destination) commit(c *Change) {
	var assembled []*object
	for _, f := range c.Files {
		assembled = append(assembled, d.assemble(f))
	}
	for _, name := range c.Removals {
		d.expect(name)
		delete(d.objects, name.Path)
	}
	for _, dir := range c.Dirs {
		if old := d.objects[dir.Path]; old != nil && !old.attr.Mode.IsDir() {
			d.t.Fatalf("the file %s was not removed", dir.Path)
		}
		d.objects[dir.Path] = &object{attr: dir.Node.Attr}
	}
	for i, f := range c.Files {
		for _, name := range f.Names {
			d.expect(name)
			d.objects[name.Path] = assembled[i]
		}
	}

	d.planner.Commit(c, d.findVersion)
}

func (d *destination) findVersion(path string) string { return d.objects[path].version }

func (d *destination) checkEquals(top *inode) {
	copies := map[*inode]*object{}
	count := 0
	top.walk(".", func(name string, n *inode) {
		o := d.objects[name]
		if o == nil || o.attr != n.attr || !slices.Equal(o.data, n.data) || copies[n] != nil && copies[n] != o {
			d.t.Fatalf("%s has %+v, want %+v", name, o, n)
		}
		copies[n] = o
		count++
	})
	if len(d.objects) != count || d.planner.Len() != count {
		d.t.Fatalf("%d names at the destination and %d in the manifest, want %d", len(d.objects), d.planner.Len(),
			count)
	}
}

// succeed replaces the planner by one that knows only what the stored manifest has.
func (d *destination) succeed(tree *Tree) {
	next := NewPlanner(tree, d.planner.root)
	for name, c := range d.planner.All() {
		next.Adopt(name, Copy{IsDir: c.IsDir, Version: c.Version, State: c.State, Size: c.Size, Chunks: c.Chunks})
	}
	d.planner = next

	// A successor finds only the files that are unchanged at its first snapshot.
	for _, o := range d.objects {
		if d.model.reported[o.attr.Ino].attr != o.attr {
			d.unknown[o] = true
		}
	}
}

func (d *destination) runRound(diff Diff, top *inode) {
	d.planner.Note(diff)
	for _, n := range d.planner.ListUnversioned() {
		d.planner.SetChunks(n, d.model.listVersions(n.Attr.Ino))
	}
	c, err := d.planner.Plan()
	if (err == nil) != (top != nil && top.attr.Mode.IsDir()) {
		d.t.Fatalf("Plan = %v for the top %+v", err, top)
	}

	if d.model.IntN(3) > 0 && err == nil {
		d.commit(c)
		d.checkEquals(top)
	}
}

// Two nested directories are drained through abandoned rounds, full diffs and successors.
func TestPlannersFollowRandomHistories(t *testing.T) {
	counts := map[string]int{}
	first := tier.Seed(t)
	for seed := first; seed < first+100; seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { runHistory(t, newModel(seed), counts) })
	}
	for _, what := range []string{"bases", "patches"} {
		if counts[what] < 100 {
			t.Errorf("the histories had only %d %s", counts[what], what)
		}
	}
}

func runHistory(t *testing.T, m *model, counts map[string]int) {
	tree := &Tree{}
	var destinations []*destination
	for root := range 2 {
		destinations = append(destinations, &destination{
			t: t, model: m, planner: NewPlanner(tree, root), align: 1 + 5*m.Int64N(2), counts: counts,
			objects: map[string]*object{".": {attr: m.top.attr}},
			unknown: map[*object]bool{},
		})
	}

	for range 100 {
		for range m.IntN(10) {
			m.mutate()
		}
		diff := m.takeSnapshot(m.IntN(10) == 0)
		if diff.Full && m.IntN(2) == 0 {
			tree = &Tree{}
			for _, d := range destinations {
				d.succeed(tree)
			}
		}

		if err := tree.Apply(diff); err != nil || len(tree.nodes) != len(m.reported) {
			t.Fatalf("the tree has %d inodes, want %d: %v", len(tree.nodes), len(m.reported), err)
		}
		for i, d := range destinations {
			d.runRound(diff, m.listRoots()[i])
		}
	}
}

// newFlatPlanner returns a planner whose destination has a directory, inode 1, with empty files.
func newFlatPlanner(t *testing.T, files int) *Planner {
	m := NewPlanner(&Tree{}, 0)
	d := Diff{Full: true, Inodes: []snapmeta.Inode{describe(posix.Attr{Ino: 1, Mode: syscall.S_IFDIR})}}
	for i := range posix.Ino(files) {
		d.Inodes = append(d.Inodes, describe(posix.Attr{Ino: 2 + i, Mode: syscall.S_IFREG}))
		d.Dentries = append(d.Dentries, snapmeta.Dentry{Dir: 1, Name: fmt.Sprint(i), Child: 2 + i})
	}
	m.Commit(planDiff(t, m, d), path.Base)
	return m
}

func planDiff(t *testing.T, m *Planner, d Diff) *Change {
	d.Roots = []posix.Ino{1}
	if err := m.tree.Apply(d); err != nil {
		t.Fatal(err)
	}
	m.Note(d)
	c, err := m.Plan()
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// The manifest is falsified, so that any file that the plan looks at shows up in it.
func TestPlanLooksOnlyAtChanges(t *testing.T) {
	m := newFlatPlanner(t, 100)
	for _, c := range m.All() {
		c.State = 0
	}

	name := "0"
	for range 10 {
		c := planDiff(t, m, Diff{
			Inodes:   []snapmeta.Inode{m.top.Inode},
			Dentries: []snapmeta.Dentry{{Dir: 1, Name: name}, {Dir: 1, Name: name + "x", Child: 2}},
		})
		name += "x"
		got := slices.Collect(c.Paths())
		if !slices.Equal(got, []string{"0", ".", name}) || len(m.marks.children) != 2 {
			t.Fatalf("the plan has %q, and %d names are marked", got, len(m.marks.children))
		}
	}
}

func TestInvalidFileIsCopiedAgain(t *testing.T) {
	m := newFlatPlanner(t, 3)
	m.Distrust("0")
	m.Invalidate("1")
	if c := planDiff(t, m, Diff{}); len(c.Files) != 1 || c.Files[0].Names[0].Path != "1" || c.Files[0].Base != nil {
		t.Errorf("the plan has %+v", c.Files)
	}
}

func TestDevicesAndAttachedTreesAreLeftOut(t *testing.T) {
	c := planDiff(t, newFlatPlanner(t, 0), Diff{
		Inodes: []snapmeta.Inode{
			describe(posix.Attr{Ino: 2, Mode: syscall.S_IFCHR}),
			describe(posix.Attr{Ino: 3, Mode: syscall.S_IFDIR, Rdev: 1}),
		},
		Dentries: []snapmeta.Dentry{{Dir: 1, Name: "null", Child: 2}, {Dir: 1, Name: "data", Child: 3}},
	})
	if !c.IsEmpty() || !slices.Equal(c.Devices, []string{"null"}) {
		t.Errorf("the plan is %+v", c)
	}
}

func TestTreeRefusesUnknownInode(t *testing.T) {
	if newFlatPlanner(t, 0).tree.Apply(Diff{Dentries: []snapmeta.Dentry{{Dir: 1, Name: "f", Child: 9}}}) == nil {
		t.Error("Apply succeeded")
	}
}
