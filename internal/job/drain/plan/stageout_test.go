package plan

import (
	"fmt"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/filemode"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// sharedDir is the destination of a stage-out. The version of a file stands for its contents.
type sharedDir map[string]*store.Entry

func formatContents(a posix.Attr) string { return fmt.Sprint(a.Ino, a.Mode, a.Mtime, a.DataVersion) }

// edit removes a random path, or puts a file, a symlink or a directory there.
func (d sharedDir) edit(m *model) {
	dirs := slices.DeleteFunc(slices.Sorted(maps.Keys(d)), func(name string) bool { return !d[name].Mode.IsDir() })
	name := joinPath(dirs[m.IntN(len(dirs))], string(rune('a'+m.IntN(3))))
	maps.DeleteFunc(d, func(other string, _ *store.Entry) bool { return strings.HasPrefix(other+"/", name+"/") })
	modes := []fs.FileMode{0, 0, fs.ModeSymlink, fs.ModeDir}
	if m.IntN(5) > 0 {
		d[name] = &store.Entry{Mode: modes[m.IntN(len(modes))], Version: fmt.Sprint("edit", m.Uint64())}
	}
}

// hasObstacle reports whether a regular file could get this path only by the removal of something else.
func (d sharedDir) hasObstacle(name string) bool {
	for dir := path.Dir(name); dir != "."; dir = path.Dir(dir) {
		if d[dir] != nil && !d[dir].Mode.IsDir() {
			return true
		}
	}
	return d[name] != nil && !d[name].Mode.IsRegular()
}

// stageOut plans and publishes, and returns where each file has gone.
func (d sharedDir) stageOut(t *testing.T, s StageOut) map[string]*Placement {
	s.Compare()
	found := maps.Clone(d)
	maps.DeleteFunc(found, func(name string, _ *store.Entry) bool {
		return s.Needs(name) == nil || path.Dir(name) != "." && s.Needs(path.Dir(name)) == nil
	})

	files := map[string]*Placement{}
	for _, p := range s.Place(found) {
		e := &store.Entry{Mode: filemode.FromPosix(p.Node.Attr.Mode), Version: formatContents(p.Node.Attr)}
		old := d[p.At]
		if old != p.Found || old != nil && old.Mode.Type() != e.Mode.Type() || !d[path.Dir(p.At)].Mode.IsDir() {
			t.Fatalf("%+v meets %+v", p, old)
		}
		d[p.At] = e
		if !e.Mode.IsDir() {
			files[p.Path] = p
		}
	}
	return files
}

// A job and an owner change their copies of a staged tree at random. The oracle looks at one path at a time.
func TestStageOutKeepsBothSides(t *testing.T) {
	for seed := range uint64(500) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { testStageOut(t, newModel(seed)) })
	}
}

func testStageOut(t *testing.T, m *model) {
	s := StageOut{Seeded: map[string]Copy{}, IsInside: true}
	s.Claim = func(_ string, ino posix.Ino) (posix.Ino, bool) { return ino, false }
	dst := sharedDir{}
	m.mutateAndList(100)
	m.top.walk(".", func(name string, n *inode) {
		if a := n.attr; a.Mode.Type() != syscall.S_IFIFO {
			dst[name] = &store.Entry{Mode: filemode.FromPosix(a.Mode), Version: formatContents(a)}
			s.Seeded[name] = Copy{IsDir: a.Mode.IsDir(), Version: dst[name].Version, State: manifest.HashState(&a)}
		}
	})

	m.mutateAndList(20)
	s.Top = newDirNode()
	m.top.walk(".", func(name string, n *inode) { s.Top.makePath(name).Attr = n.attr })
	for range m.IntN(5) {
		dst.edit(m)
	}
	before := maps.Clone(dst)
	files := dst.stageOut(t, s)

	m.top.walk(".", func(name string, n *inode) {
		p := files[name]
		isChanged := n.attr.Mode.IsRegular() && formatContents(n.attr) != s.Seeded[name].Version
		isEdited := before[name] != nil && strings.HasPrefix(before[name].Version, "edit")
		switch {
		case n.attr.Mode.IsDir() && !s.Seeded[name].IsDir && !before.hasObstacle(name+"/x") && dst[name] == nil:
			t.Errorf("the new directory %s is missing", name)
		case isChanged != (p != nil):
			t.Errorf("%s: changed %v, planned %+v", name, isChanged, p)
		case p == nil:
		case before.hasObstacle(name) != (p.At != name), (p.Obstacle != nil) != (p.At != name):
			t.Errorf("wrong place: %+v", p)
		case p.At == name && (p.ReplacesAny || p.IsConflict() != isEdited):
			t.Errorf("edited %v, planned %+v", isEdited, p)
		}
	})

	count := len(dst)
	dst.stageOut(t, s)
	if len(dst) != count {
		t.Error("a repeated stage-out has added names")
	}
}
