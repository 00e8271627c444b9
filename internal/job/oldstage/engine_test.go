package oldstage

import (
	"bytes"
	"context"
	"errors"
	"fmt"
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
)

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// createFiles creates files given as NAME=CONTENTS in a new working directory.
func createFiles(t *testing.T, files ...string) {
	t.Helper()
	t.Chdir(t.TempDir())
	then := time.Unix(1e9, 5)
	for _, f := range files {
		name, data, _ := strings.Cut(f, "=")
		must(t, os.MkdirAll(filepath.Dir(name), 0o755), os.WriteFile(name, []byte(data), 0o644))
		must(t, os.Chtimes(name, then, then))
	}
}

func listFiles(t *testing.T, dir string) (got []string) {
	t.Helper()
	must(t, filepath.WalkDir(dir, func(name string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		data, err := os.ReadFile(name)
		got = append(got, fmt.Sprintf("%s=%.20s", name[len(dir)+1:], data))
		return err
	}))
	return got
}

func checkFiles(t *testing.T, dir string, want ...string) {
	t.Helper()
	if got := listFiles(t, dir); !slices.Equal(got, want) {
		t.Errorf("%s holds %q, want %q", dir, got, want)
	}
}

// checkSameTrees compares the names, modes, mtimes and contents below two directories.
func checkSameTrees(t *testing.T, a, b string) {
	t.Helper()
	describe := func(dir string) (lines []string) {
		must(t, filepath.Walk(dir, func(name string, info fs.FileInfo, err error) error {
			if err != nil || name == dir {
				return err
			}
			data, _ := os.ReadFile(name)
			target, _ := os.Readlink(name)
			sum := nameTag(string(data))[len(tempPrefix):]
			lines = append(lines, fmt.Sprintln(name[len(dir):], info.Mode(), info.ModTime(), target, sum))
			return nil
		}))
		return lines
	}
	if want, got := describe(a), describe(b); !slices.Equal(want, got) {
		t.Errorf("%s:\n%s\n%s:\n%s", a, want, b, got)
	}
}

func writeAt(t *testing.T, name, data string, off int64) {
	t.Helper()
	f, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE, 0o644)
	must(t, err)
	_, err = f.WriteAt([]byte(data), off)
	must(t, err, f.Close())
}

// hookFS calls a function before it opens a file.
type hookFS struct {
	filetree.Local
	beforeOpen func(name string) error
}

