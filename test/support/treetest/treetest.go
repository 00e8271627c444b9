// Package treetest creates and compares small local trees, for the tests of the packages that copy files. It also
// has the checks of errors that those tests share.
package treetest

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
)

// Must ends the test if any of errs is not nil.
func Must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// WantError fails the test unless err is an error whose message contains text.
func WantError(t *testing.T, err error, text string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), text) {
		t.Errorf("error = %v, want %q", err, text)
	}
}

// Create changes to a new directory, and creates files given as NAME=CONTENTS, all with the same mtime. It returns the
// directory's path without symlinks.
func Create(t *testing.T, files ...string) string {
	t.Helper()
	dir, err := filepath.EvalSymlinks(t.TempDir())
	Must(t, err)
	t.Chdir(dir)

	then := time.Unix(1e9, 5)
	for _, f := range files {
		name, data, _ := strings.Cut(f, "=")
		Must(t, os.MkdirAll(filepath.Dir(name), 0o755))
		Must(t, os.WriteFile(name, []byte(data), 0o644))
		Must(t, os.Chtimes(name, then, then))
	}
	return dir
}

// WriteAt writes data at an offset of a file, which it creates if necessary.
func WriteAt(t *testing.T, name, data string, off int64) {
	t.Helper()
	f, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE, 0o644)
	Must(t, err)

	_, err = f.WriteAt([]byte(data), off)
	Must(t, err, f.Close())
}

// RandomBytes returns n bytes that depend only on n.
func RandomBytes(n int) []byte {
	var seed [32]byte
	binary.LittleEndian.PutUint64(seed[:], uint64(n))

	data := make([]byte, n)
	_, _ = rand.NewChaCha8(seed).Read(data) // never fails
	return data
}

// Check compares the regular files below dir with a sorted list of NAME=CONTENTS. Only the first 20 characters of each
// file count.
func Check(t *testing.T, dir string, want ...string) {
	t.Helper()
	var got []string
	Must(t, filepath.WalkDir(dir, func(name string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		data, err := os.ReadFile(name)
		got = append(got, fmt.Sprintf("%s=%.20s", name[len(dir)+1:], data))
		return err
	}))

	if !slices.Equal(got, want) {
		t.Errorf("%s holds %q, want %q", dir, got, want)
	}
}

// CheckSame compares the names, modes, mtimes and contents below two directories.
func CheckSame(t *testing.T, a, b string) {
	t.Helper()
	describe := func(dir string) (lines []string) {
		Must(t, filepath.Walk(dir, func(name string, info fs.FileInfo, err error) error {
			if err != nil || name == dir {
				return err
			}

			// Each call fails for the other types of files.
			data, _ := os.ReadFile(name)
			target, _ := os.Readlink(name)
			line := fmt.Sprintln(name[len(dir):], info.Mode(), info.ModTime(), target, xxhash.Sum64(data))
			lines = append(lines, line)
			return nil
		}))
		return lines
	}

	if want, got := describe(a), describe(b); !slices.Equal(want, got) {
		t.Errorf("%s:\n%s\n%s:\n%s", a, want, b, got)
	}
}

// CheckCopy fills the directory src with the kinds of entries that every copy must preserve, calls copyTree to copy it
// to dst, and compares the two. Both paths are absolute. copyTree returns the number of files that it has counted.
func CheckCopy(t *testing.T, copyTree func(src, dst string) (files int64)) {
	t.Helper()
	dir := Create(t, "src/a=1", "src/d/e/\xff=22", "src/zero=")
	WriteAt(t, "src/large", "across two ranges", store.RangeBytes-5)
	Must(t, os.Truncate("src/large", store.RangeBytes+1<<20), os.Chmod("src/a", 0o400))
	Must(t, os.Symlink("a", "src/link"), os.Mkdir("src/empty", 0o500))

	if files := copyTree(dir+"/src", dir+"/dst"); files != 5 {
		t.Errorf("counted %d files, want 5", files)
	}
	CheckSame(t, "src", "dst")
	if info, err := os.Stat("dst/large"); err != nil || filetree.Attr(info).Blocks*512 > 1<<20 {
		t.Errorf("holes were filled: %+v, %v", info, err)
	}
}
