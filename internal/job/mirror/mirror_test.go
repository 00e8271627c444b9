package mirror

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/test/support/treetest"
)

// hookFS calls a function before it opens a file.
type hookFS struct {
	filetree.Local
	beforeOpen func(name string) error
}

func (h hookFS) OpenFile(name string, flag int, perm fs.FileMode) (filetree.File, error) {
	if err := h.beforeOpen(name); err != nil {
		return nil, err
	}
	return h.Local.OpenFile(name, flag, perm)
}

func failOpen(pattern string) hookFS {
	return hookFS{beforeOpen: func(name string) error {
		if match, _ := filepath.Match(pattern, name); match {
			return syscall.EIO
		}
		return nil
	}}
}

// onOpen calls f before the nth time that a file is opened.
func onOpen(file string, n int, f func()) hookFS {
	return hookFS{beforeOpen: func(name string) error {
		if name == file {
			n--
			if n == 0 {
				f()
			}
		}
		return nil
	}}
}

// recorder collects the failures and changes of a transfer.
type recorder struct {
	mu      sync.Mutex
	err     error
	changes []string
}

func (r *recorder) options(from filetree.FS) Options {
	return Options{From: from, To: filetree.Local{}, Jobs: 1, Fail: func(err error) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.err = errors.Join(r.err, err)
	}}
}

// runMirror mirrors src to dst, and returns the sorted changes and all failures.
func runMirror(ctx context.Context, from filetree.FS, o SyncOptions) (transfer.Progress, string, error) {
	var r recorder
	o.Options = r.options(from)
	o.OnChange = func(action, name string) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.changes = append(r.changes, action+" "+name)
	}
	p, err := Mirror(ctx, "src", "dst", o)
	slices.Sort(r.changes)
	return p, strings.Join(r.changes, ", "), errors.Join(err, r.err)
}

func runCopy(ctx context.Context, from filetree.FS) (transfer.Progress, error) {
	var r recorder
	p, err := Copy(ctx, "src", "dst", CopyOptions{Options: r.options(from), Recursive: true})
	return p, errors.Join(err, r.err)
}

func TestBothPoliciesCopyATree(t *testing.T) {
	for name, copyTree := range map[string]func() (transfer.Progress, error){
		"copy": func() (transfer.Progress, error) { return runCopy(t.Context(), filetree.Local{}) },
		"mirror": func() (transfer.Progress, error) {
			p, _, err := runMirror(t.Context(), filetree.Local{}, SyncOptions{})
			return p, err
		},
	} {
		t.Run(name, func(t *testing.T) {
			treetest.CheckCopy(t, func(_, _ string) int64 {
				p, err := copyTree()
				if err != nil || p.Bytes != p.TotalBytes {
					t.Fatalf("%+v, %v", p, err)
				}
				return p.Files
			})
		})
	}
}

// newTempName returns a name that an interrupted copy of a file could have left.
func newTempName(name string) string {
	return dir.NewTree(filetree.Local{}, "", store.Options{}).NewTemp(store.Entry{Path: name})
}

func TestFailedMirrorKeepsDestination(t *testing.T) {
	treetest.Create(t, "src/linked=newer", "src/readonly=newer", "dst/linked=old", "dst/readonly=old")
	treetest.Must(t, os.Link("dst/linked", "dst/other"), os.Chmod("dst/readonly", 0o444))
	if _, _, err := runMirror(t.Context(), failOpen("src/*"), SyncOptions{}); !errors.Is(err, syscall.EIO) {
		t.Errorf("Mirror = %v, want EIO", err)
	}
	treetest.Check(t, "dst", "linked=old", "other=old", "readonly=old")
	_, _, err := runMirror(t.Context(), filetree.Local{}, SyncOptions{})
	treetest.Must(t, err)
	treetest.Check(t, "dst", "linked=newer", "other=old", "readonly=newer")
}

func TestMirrorDeletesOnlyAfterCompleteListing(t *testing.T) {
	treetest.Create(t, "src/d/f=1", "dst/d/extra=2", "dst/gone/f=3")
	if _, _, err := runMirror(t.Context(), failOpen("src/d"), SyncOptions{Delete: true}); err == nil {
		t.Error("no error for an unreadable directory")
	}
	treetest.Check(t, "dst", "d/extra=2")
}