func (h hookFS) OpenFile(name string, flag int, perm fs.FileMode) (file, error) {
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
			if n--; n == 0 {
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
func runMirror(ctx context.Context, from filetree.FS, o MirrorOptions) (Progress, string, error) {
	var r recorder
	o.Options, o.OnChange = r.options(from), func(action, name string) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.changes = append(r.changes, action+" "+name)
	}
	p, err := Mirror(ctx, "src", "dst", o)
	slices.Sort(r.changes)
	return p, strings.Join(r.changes, ", "), errors.Join(err, r.err)
}

func runCopy(ctx context.Context, from filetree.FS) (Progress, error) {
	var r recorder
	p, err := Copy(ctx, "src", "dst", CopyOptions{Options: r.options(from), Recursive: true})
	return p, errors.Join(err, r.err)
}

// runStaging stages src to dst, with the local file system standing in for the cluster.
func runStaging(ctx context.Context, spec Spec) (Progress, error) {
	return run(ctx, filetree.Local{}, spec, nil, nil)
}

func TestEveryPolicyCopiesATree(t *testing.T) {
	ctx := t.Context()
	for name, run := range map[string]func() (Progress, error){
		"in":   func() (Progress, error) { return runStaging(ctx, Spec{External: "src", Path: "dst"}) },
		"out":  func() (Progress, error) { return runStaging(ctx, Spec{Out: true, Path: "src", External: "dst"}) },
		"copy": func() (Progress, error) { return runCopy(ctx, filetree.Local{}) },
		"mirror": func() (Progress, error) {
			p, _, err := runMirror(ctx, filetree.Local{}, MirrorOptions{})
			return p, err
		},
	} {
		t.Run(name, func(t *testing.T) {
			createFiles(t, "src/a=1", "src/d/e/\xff=22", "src/zero=")
			writeAt(t, "src/large", "across two ranges", rangeBytes-5)
			must(t, os.Truncate("src/large", rangeBytes+1<<20), os.Chmod("src/a", 0o400))
			must(t, os.Symlink("a", "src/link"), os.Mkdir("src/empty", 0o500))
			if p, err := run(); err != nil || p.Files != 5 || p.Bytes != p.TotalBytes {
				t.Fatalf("%+v, %v", p, err)
			}
			checkSameTrees(t, "src", "dst")
			if info, err := os.Stat("dst/large"); err != nil || filetree.Attr(info).Blocks*512 > 1<<20 {
				t.Errorf("holes were filled: %+v, %v", info, err)
			}
		})
	}
}

func TestFailedMirrorKeepsDestination(t *testing.T) {
	createFiles(t, "src/linked=newer", "src/readonly=newer", "dst/linked=old", "dst/readonly=old")
	must(t, os.Link("dst/linked", "dst/other"), os.Chmod("dst/readonly", 0o444))
	if _, _, err := runMirror(t.Context(), failOpen("src/*"), MirrorOptions{}); !errors.Is(err, syscall.EIO) {
		t.Errorf("Mirror = %v, want EIO", err)
	}
	checkFiles(t, "dst", "linked=old", "other=old", "readonly=old")
	_, _, err := runMirror(t.Context(), filetree.Local{}, MirrorOptions{})
	must(t, err)
	checkFiles(t, "dst", "linked=newer", "other=old", "readonly=newer")
}

func TestMirrorDeletesOnlyAfterCompleteListing(t *testing.T) {
	createFiles(t, "src/d/f=1", "dst/d/extra=2", "dst/gone/f=3")
	if _, _, err := runMirror(t.Context(), failOpen("src/d"), MirrorOptions{Delete: true}); err == nil {
		t.Error("no error for an unreadable directory")
	}
	checkFiles(t, "dst", "d/extra=2")
}

func TestMirrorChanges(t *testing.T) {
	createFiles(t, "src/mode=1", "dst/mode=1", "src/data=1", "dst/data=2", "src/d/f=1", "dst/d=1", "dst/extra=1")
	then := time.Unix(1e9, 0)
	must(t, os.Chmod("src/mode", 0o600), os.Chtimes("src", then, then), os.Chtimes("dst", then, then))
	const first = "change dst/mode, copy dst/d/f, delete dst/d, mkdir dst/d"
	for i, step := range []struct {
		opts MirrorOptions
		want string
	}{
		{MirrorOptions{DryRun: true}, first},
		{MirrorOptions{}, first},
		{MirrorOptions{}, ""},
		{MirrorOptions{Checksum: true, Delete: true, DryRun: true}, "copy dst/data, delete dst/extra"},
		{MirrorOptions{Checksum: true, Delete: true}, "copy dst/data, delete dst/extra"},
	} {
		if _, got, err := runMirror(t.Context(), filetree.Local{}, step.opts); err != nil || got != step.want {
			t.Errorf("step %d: %q, %v, want %q", i, got, err, step.want)
		}
	}
	checkSameTrees(t, "src", "dst")
}

func TestMirrorKeepsLinksAndXattrs(t *testing.T) {
	createFiles(t, "src/a=1", "dst/a=1", "dst/b=1")
	var local filetree.Local
	must(t, os.Link("src/a", "src/b"), local.Setxattr("src/a", "user.new", []byte("x"), 0), os.Chmod("src/a", 0o444))
	for _, name := range []string{"dst/a", "dst/b"} {
		must(t, local.Setxattr(name, "user.old", []byte("y"), 0), os.Chmod(name, 0o444))
	}
	_, _, err := runMirror(t.Context(), local, MirrorOptions{})
	a, errA := os.Stat("dst/a")
	b, errB := os.Stat("dst/b")
	attrs, errAttrs := readXattrs(local, "dst/b")
	must(t, err, errA, errB, errAttrs)
	if !os.SameFile(a, b) || !maps.Equal(attrs, map[string]string{"user.new": "x"}) {
		t.Errorf("linked: %v, attributes: %v", os.SameFile(a, b), attrs)
	}
	checkSameTrees(t, "src", "dst")
}

// A canceled mirror keeps its partial file. The next one reuses the intact range and rewrites the corrupt one.
func TestMirrorResumesPartialFile(t *testing.T) {
	createFiles(t, "src/large=first", "src/small=")
	writeAt(t, "src/large", "last", rangeBytes+1<<20)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	if _, _, err := runMirror(ctx, onOpen("src/large", 3, cancel), MirrorOptions{}); !errors.Is(err, context.Canceled) {
		t.Fatalf("Mirror = %v", err)
	}
	temps, _ := filepath.Glob("dst/" + nameTag("large") + "*")
	if len(temps) != 1 {
		t.Fatalf("partial files after cancellation: %q", temps)
	}
	writeAt(t, temps[0], "junk in a hole", rangeBytes)
	writeAt(t, newTempPath("dst/small", entry{Path: "small"}), "junk", 0)
	p, _, err := runMirror(t.Context(), filetree.Local{}, MirrorOptions{})
	if err != nil || p.SkippedBytes != rangeBytes {
		t.Errorf("%+v, %v, want one range reused", p, err)
	}
	checkSameTrees(t, "src", "dst")
}

func TestMirrorRemovesAbandonedFiles(t *testing.T) {
	temp := newTempPath("", entry{Path: "unknown"})
	createFiles(t, "src/f=1", "dst/.benchfs-notes=2", "dst/"+temp+"=3")
	created := time.Now()
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(created))
		for _, want := range [][]string{{".benchfs-notes=2", temp + "=3", "f=1"}, {".benchfs-notes=2", "f=1"}} {
			_, _, err := runMirror(t.Context(), filetree.Local{}, MirrorOptions{})
			must(t, err)
			checkFiles(t, "dst", want...)
			time.Sleep(2 * abandonedAfter)
		}
	})
}

