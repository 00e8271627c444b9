package store_test

import (
	"bytes"
	"io/fs"
	"os"
	"slices"
	"testing"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/test/support/treetest"
)

// faultyFS reports success for writes that it has not done correctly.
type faultyFS struct {
	filetree.FS
	alter func([]byte) []byte
}

func (f faultyFS) OpenFile(name string, flag int, perm fs.FileMode) (filetree.File, error) {
	inner, err := f.FS.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return faultyFile{inner, f.alter}, nil
}

type faultyFile struct {
	filetree.File
	alter func([]byte) []byte
}

func (f faultyFile) WriteAt(p []byte, off int64) (int, error) {
	_, err := f.File.WriteAt(f.alter(bytes.Clone(p)), off)
	return len(p), err
}

func TestSilentWriteFaultsAreDetected(t *testing.T) {
	for name, tt := range map[string]struct {
		alter func([]byte) []byte
		ok    bool
	}{
		"none":        {func(p []byte) []byte { return p }, true},
		"flipped bit": {func(p []byte) []byte { return slices.Replace(p, 100, 101, p[100]^1) }, false},
		"short":       {func(p []byte) []byte { return p[:len(p)-1] }, false},
		"lost":        {func([]byte) []byte { return nil }, false},
	} {
		t.Run(name, func(t *testing.T) {
			src, e := createSource(t, "f", bytes.Repeat([]byte("data"), 5000))
			top := t.TempDir()
			dst := dir.NewTree(faultyFS{filetree.Local{}, tt.alter}, top, store.Options{})
			err := copyFile(t.Context(), src, dst, e)
			if left, _ := os.ReadDir(top); (err == nil) != tt.ok || (len(left) == 1) != tt.ok {
				t.Errorf("CopyFile = %v, leaving %v", err, left)
			}

			u, err := dst.Begin(t.Context(), e, false, "")
			treetest.Must(t, err)
			_, err = dst.CopyRange(t.Context(), src, u.NewPiece(e, 0, store.Span{Len: e.Size}))
			if (err == nil) != tt.ok {
				t.Errorf("CopyRange = %v", err)
			}
		})
	}
}

// A walk refuses the symlinks that it sees. This one appears after the walk.
func TestCopyStaysInsideDestination(t *testing.T) {
	src, e := createSource(t, "sub/f", []byte("data"))
	top := t.TempDir()
	outside := t.TempDir()
	treetest.Must(t, os.Symlink(outside, top+"/sub"))

	err := copyFile(t.Context(), src, openStore(t, top), e)
	if escaped, _ := os.ReadDir(outside); err == nil || len(escaped) > 0 {
		t.Errorf("CopyFile = %v, and wrote %v outside", err, escaped)
	}
}

func TestRelockAfterAKill(t *testing.T) {
	top := treetest.Create(t, store.WorkDirTag+"=", "d/f=1", "edited=2")
	treetest.Must(t, os.Chmod("d/f", 0o040), os.Chmod("d", 0), os.Chmod("edited", 0))
	killed := openStore(t, top).(*dir.Tree)
	for _, name := range []string{"d", "d/f", "edited"} {
		e, err := killed.Stat(t.Context(), name)
		treetest.Must(t, err, killed.Unlock(e))
	}
	treetest.Check(t, "d", "f=1")
	treetest.Must(t, os.Chmod("edited", 0o644))

	// The log is replayed twice, as if the first attempt had been killed just before it removed that.
	const logName = store.WorkDir + "/unlocked"
	log, err := os.ReadFile(logName)
	treetest.Must(t, err)
	for range 2 {
		treetest.Must(t, os.WriteFile(logName, append(log, "\n{torn"...), 0o600))
		treetest.Must(t, openStore(t, top).(*dir.Tree).Relock())
	}

	var modes []fs.FileMode
	for _, name := range []string{"d", "d/f", "edited"} {
		info, err := os.Stat(name)
		treetest.Must(t, err, os.Chmod(name, 0o700))
		modes = append(modes, info.Mode().Perm())
	}
	if want := []fs.FileMode{0, 0o040, 0o644}; !slices.Equal(modes, want) {
		t.Errorf("modes are %v, want %v", modes, want)
	}
	treetest.Check(t, store.WorkDir, "README=")
}

func TestEscape(t *testing.T) {
	for name, want := range map[string]string{
		".":            ".",
		".benchfs":     ".benchfs_",
		".benchfs/_":   ".benchfs_/_",
		".benchfs__/a": ".benchfs___/a",
		".benchfs_x":   ".benchfs_x",
		"a/.benchfs":   "a/.benchfs",

		".benchfs/README":          ".benchfs_/README",
		"a/.benchfs/README":        "a/.benchfs/README_",
		"a/.benchfs/README_/b":     "a/.benchfs/README__/b",
		"a/.benchfs/b/README":      "a/.benchfs/b/README",
		".benchfs/.benchfs/README": ".benchfs_/.benchfs/README_",
	} {
		if got := store.Escape(name); got != want || store.Unescape(got) != name {
			t.Errorf("Escape(%q) = %q, which unescapes to %q; want %q", name, got, store.Unescape(got), want)
		}
	}
}

func TestSplitEvenly(t *testing.T) {
	const most = store.MaxRanges * store.RangeBytes
	for _, size := range []int64{0, store.RangeBytes + 1, most, most + 1, 5 << 40} {
		spans := store.SplitEvenly(size)
		var end int64
		for _, s := range spans {
			if s.Off != end || s.Off%store.SegmentBytes != 0 {
				t.Fatalf("size %d: range %+v follows offset %d", size, s, end)
			}
			end += s.Len
		}
		if end != size || len(spans) == 0 || len(spans) > store.MaxRanges {
			t.Errorf("size %d: %d ranges end at %d", size, len(spans), end)
		}
	}
}

func TestHoleIsOneRange(t *testing.T) {
	const step = store.RangeBytes
	src, _ := createSource(t, "f", []byte("start"))
	f, err := os.OpenFile(src.Join("f"), os.O_WRONLY, 0)
	treetest.Must(t, err)
	_, err = f.WriteAt([]byte("middle"), 100*step)
	treetest.Must(t, err, f.Truncate(200*step+1), f.Close())
	e, err := src.Stat(t.Context(), "f")
	treetest.Must(t, err)

	want := []store.Span{
		{Len: step}, {Off: step, Len: 99 * step}, {Off: 100 * step, Len: step}, {Off: 101 * step, Len: 99*step + 1},
	}
	if got, err := src.Split(t.Context(), &e); err != nil || !slices.Equal(got, want) {
		t.Errorf("Split = %v, %v, want %v", got, err, want)
	}
}
