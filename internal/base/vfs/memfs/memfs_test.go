package memfs_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
)

func create(t *testing.T, fsys vfs.FS, name, text string) vfs.File {
	t.Helper()
	f, err := fsys.OpenFile(name, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		t.Fatal(err)
	}
	write(t, f, text, 0)
	return f
}

func write(t *testing.T, f vfs.File, text string, off int64) {
	t.Helper()
	if n, err := f.WriteAt([]byte(text), off); n != len(text) || err != nil {
		t.Fatalf("WriteAt(%d bytes, %d) = %d, %v", len(text), off, n, err)
	}
}

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func read(t *testing.T, fsys vfs.FS, name string) string {
	t.Helper()
	b, err := vfs.ReadFile(fsys, name)
	if errors.Is(err, fs.ErrNotExist) {
		return "(none)"
	}
	must(t, err)
	return string(b)
}

func TestCrashDiscardsUnsyncedData(t *testing.T) {
	const a, b = "before", "after!"
	tests := []struct {
		name string
		do   func(t *testing.T, d *memfs.FS, f vfs.File)
		want string // content of /f, which starts as a synced "before"
	}{
		{"unchanged", func(*testing.T, *memfs.FS, vfs.File) {}, a},
		{"overwritten", func(t *testing.T, _ *memfs.FS, f vfs.File) { write(t, f, b, 0) }, a},
		{"overwritten and synced", func(t *testing.T, _ *memfs.FS, f vfs.File) {
			write(t, f, b, 0)
			must(t, f.Sync())
		}, b},
		{"overwritten again after the sync", func(t *testing.T, _ *memfs.FS, f vfs.File) {
			write(t, f, b, 0)
			must(t, f.Sync())
			write(t, f, "other!", 0)
		}, b},
		{"extended", func(t *testing.T, _ *memfs.FS, f vfs.File) { write(t, f, strings.Repeat("x", 9000), 0) }, a},
		{"truncated", func(t *testing.T, _ *memfs.FS, f vfs.File) { must(t, f.Truncate(2)) }, a},
		{"truncated, synced and extended", func(t *testing.T, _ *memfs.FS, f vfs.File) {
			must(t, f.Truncate(2), f.Sync(), f.Truncate(4), f.Sync())
		}, "be\x00\x00"},
		{"removed", func(t *testing.T, d *memfs.FS, _ vfs.File) { must(t, d.Remove("/f")) }, a},
		{"removed and synced", func(t *testing.T, d *memfs.FS, _ vfs.File) {
			must(t, d.Remove("/f"), d.SyncDir("/"))
		}, "(none)"},
		{"replaced by a rename", func(t *testing.T, d *memfs.FS, _ vfs.File) {
			must(t, create(t, d, "/g", b).Sync(), d.Rename("/g", "/f"))
		}, a},
		{"replaced by a synced rename of an unsynced file", func(t *testing.T, d *memfs.FS, _ vfs.File) {
			create(t, d, "/g", b)
			must(t, d.Rename("/g", "/f"), d.SyncDir("/"))
		}, ""},
		{"replaced by vfs.WriteFile", func(t *testing.T, d *memfs.FS, _ vfs.File) {
			must(t, vfs.WriteFile(d, "/f", []byte(b), 0o600))
		}, b},
		{"renamed and recreated", func(t *testing.T, d *memfs.FS, _ vfs.File) {
			must(t, d.Rename("/f", "/old"), create(t, d, "/f", b).Sync(), d.SyncDir("/"))
		}, b},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			d := memfs.New()
			f := create(t, d, "/f", a)
			must(t, f.Sync(), d.SyncDir("/"))
			tt.do(t, d, f)
			if got := read(t, d.Crash(0), "/f"); got != tt.want {
				t.Errorf("after the crash /f = %q, want %q", got, tt.want)
			}
		})
	}
}

func TestCrashDiscardsUnsyncedEntries(t *testing.T) {
	d := memfs.New()
	must(t, d.MkdirAll("/a/b", 0o700), create(t, d, "/a/b/f", "x").Sync(), d.SyncDir("/a/b"))
	if got := read(t, d.Crash(0), "/a/b/f"); got != "(none)" {
		t.Errorf("file below a directory that was never synced = %q", got)
	}
	must(t, d.SyncDir("/a"), d.SyncDir("/"))
	if got := read(t, d.Crash(0), "/a/b/f"); got != "x" {
		t.Errorf("file in synced directories = %q, want x", got)
	}
}