func TestCopyWritesThroughLinks(t *testing.T) {
	createFiles(t, "src/hard=new", "src/soft=new", "dst/a=older", "dst/b=older")
	must(t, os.Link("dst/a", "dst/hard"), os.Symlink("b", "dst/soft"))
	_, err := runCopy(t.Context(), filetree.Local{})
	must(t, err)
	checkFiles(t, "dst", "a=new", "b=new", "hard=new")

	must(t, os.Truncate("src/hard", rangeBytes+1))
	if _, err := runCopy(t.Context(), failOpen("src/*")); !errors.Is(err, syscall.EIO) {
		t.Errorf("Copy = %v, want EIO", err)
	}
	checkFiles(t, "dst", "a=new", "b=new", "hard=new")
}

func TestCopyOfReplacedSource(t *testing.T) {
	replace := func() { _ = os.Rename("next", "src/f") }
	createFiles(t, "src/f=old", "next=much longer")
	_, err := runCopy(t.Context(), onOpen("src/f", 1, replace))
	must(t, err)
	checkFiles(t, "dst", "f=much longer")

	writeAt(t, "src/f", "1", rangeBytes)
	writeAt(t, "next", "2", rangeBytes)
	if _, err := runCopy(t.Context(), onOpen("src/f", 3, replace)); !errors.Is(err, errChanged) {
		t.Errorf("source replaced between two ranges: %v", err)
	}
	checkFiles(t, "dst", "f=much longer")
}

func TestCopyFromPipe(t *testing.T) {
	createFiles(t)
	must(t, syscall.Mkfifo("pipe", 0o600))
	want := bytes.Repeat([]byte("abc"), segmentBytes/2)
	go os.WriteFile("pipe", want, 0)
	var r recorder
	p, err := Copy(t.Context(), "pipe", "f", CopyOptions{Options: r.options(filetree.Local{})})
	got, readErr := os.ReadFile("f")
	if must(t, err, r.err, readErr); !bytes.Equal(got, want) || p.Bytes != int64(len(want)) {
		t.Errorf("copied %d bytes and counted %d, want %d", len(got), p.Bytes, len(want))
	}
}

func TestCopyRefusesToRecurseIntoItself(t *testing.T) {
	createFiles(t, "src/d/f=1")
	must(t, os.Symlink("src/d", "link"))
	o := CopyOptions{Options: new(recorder).options(filetree.Local{}), Recursive: true}
	o.SameFS = true
	for _, dst := range []string{"src", "src/new", "link/new/"} {
		if _, err := Copy(t.Context(), "src", dst, o); err == nil {
			t.Errorf("copied src to %s", dst)
		}
	}
}

func TestWriteFileIsAtomic(t *testing.T) {
	createFiles(t, "dst/f=old")
	for _, tt := range []struct {
		err  error
		want string
	}{{syscall.EIO, "f=old"}, {nil, "f=new"}} {
		err := WriteFile(t.Context(), filetree.Local{}, "dst/f", 0o600, func(f file) error {
			_, err := f.Write([]byte("new"))
			return errors.Join(err, tt.err)
		})
		if !errors.Is(err, tt.err) {
			t.Errorf("WriteFile = %v, want %v", err, tt.err)
		}
		checkFiles(t, "dst", tt.want)
	}
}

func TestCopyKeepsTheTargetOfASymlink(t *testing.T) {
	createFiles(t, "d/file=data")
	must(t, os.Symlink("file", "d/link"), os.Symlink("file", "d/twin"))
	for dst, refused := range map[string]bool{"d/file": true, "d/twin": false} {
		var r recorder
		o := CopyOptions{Options: r.options(filetree.Local{}), Recursive: true}
		o.SameFS = true
		if _, err := Copy(t.Context(), "d/link", dst, o); err != nil || (r.err != nil) != refused {
			t.Errorf("copy to %s: %v, %v; want refused = %v", dst, err, r.err, refused)
		}
	}
	checkFiles(t, "d", "file=data")
}
