package names

import (
	"strings"
	"syscall"
	"testing"
)

func TestPaths(t *testing.T) {
	const root, dir, file = 1, 2, 3
	d, f, g := Dentry{root, "d"}, Dentry{dir, "f"}, Dentry{dir, "g"}
	for _, tt := range []struct {
		name          string
		change        func(*Table)
		last, current string
	}{
		{"dot entry", func(t *Table) { t.Record(Dentry{dir, "."}, dir, true) }, "/d/f", "/d/f"},
		{"renamed", func(t *Table) { t.Rename(f, Dentry{root, "h"}, false) }, "/h", "/h"},
		{"exchanged", func(t *Table) { t.Rename(g, f, true) }, "/d/g", "/d/g"},
		{"replaced", func(t *Table) { t.Rename(g, f, false) }, "/d/f", ""},
		{"unlinked", func(t *Table) { t.Remove(f) }, "/d/f", ""},
		{"forgotten", func(t *Table) { t.Forget(file) }, "/d/f", ""},
		{"found again", func(t *Table) {
			t.Forget(file)
			t.Record(g, file, false)
		}, "/d/g", "/d/g"},
		{"no name", func(t *Table) { t.Record(Dentry{dir, ""}, file, false) }, "/d/(O_TMPFILE)", ""},
		{"directory renamed", func(t *Table) { t.Rename(d, Dentry{root, "e"}, false) }, "/e/f", "/e/f"},
		{"directory replaced elsewhere", func(t *Table) { t.Record(d, 9, true) }, "/d/f", "f"},
		{"directory unknown", func(t *Table) { t.Record(Dentry{9, "f"}, file, false) }, "(inode 9)/f", "f"},
	} {
		table := NewTable()
		table.Record(d, dir, true)
		table.Record(f, file, false)
		table.Record(g, 4, false)
		n, _ := table.Find(file)
		tt.change(table)
		if last, current := table.FormatPath(n); last != tt.last || current != tt.current {
			t.Errorf("%s: paths %q and %q, want %q and %q", tt.name, last, current, tt.last, tt.current)
		}
		for id := range uint64(9) {
			table.Forget(dir + id)
		}
		if len(table.byID) != 1 || len(table.byName) != 0 {
			t.Errorf("%s: forgotten nodes remain: %v, %v", tt.name, table.byID, table.byName)
		}
	}
}

func TestCycleEnds(t *testing.T) {
	table := NewTable()
	table.Record(Dentry{1, "a"}, 2, true)
	table.Record(Dentry{2, "b"}, 3, true)
	table.Record(Dentry{3, "a"}, 2, true) // another client has swapped the two
	n, _ := table.Find(3)
	if got, _ := table.FormatPath(n); len(got) > syscall.PathMax+3 || !strings.HasSuffix(got, "/b/a/b") {
		t.Errorf("path in a cycle: %q", got)
	}
}
