package publish

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"math/rand/v2"
	"path"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// node is an inode of a model. Hard links have the same id.
type node struct {
	id    string
	mode  fs.FileMode
	mtime posix.Time
	data  []byte
}

// sum returns the checksums of a regular file. Some have none, like those that the user has added between jobs.
func (n node) sum() blocksum.Sums {
	if n.id == "" || !n.mode.IsRegular() || n.mtime%4 == 1 {
		return ""
	}

	blocks := blocksum.Blocks{}
	for off := 0; off < len(n.data); off += blocksum.BlockBytes {
		blocks.Add(int64(off), n.data[off:min(off+blocksum.BlockBytes, len(n.data))])
	}
	return blocks.Encode(int64(len(n.data)))
}

// model is a tree, by path.
type model map[string]node

func (m model) listPaths() []string { return slices.Sorted(maps.Keys(m)) }

func (m model) listNames(id string) []string {
	return slices.DeleteFunc(m.listPaths(), func(name string) bool { return m[name].id != id })
}

func isWithin(name, dir string) bool { return name == dir || strings.HasPrefix(name, dir+"/") }

func (m model) removeTree(top string) {
	maps.DeleteFunc(m, func(name string, _ node) bool { return isWithin(name, top) })
}

func (m model) moveTree(from, to string) {
	for _, name := range m.listPaths() {
		if isWithin(name, from) {
			m[to+strings.TrimPrefix(name, from)] = m[name]
			delete(m, name)
		}
	}
}

// describe returns all that a destination of this kind must preserve of a path.
func (m model) describe(name string, k kind) string {
	n, ok := m[name]
	if !ok {
		return "nothing"
	}

	if k == sshfs && n.mode.Type() == fs.ModeSymlink {
		n.mtime = 0
	}

	text := fmt.Sprintf("%v %d %d bytes %08x", n.mode, k.round(n.mtime), len(n.data), crc32.ChecksumIEEE(n.data))
	if k.hasLinks() {
		text += fmt.Sprintf(" %.30q", m.listNames(n.id))
	}
	return text
}

// compare returns the differences, or "".
func compare(got, want model, k kind) (text string) {
	both := maps.Clone(got)
	maps.Copy(both, want)

	for _, name := range both.listPaths() {
		if got.describe(name, k) != want.describe(name, k) {
			text += fmt.Sprintf("\n%.60q is %s, want %s", name, got.describe(name, k), want.describe(name, k))
		}
	}
	return text
}

// generator makes a sequence of trees. It draws on few names, so that they collide often.
type generator struct {
	*rand.Rand
	kind  kind
	count int
}

func pick[T any](r *rand.Rand, values ...T) T { return values[r.IntN(len(values))] }

func generate(seed uint64, k kind, count int) []model {
	g := &generator{Rand: rand.New(rand.NewPCG(seed, 0)), kind: k}
	m := model{".": g.newNode(fs.ModeDir | 0o755)}
	for len(m) < 9 {
		g.create(m)
	}
	m["large"] = g.newFile(200)

	var models []model
	for range count {
		models = append(models, m)
		m = maps.Clone(m)

		g.modify(m, "large")
		for range 8 {
			g.mutate(m)
		}
	}
	return models
}

// newTime often returns the same second, so that different files have the same version where mtimes are coarse.
func (g *generator) newTime() posix.Time { return posix.Time(1e18 + g.Int64N(3e9)) }

func (g *generator) newNode(mode fs.FileMode) node {
	g.count++
	return node{id: fmt.Sprint(g.count), mode: mode, mtime: g.newTime()}
}

func (g *generator) newData(size int) []byte {
	data := make([]byte, size)
	for i := range data {
		data[i] = byte('a' + g.IntN(26))
	}
	return data
}

func (g *generator) newFile(size int) node {
	n := g.newNode(0o644)
	n.data = g.newData(size)
	return n
}

func (g *generator) newMode(old fs.FileMode) fs.FileMode {
	if old.Type() == fs.ModeSymlink {
		return old
	}

	return old.Type() | pick[fs.FileMode](g.Rand, 0o755, 0o700, 0o555, 0o644, 0, fs.ModeSetgid|fs.ModeSticky|0o750)
}

func (g *generator) newPath(m model) string {
	names := []string{"a", "b", "c", ".benchfs_", "x y+%ü?", strings.Repeat("n", 255), "\xff\n"}
	if g.kind == inS3 {
		names = names[:5]
	}

	dirs := slices.DeleteFunc(m.listPaths(), func(name string) bool { return !m[name].mode.IsDir() })
	return path.Join(pick(g.Rand, dirs...), pick(g.Rand, names...))
}

