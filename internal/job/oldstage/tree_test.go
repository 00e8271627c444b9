package oldstage

import (
	"bytes"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
)

// faultyFS reports success for writes that it has not done correctly.
type faultyFS struct {
	fileSystem
	alter func([]byte) []byte
}

func (f faultyFS) OpenFile(name string, flag int, perm fs.FileMode) (file, error) {
	inner, err := f.fileSystem.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return faultyFile{inner, f.alter}, nil
}

type faultyFile struct {
	file
	alter func([]byte) []byte
}

func (f faultyFile) WriteAt(p []byte, off int64) (int, error) {
	_, err := f.file.WriteAt(f.alter(bytes.Clone(p)), off)
	return len(p), err
}

func openTree(t *testing.T, dir string) *tree {
	t.Helper()
	root, err := os.OpenRoot(dir)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { root.Close() })
	return &tree{fs: confinedFS{root}, top: ".", verify: true, steps: new(atomic.Int64)}
}

// createSource returns a tree with one file, and the piece that copies it.
func createSource(t *testing.T, name string, data []byte) (*tree, piece) {
	t.Helper()
	dir := t.TempDir()
	if err := os.MkdirAll(filepath.Dir(filepath.Join(dir, name)), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, name), data, 0o644); err != nil {
		t.Fatal(err)
	}
	src := openTree(t, dir)
	e, err := src.stat(t.Context(), entry{Path: rawString(name)})
	if err != nil {
		t.Fatal(err)
	}
	return src, piece{File: e, Span: span{0, e.Size}, Temp: rawString(src.newTemp(e))}
}

func TestSilentWriteFaultsAreDetected(t *testing.T) {
	for name, tt := range map[string]struct {
		alter func([]byte) []byte
		ok    bool
	}{
		"none":        {func(p []byte) []byte { return p }, true},
		"flipped bit": {func(p []byte) []byte { p[100] ^= 1; return p }, false},
		"short":       {func(p []byte) []byte { return p[:len(p)-1] }, false},
		"lost":        {func([]byte) []byte { return nil }, false},
	} {
		t.Run(name, func(t *testing.T) {
			src, p := createSource(t, "f", bytes.Repeat([]byte("data"), 5000))
			dir := t.TempDir()
			dst := openTree(t, dir)
			dst.fs = faultyFS{dst.fs, tt.alter}
			_, err := dst.copyFile(t.Context(), src, p)
			if left, _ := os.ReadDir(dir); (err == nil) != tt.ok || (len(left) == 1) != tt.ok {
				t.Errorf("copyFile = %v, leaving %v", err, left)
			}
			u, err := dst.begin(t.Context(), p.File, false, "")
			if err != nil {
				t.Fatal(err)
			}
			p.Temp = rawString(u.temp)
			if _, err = dst.copyRange(t.Context(), src, p); (err == nil) != tt.ok {
				t.Errorf("copyRange = %v", err)
			}
		})
	}
}

// The walk refuses symlinks that it sees. This one appears after the walk.
func TestWorkerStaysInsideDestination(t *testing.T) {
	src, p := createSource(t, "sub/f", []byte("data"))
	dir, outside := t.TempDir(), t.TempDir()
	if err := os.Symlink(outside, filepath.Join(dir, "sub")); err != nil {
		t.Fatal(err)
	}
	_, err := openTree(t, dir).copyFile(t.Context(), src, p)
	if escaped, _ := os.ReadDir(outside); err == nil || len(escaped) > 0 {
		t.Errorf("copyFile = %v, and wrote %v outside", err, escaped)
	}
}

func TestSplitEvenly(t *testing.T) {
	for _, size := range []int64{0, rangeBytes + 1, maxRanges * rangeBytes, maxRanges*rangeBytes + 1, 5 << 40} {
		spans, end := splitEvenly(size), int64(0)
		for _, s := range spans {
			if s.Off != end || s.Off%segmentBytes != 0 {
				t.Fatalf("size %d: range %+v follows offset %d", size, s, end)
			}
			end += s.Len
		}
		if end != size || len(spans) == 0 || len(spans) > maxRanges {
			t.Errorf("size %d: %d ranges end at %d", size, len(spans), end)
		}
	}
}