// After a crash, a renamed file must exist under exactly one name.
func TestRenameIsCrashAtomic(t *testing.T) {
	d := memfs.New()
	must(t, d.MkdirAll("/a", 0o700), d.MkdirAll("/b", 0o700), d.SyncDir("/"), create(t, d, "/a/f", "x").Sync(),
		d.SyncDir("/a"))
	must(t, d.Rename("/a/f", "/b/g"), d.Rename("/b/g", "/b/h"))
	found := map[string]int{}
	for seed := range uint64(100) {
		c := d.Crash(seed)
		found[read(t, c, "/a/f")+read(t, c, "/b/g")+read(t, c, "/b/h")]++
	}
	if a, b, c := found["x(none)(none)"], found["(none)x(none)"], found["(none)(none)x"]; a+b+c != 100 || a == 0 ||
		b == 0 || c == 0 {
		t.Errorf("file locations after 100 crashes: %v", found)
	}
	must(t, d.SyncDir("/b"))
	if got := read(t, d.Crash(0), "/b/h"); got != "x" {
		t.Errorf("after syncing the new directory = %q, want x", got)
	}
}

func TestCrashTearsWrites(t *testing.T) {
	const sectors = 64
	d := memfs.New()
	f := create(t, d, "/f", strings.Repeat("a", sectors*4096))
	must(t, f.Sync(), d.SyncDir("/"))
	write(t, f, strings.Repeat("b", sectors*4096), 0)
	one, again, other := read(t, d.Crash(7), "/f"), read(t, d.Crash(7), "/f"), read(t, d.Crash(8), "/f")
	if one != again || one == other {
		t.Error("crash image must be determined by the seed")
	}
	for i := range sectors {
		if s := one[i*4096 : (i+1)*4096]; strings.Count(s, s[:1]) != 4096 {
			t.Errorf("sector %d is torn", i)
		}
	}
	if n := strings.Count(one, "b") / 4096; n < sectors/4 || n > sectors*3/4 {
		t.Errorf("%d of %d sectors survived, want about half", n, sectors)
	}
}

func TestFullDisk(t *testing.T) {
	d := memfs.New()
	d.SetLimit(4 * 4096)
	f := create(t, d, "/f", strings.Repeat("x", 2*4096))
	if n, err := f.WriteAt(make([]byte, 4*4096), 2*4096); n != 2*4096 || !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("write past the end of the disk = %d, %v", n, err)
	}
	if err := f.Allocate(0, 5*4096); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("allocate past the end of the disk = %v", err)
	}
	write(t, f, "overwriting needs no space", 0)
	if free, total, _ := d.Free("/"); free != 0 || total != 4*4096 {
		t.Errorf("Free = %d, %d", free, total)
	}
	must(t, f.Truncate(4096))
	g := create(t, d, "/g", strings.Repeat("y", 3*4096))
	must(t, d.Remove("/g"))
	if _, err := f.WriteAt([]byte("x"), 4096); !errors.Is(err, syscall.ENOSPC) {
		t.Errorf("write while a removed file is open = %v", err)
	}
	must(t, g.Close())
	write(t, f, "x", 4096)
	if free, _, _ := d.Free("/"); free != 2*4096 {
		t.Errorf("Free = %d, want %d", free, 2*4096)
	}
}

func TestMarkCleanLosesWrites(t *testing.T) {
	d := memfs.New()
	f := create(t, d, "/f", "aaaa")
	must(t, f.Sync(), d.SyncDir("/"))
	write(t, f, "bbbb", 0)
	f.(interface{ MarkClean() }).MarkClean()
	must(t, f.Sync())
	if now, later := read(t, d, "/f"), read(t, d.Crash(0), "/f"); now != "bbbb" || later != "aaaa" {
		t.Errorf("before and after the crash: %q and %q, want bbbb and aaaa", now, later)
	}
}

// A crash image taken during writes must be a point-in-time snapshot: a later synced write never
// appears without an earlier one.
func TestCrashWhileWriting(t *testing.T) {
	d := memfs.New()
	a, b := create(t, d, "/a", "00000000"), create(t, d, "/b", "00000000")
	must(t, a.Sync(), b.Sync(), d.SyncDir("/"))
	var writer sync.WaitGroup
	stop := make(chan struct{})
	writer.Go(func() {
		for i := 1; ; i++ {
			for _, f := range []vfs.File{a, b} {
				_, err := f.WriteAt(fmt.Appendf(nil, "%08d", i), 0)
				if err = errors.Join(err, f.Sync()); err != nil {
					t.Error(err)
					return
				}
			}
			select {
			case <-stop:
				return
			default:
			}
		}
	})
	for seed := range uint64(300) {
		if c := d.Crash(seed); read(t, c, "/a") < read(t, c, "/b") {
			t.Errorf("seed %d: a = %s, b = %s", seed, read(t, c, "/a"), read(t, c, "/b"))
		}
	}
	close(stop)
	writer.Wait()
}

