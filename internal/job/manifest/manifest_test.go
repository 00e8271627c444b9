package manifest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
)

// memory is a work area whose changes can be held back, like those of a process that is paused.
type memory struct {
	files    map[string][]byte
	isPaused bool
	held     []func()
	written  int // in bytes
}

func (m *memory) List(context.Context) (files []File, _ error) {
	for name, data := range m.files {
		files = append(files, File{Name: name, Size: int64(len(data))})
	}
	return files, nil
}

func (m *memory) Read(_ context.Context, name string) ([]byte, error) { return m.files[name], nil }

func (m *memory) Write(_ context.Context, name string, data []byte) error {
	m.written += len(data)
	m.change(func() { m.files[name] = data })
	return nil
}

func (m *memory) Remove(_ context.Context, names []string) error {
	for _, name := range names {
		m.change(func() { delete(m.files, name) })
	}
	return nil
}

func (m *memory) change(f func()) {
	if m.isPaused {
		m.held = append(m.held, f)
	} else {
		f()
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func newChange(random *rand.Rand, count, names int) (c Change) {
	for range count {
		c.Entries = append(c.Entries, Entry{
			Path: fmt.Sprint(random.IntN(names)), Version: fmt.Sprintf("%0999d", random.Int()),
		})
	}
	c.Removals = []string{fmt.Sprint(random.IntN(names))}
	return c
}

func TestFencedWritersChangeNothing(t *testing.T) {
	for seed := range uint64(5) {
		random := rand.New(rand.NewPCG(seed, 0))
		area := &memory{files: map[string][]byte{}}
		want := Manifest{}
		l, err := OpenLog(t.Context(), area, Drained, "0")
		must(t, err)

		for round := range 150 {
			c := newChange(random, 1<<random.IntN(6), 300)
			want.Apply(c)
			if random.IntN(4) == 0 {
				// The writer is paused in a commit, which the next one completes.
				area.isPaused = true
				must(t, l.Append(t.Context(), c))
				area.isPaused = false
				l, err = OpenLog(t.Context(), area, Drained, fmt.Sprintf("%04d", round))
				must(t, err)
			}
			must(t, l.Append(t.Context(), c))
			if random.IntN(30) == 0 {
				delete(want, c.Entries[0].Path)
				must(t, l.Replace(t.Context(), slices.Collect(maps.Values(want))))
			}
			for len(area.held) > 0 && random.IntN(2) == 0 {
				area.held[0]()
				area.held = area.held[1:]
			}

			got, err := Read(t.Context(), area, Drained)
			must(t, err)
			if !maps.EqualFunc(got, want, func(a, b Entry) bool { return a.Version == b.Version }) {
				t.Fatalf("seed %d, round %d: wrong manifest in %v", seed, round, slices.Sorted(maps.Keys(area.files)))
			}
		}
	}
}

func TestCostsStayLevel(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 0))
	area := &memory{files: map[string][]byte{}}
	l, err := OpenLog(t.Context(), area, Drained, "0")
	must(t, err)
	must(t, l.Replace(t.Context(), combine([]Change{newChange(random, 5000, 1000)}).Entries))
	base := area.written

	const rounds = 1000
	for round := range rounds {
		must(t, l.Append(t.Context(), newChange(random, 1, 1000)))
		size := 0
		for _, data := range area.files {
			size += len(data)
		}
		if size > base*3/2 || len(area.files) > 5 {
			t.Fatalf("round %d: %d bytes in %d files, after %d in one", round, size, len(area.files), base)
		}
	}
	if each := area.written / rounds; each > base/30 {
		t.Errorf("a round writes %d bytes of a manifest of %d", each, base)
	}
}

func TestConcurrentStageOutsLoseNothing(t *testing.T) {
	area := &memory{files: map[string][]byte{}}
	for wave := range 10 {
		var logs []*Log
		for i := range 3 {
			l, err := OpenLog(t.Context(), area, StagedOut, fmt.Sprintf("%d-%d", wave, i))
			must(t, err)
			logs = append(logs, l)
		}
		for _, l := range logs {
			must(t, l.Append(t.Context(), Change{Entries: []Entry{{Path: l.writer}}}))
		}
	}

	m, err := Read(t.Context(), area, StagedOut)
	if err != nil || len(m) != 30 || len(area.files) > 3 {
		t.Errorf("got %d entries in %d files, %v; want 30 in 3", len(m), len(area.files), err)
	}
}

func TestDecodeRefusesCorruption(t *testing.T) {
	data, err := Encode(Change{Entries: []Entry{{Path: "a\xff"}}})
	must(t, err)
	_, err = Decode(data)
	must(t, err)

	outside, err := Encode(Change{Entries: []Entry{{Path: "../a"}}})
	must(t, err)
	corrupt := [][]byte{outside}
	for i := range data {
		flipped := slices.Clone(data)
		flipped[i] ^= 1
		corrupt = append(corrupt, flipped, data[:i])
	}
	for _, data := range corrupt {
		if _, err := Decode(data); !errors.Is(err, ErrCorrupt) {
			t.Fatalf("Decode(%q) = %v", data, err)
		}
	}
}