func (g *generator) create(m model) {
	n := g.newNode(pick(g.Rand, 0, 0, 0, fs.ModeDir, fs.ModeDir, fs.ModeDir, fs.ModeSymlink|0o777,
		pick(g.Rand, fs.ModeNamedPipe, fs.ModeSocket)))
	n.mode = g.newMode(n.mode)

	switch n.mode.Type() {
	case 0:
		n.data = g.newData(pick(g.Rand, 0, 10, 10, 200))
	case fs.ModeSymlink:
		n.data = []byte(pick(g.Rand, "a", "b", ".", "..", "/"))
	}

	name := g.newPath(m)
	m.removeTree(name)
	m[name] = n
}

func (g *generator) modify(m model, name string) {
	n, ok := m[name]
	if !ok {
		return
	}

	n.mtime = g.newTime()
	if g.IntN(3) == 0 {
		n.mode = g.newMode(n.mode)
	}
	if name == "." {
		n.mode |= 0o500
	}

	if n.mode.IsRegular() && g.IntN(5) > 0 {
		n.data = slices.Concat(n.data[:max(0, len(n.data)-pick(g.Rand, 0, 0, 30))], g.newData(pick(g.Rand, 0, 40)))
		copy(n.data[g.IntN(len(n.data)+1):], g.newData(pick(g.Rand, 0, 8)))
	}

	for _, link := range m.listNames(n.id) {
		m[link] = n
	}
}

func (g *generator) mutate(m model) {
	from := pick(g.Rand, m.listPaths()...)
	to := pick(g.Rand, g.newPath(m), pick(g.Rand, m.listPaths()...))
	choice := g.IntN(9)

	switch {
	case choice < 3:
		g.create(m)
	case choice == 3 || from == "." || to == "." || isWithin(from, to) || isWithin(to, from):
		g.modify(m, from)
	case choice == 4:
		m.removeTree(from)
	case choice == 5 && !m[from].mode.IsDir():
		m.removeTree(to)
		m[to] = m[from]
	case choice == 6:
		m.removeTree(to)
		m.moveTree(from, to)
	default:
		m.moveTree(to, "swap")
		m.moveTree(from, to)
		m.moveTree("swap", from)
	}
}

// diff returns the transaction that leads from the job's state to next, and stages its data. It uses no base in stale.
func (j *job) diff(next model, stale []string) Transaction {
	tx := Transaction{Dest: j.Dest}
	for _, name := range j.state.listPaths() {
		n, stays := next[name]
		switch {
		case stays && n.mode.IsDir() == j.state[name].mode.IsDir():
		case j.state[name].mode.IsDir():
			tx.Removals = append(tx.Removals, Name{Path: name, Version: Directory})
		default:
			tx.Removals = append(tx.Removals, j.expectAt(name))
		}
	}

	for _, name := range next.listPaths() {
		n := next[name]
		names := next.listNames(n.id)
		switch {
		case name != names[0], j.state[name].id == n.id && j.state.describe(name, local) == next.describe(name, local):
		case n.mode.IsDir():
			tx.Dirs = append(tx.Dirs, Dir{Path: name, Mode: n.mode, Mtime: n.mtime})
		default:
			tx.Files = append(tx.Files, j.diffFile(n, names, stale))
		}
	}
	return tx
}

func (j *job) expectAt(name string) Name {
	return Name{Path: name, Version: j.versions[name], Sums: j.state[name].sum()}
}

func (j *job) diffFile(n node, names, stale []string) File {
	f := File{Mode: n.mode, Mtime: n.mtime, Sums: n.sum()}
	for _, name := range names {
		f.Names = append(f.Names, j.expectAt(name))
	}

	if !n.mode.IsRegular() || len(n.data) == 0 {
		f.Target = string(n.data)
		return f
	}

	f.Size = int64(len(n.data))
	bases := j.state.listNames(n.id)

	// The planner copies a small file in full. Here the contents decide, so that both ways get all sizes.
	isWhole := len(bases) > 0 && n.data[len(n.data)-1]%2 == 1 && !bytes.Equal(n.data, j.state[bases[0]].data)
	if isWhole {
		f.Earlier = bases[0]
	}
	if len(bases) == 0 || isWhole || slices.Contains(stale, bases[0]) {
		f.Staged = j.stage(n)
		return f
	}

	f.Base = j.expectAt(bases[0])
	old := j.state[bases[0]].data
	chunk := max(16, int(j.PatchAlignment(f.Size)))
	for off := 0; off < len(n.data); off += chunk {
		part := n
		part.data = n.data[off:min(off+chunk, len(n.data))]
		if !bytes.HasPrefix(old[min(off, len(old)):], part.data) {
			f.Patches = append(f.Patches, Patch{int64(off), int64(len(part.data)), j.stage(part)})
		}
	}
	return f
}