// Runs the same random operations on memfs and on a real directory, and compares the results.
func TestAgainstTheOperatingSystem(t *testing.T) {
	for seed := range uint64(20) {
		osRoot, mem := t.TempDir(), memfs.New()
		rnd := rand.New(rand.NewPCG(seed, 1))
		open := map[string][2]vfs.File{}
		for step := range 400 {
			name, other := randomName(rnd), randomName(rnd)
			op, run := randomCall(rnd, name, other, open)
			want, got := run(vfs.OS, osRoot, 0), run(mem, "/", 1)
			if want != got {
				t.Fatalf("seed %d step %d: %s: memory %s, disk %s", seed, step, op, got, want)
			}
		}
		for _, pair := range open {
			must(t, pair[0].Close(), pair[1].Close())
		}
	}
}

func randomName(rnd *rand.Rand) string {
	return [...]string{"a", "b", "d", "d/a", "d/e", "d/e/a", "b/x", "d/e/x"}[rnd.IntN(8)]
}

type call func(fsys vfs.FS, root string, side int) string

func randomCall(rnd *rand.Rand, name, other string, open map[string][2]vfs.File) (string, call) {
	off, n, fill := rnd.Int64N(20000), 1+rnd.IntN(9000), byte('a'+rnd.IntN(26))
	flag := [...]int{
		os.O_RDWR, os.O_RDWR | os.O_CREATE, os.O_RDWR | os.O_CREATE | os.O_EXCL, os.O_RDWR | os.O_TRUNC, os.O_RDONLY,
	}[rnd.IntN(5)]
	onFile := func(do func(f vfs.File) (string, error)) call {
		return func(_ vfs.FS, _ string, side int) string {
			f := open[name][side]
			if f == nil {
				return "not open"
			}
			text, err := do(f)
			return text + formatResult(err)
		}
	}
	switch rnd.IntN(10) {
	case 0, 1:
		return fmt.Sprintf("open %s %#x", name, flag), func(fsys vfs.FS, root string, side int) string {
			if st, err := fsys.Stat(filepath.Join(root, name)); err == nil && st.IsDir() {
				return "directory"
			}
			f, err := fsys.OpenFile(filepath.Join(root, name), flag, 0o600)
			pair := open[name]
			if err == nil {
				if pair[side] != nil {
					err = pair[side].Close()
				}
				pair[side] = f
				open[name] = pair
			}
			return formatResult(err)
		}
	case 2:
		return "rename " + name + " " + other, func(fsys vfs.FS, root string, _ int) string {
			return formatResult(fsys.Rename(filepath.Join(root, name), filepath.Join(root, other)))
		}
	case 3:
		return "remove " + name, func(fsys vfs.FS, root string, _ int) string {
			return formatResult(fsys.Remove(filepath.Join(root, name)))
		}
	case 4:
		return "mkdir " + name, func(fsys vfs.FS, root string, _ int) string {
			return formatResult(fsys.MkdirAll(filepath.Join(root, name), 0o700))
		}
	case 5:
		return "list " + name, func(fsys vfs.FS, root string, _ int) string {
			return list(fsys, filepath.Join(root, name))
		}
	case 6:
		return fmt.Sprintf("truncate %s %d",
			name, off), onFile(func(f vfs.File) (string, error) { return "", f.Truncate(off) })
	case 7:
		return fmt.Sprintf("read %s %d %d", name, off, n), onFile(func(f vfs.File) (string, error) {
			p := make([]byte, n)
			got, err := f.ReadAt(p, off)
			return string(p[:got]), err
		})
	case 8:
		return fmt.Sprintf("allocate %s %d %d", name, off, n), onFile(func(f vfs.File) (string, error) {
			return "", f.Allocate(off, int64(n))
		})
	}
	return fmt.Sprintf("write %s %d %d", name, off, n), onFile(func(f vfs.File) (string, error) {
		_, err := f.WriteAt(bytes.Repeat([]byte{fill}, n), off)
		return "", err
	})
}

func list(fsys vfs.FS, name string) string {
	entries, err := fsys.ReadDir(name)
	text := formatResult(err)
	for _, e := range entries {
		st, err := e.Info()
		text += " " + e.Name() + formatResult(err)
		if err == nil && !e.IsDir() {
			text += fmt.Sprint(st.Size())
		}
	}
	return text
}

func formatResult(err error) string {
	var errno syscall.Errno
	switch {
	case errors.As(err, &errno):
		return errno.Error()
	case errors.Is(err, io.EOF):
		return "EOF"
	case err != nil:
		return err.Error()
	}
	return "ok"
}