func TestReconcile(t *testing.T) {
	old := Entry{
		Path: "a", Mode: fs.ModeSetuid | 0o750, Mtime: 15, LinkGroup: "g", Version: "1", Sums: "7",
		StoredMode: 0o644,
	}
	for name, tt := range map[string]struct{ found, want Entry }{
		"unchanged": {
			Entry{Mode: 0o644, Mtime: 10, Version: "1"},
			Entry{Mode: 0o750, Mtime: 15, Version: "1", LinkGroup: "g", Sums: "7", StoredMode: 0o644},
		},
		"chmod": {
			Entry{Mode: 0o600, Mtime: 10, Version: "1"},
			Entry{Mode: 0o600, Mtime: 15, Version: "1", LinkGroup: "g", Sums: "7", StoredMode: 0o600},
		},
		"edited": {
			Entry{Mode: 0o644, Mtime: 20, Version: "2"},
			Entry{Mode: 0o644, Mtime: 20, Version: "2", StoredMode: 0o644},
		},
	} {
		if got := Reconcile(old, tt.found); !reflect.DeepEqual(got, tt.want) {
			t.Errorf("%s: got %+v, want %+v", name, got, tt.want)
		}
	}
}

func TestListUnlisted(t *testing.T) {
	m := Manifest{"purged/file": {}, "marked": {Mode: fs.ModeDir}}
	for _, name := range []string{".", "empty", "empty/too", "purged", "purged/empty"} {
		m[name] = Entry{Mode: fs.ModeDir, Version: NoMarker}
	}

	hidden, missing := m.ListUnlisted(func(name string) bool { return name == "." })
	if got := fmt.Sprint(hidden, missing); got != "[empty empty/too] [marked purged/file]" {
		t.Errorf("got %s", got)
	}
}

func TestEmptySegmentIsCorruptUnlessReplaced(t *testing.T) {
	area := &memory{files: map[string][]byte{"manifest.drain.0.0.a": nil}}
	if _, err := Read(t.Context(), area, Drained); !errors.Is(err, ErrCorrupt) {
		t.Errorf("Read returned %v", err)
	}

	data, err := Encode(Change{})
	must(t, err)
	area.files["manifest.drain.0.1.a"] = data
	_, err = Read(t.Context(), area, Drained)
	must(t, err)
}

func TestCompare(t *testing.T) {
	saved := Entry{Mode: 0o644, Size: 1, Version: "1", Sums: "a"}
	linked := Manifest{"a": {LinkGroup: "g"}, "b": {LinkGroup: "g"}}
	one := func(e Entry) Manifest { return Manifest{"a": e} }

	for _, tt := range []struct {
		name     string
		old, now Manifest
		want     string // contents, attributes, unverified, added
	}{
		{"untouched", one(saved), one(saved), "{[] [] [] []}"},
		{"touched and read", one(saved), one(Entry{Mode: 0o644, Size: 1, Version: "2", Sums: "a"}), "{[] [] [] []}"},
		{"touched and not read", one(saved), one(Entry{Mode: 0o644, Size: 1, Version: "2"}), "{[a] [] [] []}"},
		{"edited", one(saved), one(Entry{Mode: 0o644, Size: 1, Version: "2", Sums: "b"}), "{[a] [] [] []}"},
		{"emptied", one(saved), one(Entry{Mode: 0o644, Version: "2"}), "{[a] [] [] []}"},
		{"copied with mtime", one(saved), one(Entry{Mode: 0o600, Size: 1, Version: "1", Sums: "a"}), "{[] [a] [] []}"},
		{"added and read", nil, one(saved), "{[] [] [] [a]}"},
		{"added and not read", nil, one(Entry{Size: 1}), "{[] [] [] [a]}"},
		{"saved without checksums", one(Entry{Size: 1}), one(Entry{Size: 1}), "{[] [] [a] []}"},
		{"symlink became a file", one(Entry{Mode: fs.ModeSymlink}), one(saved), "{[] [a] [] []}"},
		{"directory", one(Entry{Mode: fs.ModeDir}), one(Entry{Mode: fs.ModeDir | 0o755}), "{[] [a] [] []}"},
		{"setgid dropped", one(Entry{Mode: fs.ModeSetgid}), one(Entry{}), "{[] [] [] []}"},
		{"links split", linked, Manifest{"a": {}, "b": {}}, "{[] [a b] [] []}"},
		{"links merged", Manifest{"a": {}, "b": {}}, linked, "{[] [a b] [] []}"},
		{"links kept", linked, Manifest{"a": {LinkGroup: "h"}, "b": {LinkGroup: "h"}}, "{[] [] [] []}"},
		{"link removed", linked, one(Entry{}), "{[] [] [] []}"},
	} {
		if got := fmt.Sprint(tt.old.Compare(tt.now)); got != tt.want {
			t.Errorf("%s: got %s, want %s", tt.name, got, tt.want)
		}
	}
}