func TestMirrorChanges(t *testing.T) {
	treetest.Create(t, "src/mode=1", "dst/mode=1", "src/data=1", "dst/data=2", "src/d/f=1", "dst/d=1", "dst/extra=1")
	then := time.Unix(1e9, 0)
	treetest.Must(t, os.Chmod("src/mode", 0o600), os.Chtimes("src", then, then), os.Chtimes("dst", then, then))
	const first = "change dst/mode, copy dst/d/f, delete dst/d, mkdir dst/d"
	for i, step := range []struct {
		opts SyncOptions
		want string
	}{
		{SyncOptions{DryRun: true}, first},
		{SyncOptions{}, first},
		{SyncOptions{}, ""},
		{SyncOptions{Checksum: true, Delete: true, DryRun: true}, "copy dst/data, delete dst/extra"},
		{SyncOptions{Checksum: true, Delete: true}, "copy dst/data, delete dst/extra"},
	} {
		if _, got, err := runMirror(t.Context(), filetree.Local{}, step.opts); err != nil || got != step.want {
			t.Errorf("step %d: %q, %v, want %q", i, got, err, step.want)
		}
	}
	treetest.CheckSame(t, "src", "dst")
}

func TestMirrorKeepsLinksAndXattrs(t *testing.T) {
	treetest.Create(t, "src/a=1", "dst/a=1", "dst/b=1")
	var local filetree.Local
	treetest.Must(t, os.Link("src/a", "src/b"), local.Setxattr("src/a", "user.new", []byte("x"), 0))
	treetest.Must(t, os.Chmod("src/a", 0o444))
	for _, name := range []string{"dst/a", "dst/b"} {
		treetest.Must(t, local.Setxattr(name, "user.old", []byte("y"), 0), os.Chmod(name, 0o444))
	}
	_, _, err := runMirror(t.Context(), local, SyncOptions{})
	a, errA := os.Stat("dst/a")
	b, errB := os.Stat("dst/b")
	attrs, errAttrs := dir.ReadXattrs(local, "dst/b")
	treetest.Must(t, err, errA, errB, errAttrs)
	if !os.SameFile(a, b) || !maps.Equal(attrs, map[string]string{"user.new": "x"}) {
		t.Errorf("linked: %v, attributes: %v", os.SameFile(a, b), attrs)
	}
	treetest.CheckSame(t, "src", "dst")
}

// A canceled mirror keeps its partial file. The next one reuses the intact range and rewrites the corrupt one.
func TestMirrorResumesPartialFile(t *testing.T) {
	treetest.Create(t, "src/large=first", "src/small=")
	treetest.WriteAt(t, "src/large", "last", store.RangeBytes+1<<20)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	if _, _, err := runMirror(ctx, onOpen("src/large", 3, cancel), SyncOptions{}); !errors.Is(err, context.Canceled) {
		t.Fatalf("Mirror = %v", err)
	}
	temps, _ := filepath.Glob("dst/.benchfs-stage-*")
	if len(temps) != 1 {
		t.Fatalf("partial files after cancellation: %q", temps)
	}
	treetest.WriteAt(t, temps[0], "junk in a hole", store.RangeBytes)
	treetest.WriteAt(t, "dst/"+newTempName("small"), "junk", 0)
	p, _, err := runMirror(t.Context(), filetree.Local{}, SyncOptions{})
	if err != nil || p.SkippedBytes != store.RangeBytes {
		t.Errorf("%+v, %v, want one range reused", p, err)
	}
	treetest.CheckSame(t, "src", "dst")
}

func TestMirrorRemovesAbandonedFiles(t *testing.T) {
	temp := newTempName("unknown")
	treetest.Create(t, "src/f=1", "dst/.benchfs-notes=2", "dst/"+temp+"=3")
	created := time.Now()
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(created))
		for _, want := range [][]string{{".benchfs-notes=2", temp + "=3", "f=1"}, {".benchfs-notes=2", "f=1"}} {
			_, _, err := runMirror(t.Context(), filetree.Local{}, SyncOptions{})
			treetest.Must(t, err)
			treetest.Check(t, "dst", want...)
			time.Sleep(2 * time.Hour)
		}
	})
}

func TestCopyWritesThroughLinks(t *testing.T) {
	treetest.Create(t, "src/hard=new", "src/soft=new", "dst/a=older", "dst/b=older")
	treetest.Must(t, os.Link("dst/a", "dst/hard"), os.Symlink("b", "dst/soft"))
	_, err := runCopy(t.Context(), filetree.Local{})
	treetest.Must(t, err)
	treetest.Check(t, "dst", "a=new", "b=new", "hard=new")

	treetest.Must(t, os.Truncate("src/hard", store.RangeBytes+1))
	if _, err := runCopy(t.Context(), failOpen("src/*")); !errors.Is(err, syscall.EIO) {
		t.Errorf("Copy = %v, want EIO", err)
	}
	treetest.Check(t, "dst", "a=new", "b=new", "hard=new")
}

