package stage

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/test/support/treetest"
)

type fakeXattrs map[[2]string][]byte

func (x fakeXattrs) Getxattr(name, attr string) ([]byte, error) {
	if value := x[[2]string{name, attr}]; value != nil {
		return value, nil
	}
	return nil, syscall.ENODATA
}

func (x fakeXattrs) Setxattr(name, attr string, value []byte, _ int) error {
	if x[[2]string{name, attr}] != nil {
		return syscall.EEXIST
	} else if len(value) > posix.XattrSizeMax {
		return syscall.E2BIG
	}
	x[[2]string{name, attr}] = value
	return nil
}

func loadSeed(t *testing.T, fsys xattrFS, dirs ...string) *Seed {
	s := NewSeed(fsys)
	for _, dir := range dirs {
		treetest.Must(t, s.Load(dir))
	}
	return s
}

func TestSeedKeepsConcurrentStageInsApart(t *testing.T) {
	const files = seedBatch + 1
	x := fakeXattrs{}
	save := func(s *Seed, dir string) {
		for i := range files {
			name := fmt.Sprintf("/\xff%x", sha256.Sum256(fmt.Append(nil, i))) // too long for a whole batch to fit
			s.Add("s3://bucket"+name, dir+name, dir, &posix.Attr{Ino: posix.Ino(i)})
		}
		treetest.Must(t, s.Save())
	}
	other := loadSeed(t, x, "/")
	save(loadSeed(t, x, "/"), "/a")
	save(other, "/b")

	s := loadSeed(t, x, "/")
	for dir, want := range map[string]string{"/a": "/a", "/b": "/b", "/renamed": "/b"} {
		selected := s.Select("s3://bucket", dir)
		for name, e := range selected {
			if e.Version != want {
				t.Fatalf("%s/%q has the version %s, want %s", dir, name, e.Version, want)
			}
		}
		if len(selected) != files {
			t.Errorf("%s has %d entries", dir, len(selected))
		}
	}

	before := len(x)
	save(s, "/a")
	if len(x) != before {
		t.Error("a repeated stage-in has stored its entries again")
	}

	x[[2]string{"/", nameSeedXattr(1)}][100] ^= 0xff
	if err := NewSeed(x).Load("/"); !errors.Is(err, manifest.ErrCorrupt) {
		t.Errorf("loading a corrupt seed: %v", err)
	}
}

func TestSeedCovers(t *testing.T) {
	x := fakeXattrs{}
	s := loadSeed(t, x, "/")
	s.addDir(copiedPrefix, "/src", "/")
	s.addDir(excludedPrefix, "/src/out", "/")
	treetest.Must(t, s.Save())

	for dir, want := range map[string]bool{
		"/src": true, "/src/new/d": true, "/src/out/d": false, "/src2": false, "/": false, "s3://src": false,
	} {
		if got := loadSeed(t, x, "/").Covers(dir); got != want {
			t.Errorf("Covers(%s) = %v", dir, got)
		}
	}
}
