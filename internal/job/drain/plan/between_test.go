package plan

import (
	"fmt"
	"maps"
	"path"
	"reflect"
	"slices"
	"testing"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/filemode"
)

// mutateAndList makes up to n changes, and returns the entries of the model by path.
func (m *model) mutateAndList(n int) map[string]manifest.Entry {
	for range m.IntN(n) {
		m.mutate()
	}
	entries := map[string]manifest.Entry{}
	m.top.walk(".", func(name string, n *inode) {
		e := manifest.Entry{Path: name, Mode: filemode.FromPosix(n.attr.Mode), Mtime: n.attr.Mtime}
		if !e.Mode.IsDir() {
			e.LinkGroup = fmt.Sprint(n.attr.Ino)
			e.Version = fmt.Sprint(n.attr.Ino, n.attr.DataVersion)
		}
		entries[name] = e
	})
	return entries
}

func TestBetweenLeadsBack(t *testing.T) {
	for seed := range uint64(200) {
		m := newModel(seed)
		want := m.mutateAndList(100)
		dst := m.mutateAndList(20)

		// Half of the seeds leave out what is equal, and with it many parents.
		list := func(entries map[string]manifest.Entry) []manifest.Entry {
			return slices.DeleteFunc(slices.Collect(maps.Values(entries)), func(e manifest.Entry) bool {
				return seed%2 == 0 && reflect.DeepEqual(want[e.Path], dst[e.Path])
			})
		}
		steps := Between(list(dst), list(want))
		for _, e := range steps.Removals {
			delete(dst, e.Path)
		}
		for _, links := range slices.Concat(slices.Collect(slices.Chunk(steps.Dirs, 1)), steps.Files) {
			isNeeded := false
			for _, e := range links {
				old, exists := dst[e.Path]
				if exists && old.Mode.IsDir() != e.Mode.IsDir() || !dst[path.Dir(e.Path)].Mode.IsDir() {
					t.Fatalf("seed %d: something is in the way of %s", seed, e.Path)
				}
				isNeeded = isNeeded || !reflect.DeepEqual(old, e)
				dst[e.Path] = e
			}
			if !isNeeded {
				t.Fatalf("seed %d: needless step %v", seed, links)
			}
		}
		if !reflect.DeepEqual(dst, want) {
			t.Fatalf("seed %d: got %v, want %v", seed, dst, want)
		}
	}
}