func TestCopyOfReplacedSource(t *testing.T) {
	replace := func() { _ = os.Rename("next", "src/f") }
	treetest.Create(t, "src/f=old", "next=much longer")
	_, err := runCopy(t.Context(), onOpen("src/f", 1, replace))
	treetest.Must(t, err)
	treetest.Check(t, "dst", "f=much longer")

	treetest.WriteAt(t, "src/f", "1", store.RangeBytes)
	treetest.WriteAt(t, "next", "2", store.RangeBytes)
	if _, err := runCopy(t.Context(), onOpen("src/f", 3, replace)); !errors.Is(err, store.ErrChanged) {
		t.Errorf("source replaced between two ranges: %v", err)
	}
	treetest.Check(t, "dst", "f=much longer")
}

func TestCopyFromPipe(t *testing.T) {
	treetest.Create(t)
	treetest.Must(t, syscall.Mkfifo("pipe", 0o600))
	want := bytes.Repeat([]byte("abc"), store.SegmentBytes/2)
	go os.WriteFile("pipe", want, 0)
	var r recorder
	p, err := Copy(t.Context(), "pipe", "f", CopyOptions{Options: r.options(filetree.Local{})})
	got, readErr := os.ReadFile("f")
	treetest.Must(t, err, r.err, readErr)
	if !bytes.Equal(got, want) || p.Bytes != int64(len(want)) {
		t.Errorf("copied %d bytes and counted %d, want %d", len(got), p.Bytes, len(want))
	}
}

func TestCopyRefusesToRecurseIntoItself(t *testing.T) {
	treetest.Create(t, "src/d/f=1")
	treetest.Must(t, os.Symlink("src/d", "link"))
	o := CopyOptions{Options: new(recorder).options(filetree.Local{}), Recursive: true}
	o.SameFS = true
	for _, dst := range []string{"src", "src/new", "link/new/"} {
		if _, err := Copy(t.Context(), "src", dst, o); err == nil {
			t.Errorf("copied src to %s", dst)
		}
	}
}

func TestWriteFileIsAtomic(t *testing.T) {
	treetest.Create(t, "dst/f=old")
	for _, tt := range []struct {
		err  error
		want string
	}{{syscall.EIO, "f=old"}, {nil, "f=new"}} {
		err := WriteFile(t.Context(), filetree.Local{}, "dst/f", 0o600, func(f filetree.File) error {
			_, err := f.Write([]byte("new"))
			return errors.Join(err, tt.err)
		})
		if !errors.Is(err, tt.err) {
			t.Errorf("WriteFile = %v, want %v", err, tt.err)
		}
		treetest.Check(t, "dst", tt.want)
	}
}

func TestCopyKeepsTheTargetOfASymlink(t *testing.T) {
	treetest.Create(t, "d/file=data")
	treetest.Must(t, os.Symlink("file", "d/link"), os.Symlink("file", "d/twin"))
	for dst, refused := range map[string]bool{"d/file": true, "d/twin": false} {
		var r recorder
		o := CopyOptions{Options: r.options(filetree.Local{}), Recursive: true}
		o.SameFS = true
		if _, err := Copy(t.Context(), "d/link", dst, o); err != nil || (r.err != nil) != refused {
			t.Errorf("copy to %s: %v, %v; want refused = %v", dst, err, r.err, refused)
		}
	}
	treetest.Check(t, "d", "file=data")
}

// Each digit names the inode of one file. All files have the same contents and mtime.
func TestMirrorRegroupsHardLinks(t *testing.T) {
	partitions := []string{"000", "002", "010", "011", "012"}
	create := func(t *testing.T, dir, inodes string) {
		for i, inode := range inodes {
			name := dir + string(rune('0'+i))
			if first := dir + string(inode); first != name {
				treetest.Must(t, os.Remove(name), os.Link(first, name))
			}
			treetest.Must(t, os.Chtimes(name, time.Time{}, time.Unix(1, 0)))
		}
	}

	for _, before := range partitions {
		for _, want := range partitions {
			t.Run(before+" to "+want, func(t *testing.T) {
				treetest.Create(t, "src/0=x", "src/1=x", "src/2=x", "dst/0=x", "dst/1=x", "dst/2=x")
				create(t, "src/", want)
				create(t, "dst/", before)
				_, _, err := runMirror(t.Context(), filetree.Local{}, SyncOptions{})
				treetest.Must(t, err)

				var files []fs.FileInfo
				got := ""
				for _, name := range []string{"dst/0", "dst/1", "dst/2"} {
					info, err := os.Stat(name)
					treetest.Must(t, err)
					files = append(files, info)
					first := slices.IndexFunc(files, func(f fs.FileInfo) bool { return os.SameFile(f, info) })
					got += string(rune('0' + first))
				}
				_, changes, err := runMirror(t.Context(), filetree.Local{}, SyncOptions{})
				if got != want || changes != "" || err != nil {
					t.Errorf("got inodes %s; a second run: %q, %v", got, changes, err)
				}
			})
		}
	}
}
