package publish

import (
	"fmt"
	"slices"
	"testing"
)

func TestConflictsMoveWithTheirDirectories(t *testing.T) {
	var l conflictList
	for range 2 {
		l.add(Conflict{Path: "a/b/f", SavedAs: "a/b/f~"})
		l.add(Conflict{Path: "ab/f", SavedAs: "ab/f~"})
		l.add(Conflict{Path: "a/base"})
	}
	l.moveDir("a/b", "a/.b~")
	l.add(Conflict{Path: "a/b", SavedAs: "a/.b~"})
	l.moveDir("a", ".a~")

	// This is another file, in a new directory of the old name.
	l.add(Conflict{Path: "a/b/f", SavedAs: "a/b/f~"})

	want := []Conflict{
		{Path: "a/b/f", SavedAs: ".a~/.b~/f~"},
		{Path: "ab/f", SavedAs: "ab/f~"},
		{Path: "a/base"},
		{Path: "a/b", SavedAs: ".a~/.b~"},
		{Path: "a/b/f", SavedAs: "a/b/f~"},
	}
	if got := l.list(); !slices.Equal(got, want) {
		t.Errorf("the conflicts are %v, want %v", got, want)
	}
}

// Each directory has a conflict, and then becomes one. The time per directory should not grow with their number.
func BenchmarkConflictList(b *testing.B) {
	for _, dirs := range []int{1000, 100_000} {
		b.Run(fmt.Sprint(dirs), func(b *testing.B) {
			for b.Loop() {
				var l conflictList
				for i := range dirs {
					dir := fmt.Sprint("top/", i)
					l.add(Conflict{Path: dir + "/f", SavedAs: dir + "/f~"})
					l.moveDir(dir, dir+"~")
					l.add(Conflict{Path: dir, SavedAs: dir + "~"})
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*dirs), "ns/dir")
		})
	}
}
