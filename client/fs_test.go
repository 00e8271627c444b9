package client_test

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/fstest"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/config"
)

func TestFS(t *testing.T) {
	const chunk = 1000
	fsys := startNode(t, func(c *config.Config) { c.Storage.ChunkSize = chunk }).dial(t)
	files := []string{"a", "dir/b", "dir/sub/c", "dir/empty", "dir/long"}
	must(t, fsys.MkdirAll("/dir/sub/", 0o755))
	for _, name := range files {
		must(t, fsys.WriteFile(name, []byte("content of "+name), 0o644))
	}
	must(t, fsys.WriteFile("dir/empty", nil, 0o600))
	must(t, fsys.WriteFile("dir/long", make([]byte, 3*chunk+17), 0o600))
	must(t, fsys.Symlink("dir/b", "link"))
	if err := fstest.TestFS(fsys.FS(), append(files, "link")...); err != nil {
		t.Error(err)
	}
}

// TestNamespace runs the same operations on BenchFS and a local directory and compares the results.
func TestNamespace(t *testing.T) {
	// Use the identity of this process, so that owners and permission errors match for any user.
	fsys, err := client.Dial(t.Context(),
		client.Config{Servers: []string{startNode(t).cfg.Network.BindAddr}, Umask: new(client.Mode)})
	must(t, err)
	defer func() { must(t, fsys.Close()) }()
	dir := t.TempDir()
	old := syscall.Umask(0)
	defer syscall.Umask(old)
	at := func(name string) string {
		if name == "" {
			return name
		}
		return dir + "/" + name
	}
	steps := []struct {
		name         string
		ours, theirs func() error
	}{
		{"mkdir", func() error { return fsys.Mkdir("d", 0o755) }, func() error { return os.Mkdir(at("d"), 0o755) }},
		{"mkdir again", func() error {
			return fsys.Mkdir("/d", 0o755)
		}, func() error { return os.Mkdir(at("d"), 0o755) }},
		{"mkdir without parent", func() error {
			return fsys.Mkdir("x/y", 0o755)
		}, func() error { return os.Mkdir(at("x/y"), 0o755) }},
		{"mkdir empty name", func() error {
			return fsys.Mkdir("", 0o755)
		}, func() error { return os.Mkdir(at(""), 0o755) }},
		{"mkdir with a zero byte", func() error {
			return fsys.Mkdir("a\x00b", 0o755)
		}, func() error { return os.Mkdir(at("a\x00b"), 0o755) }},
		{"mkdir long", func() error {
			return fsys.Mkdir(strings.Repeat("x", 256), 0o755)
		}, func() error { return os.Mkdir(at(strings.Repeat("x", 256)), 0o755) }},
		{"mkdirall", func() error {
			return fsys.MkdirAll("p/q/r", 0o755)
		}, func() error { return os.MkdirAll(at("p/q/r"), 0o755) }},
		{"mkdirall again", func() error {
			return fsys.MkdirAll("p/q/r/", 0o755)
		}, func() error { return os.MkdirAll(at("p/q/r/"), 0o755) }},
		{"write", func() error {
			return fsys.WriteFile("d/f", []byte("one"), 0o640)
		}, func() error { return os.WriteFile(at("d/f"), []byte("one"), 0o640) }},
		{"mkdirall over a file", func() error {
			return fsys.MkdirAll("d/f", 0o755)
		}, func() error { return os.MkdirAll(at("d/f"), 0o755) }},
		{"mkdirall below a file", func() error {
			return fsys.MkdirAll("d/f/g", 0o755)
		}, func() error { return os.MkdirAll(at("d/f/g"), 0o755) }},
		{"write a directory", func() error {
			return fsys.WriteFile("d", nil, 0o640)
		}, func() error { return os.WriteFile(at("d"), nil, 0o640) }},
		{"read a directory", func() error {
			_, err := fsys.ReadFile("d")
			return err
		}, func() error {
			_, err := os.ReadFile(at("d"))
			return err
		}},
		{"link", func() error { return fsys.Link("d/f", "g") }, func() error { return os.Link(at("d/f"), at("g")) }},
		{"link a directory", func() error { return fsys.Link("d", "e") }, func() error {
			return os.Link(at("d"), at("e"))
		}},
		{"symlink", func() error {
			return fsys.Symlink("d/f", "s")
		}, func() error { return os.Symlink("d/f", at("s")) }},
		{"symlink again", func() error {
			return fsys.Symlink("d/f", "s")
		}, func() error { return os.Symlink("d/f", at("s")) }},
		{"readlink of a file", func() error {
			_, err := fsys.Readlink("g")
			return err
		}, func() error {
			_, err := os.Readlink(at("g"))
			return err
		}},
		{"loop", func() error {
			return errors.Join(fsys.Symlink("l", "l"), fsys.Chmod("l", 0))
		}, func() error { return errors.Join(os.Symlink("l", at("l")), os.Chmod(at("l"), 0)) }},
		{"nofollow", func() error {
			_, err := fsys.OpenFile("s", syscall.O_NOFOLLOW, 0)
			return err
		}, func() error {
			_, err := os.OpenFile(at("s"), syscall.O_NOFOLLOW, 0)
			return err
		}},
		{"exclusive", func() error {
			_, err := fsys.OpenFile("g", os.O_CREATE|os.O_EXCL|os.O_RDWR, 0)
			return err
		}, func() error {
			_, err := os.OpenFile(at("g"), os.O_CREATE|os.O_EXCL|os.O_RDWR, 0)
			return err
		}},
		{"open missing", func() error {
			_, err := fsys.Open("no")
			return err
		}, func() error {
			_, err := os.Open(at("no"))
			return err
		}},
		{"rmdir non-empty", func() error { return fsys.Remove("d") }, func() error { return os.Remove(at("d")) }},
		{"remove missing", func() error { return fsys.Remove("no") }, func() error { return os.Remove(at("no")) }},
		{"rename over a non-empty directory", func() error {
			return fsys.Rename("p", "d")
		}, func() error { return syscall.Rename(at("p"), at("d")) }},
		{"rename into own subtree", func() error {
			return fsys.Rename("p", "p/q/x")
		}, func() error { return os.Rename(at("p"), at("p/q/x")) }},
		{"rename", func() error { return fsys.Rename("g", "h") }, func() error { return os.Rename(at("g"), at("h")) }},
		{"chmod", func() error {
			return fsys.Chmod("h", 0o4755|fs.ModeSetuid)
		}, func() error { return os.Chmod(at("h"), 0o4755|fs.ModeSetuid) }},
		{"chown", func() error { return fsys.Chown("h", 7, -1) }, func() error { return os.Chown(at("h"), 7, -1) }},
		{"lchown", func() error { return fsys.Lchown("s", 8, 9) }, func() error { return os.Lchown(at("s"), 8, 9) }},
		{"truncate", func() error {
			return fsys.Truncate("h", 100000)
		}, func() error { return os.Truncate(at("h"), 100000) }},
		{"truncate to negative size", func() error {
			return fsys.Truncate("h", -1)
		}, func() error { return os.Truncate(at("h"), -1) }},
		{"chtimes", func() error {
			return fsys.Chtimes("h", time.Time{}, time.Unix(5, 6))
		}, func() error { return os.Chtimes(at("h"), time.Time{}, time.Unix(5, 6)) }},
		{"mkfifo", func() error {
			return fsys.Mkfifo("fifo", 0o600)
		}, func() error { return unix.Mkfifo(at("fifo"), 0o600) }},
		{"removeall", func() error { return fsys.RemoveAll("p") }, func() error { return os.RemoveAll(at("p")) }},
		{"removeall missing", func() error { return fsys.RemoveAll("p") }, func() error {
			return os.RemoveAll(at("p"))
		}},
		{"removeall of dot", func() error {
			return fsys.RemoveAll("d/.")
		}, func() error { return os.RemoveAll(at("d/.")) }},
	}
	for _, s := range steps {
		ours, theirs := s.ours(), s.theirs()
		if a, b := errnoOf(ours), errnoOf(theirs); a != b {
			t.Errorf("%s = %v, local file system returned %v", s.name, ours, theirs)
		}
	}
	compareTrees(t, fsys, dir)
}

func errnoOf(err error) (e syscall.Errno) {
	errors.As(err, &e)
	return e
}

// compareTrees expects the same names, types, permissions, owners, links, sizes and contents.
func compareTrees(t *testing.T, fsys *client.FS, dir string) {
	t.Helper()
	var ours, theirs []string
	must(t, fsys.WalkDir(".", func(name string, d fs.DirEntry, err error) error {
		must(t, err)
		info, err := d.Info()
		must(t, err)
		a := info.Sys().(*client.Attr)
		line := fmt.Sprint(name, " ", info.Mode(), " ", a.UID, a.GID)
		if !d.IsDir() {
			line += fmt.Sprint(" ", a.Nlink, " ", info.Size())
		}
		if d.Type().IsRegular() {
			data, err := fsys.ReadFile(name)
			must(t, err)
			line += fmt.Sprintf(" %q", strings.TrimRight(string(data), "\x00"))
		}
		ours = append(ours, line)
		return nil
	}))
	must(t, filepath.WalkDir(dir, func(name string, d fs.DirEntry, err error) error {
		must(t, err)
		info, err := d.Info()
		must(t, err)
		a := info.Sys().(*syscall.Stat_t)
		rel, err := filepath.Rel(dir, name)
		must(t, err)
		mode := info.Mode()
		if rel == "." {
			mode = fs.ModeDir | 0o755
		}
		line := fmt.Sprint(rel, " ", mode, " ", a.Uid, a.Gid)
		if !d.IsDir() {
			line += fmt.Sprint(" ", a.Nlink, " ", info.Size())
		}
		if d.Type().IsRegular() {
			data, err := os.ReadFile(name)
			must(t, err)
			line += fmt.Sprintf(" %q", strings.TrimRight(string(data), "\x00"))
		}
		theirs = append(theirs, line)
		return nil
	}))
	if !slices.Equal(ours, theirs) {
		t.Errorf("trees differ\nours:\n%s\nlocal:\n%s", strings.Join(ours, "\n"), strings.Join(theirs, "\n"))
	}
}

func TestXattrs(t *testing.T) {
	fsys := startNode(t).dial(t)
	must(t, fsys.WriteFile("f", nil, 0o644))
	must(t, fsys.Setxattr("f", "user.a", []byte("1"), 0))
	must(t, fsys.Setxattr("f", "user.b", nil, unix.XATTR_CREATE))
	if err := fsys.Setxattr("f", "user.a", nil, unix.XATTR_CREATE); !errors.Is(err, fs.ErrExist) {
		t.Errorf("XATTR_CREATE of an existing attribute = %v, want EEXIST", err)
	}
	if v, err := fsys.Getxattr("f", "user.a"); err != nil || string(v) != "1" {
		t.Errorf("Getxattr = %q, %v, want 1", v, err)
	}
	if names, err := fsys.Listxattr("f"); err != nil || !slices.Equal(names, []string{"user.a", "user.b"}) {
		t.Errorf("Listxattr = %q, %v", names, err)
	}
	must(t, fsys.Removexattr("f", "user.a"))
	if _, err := fsys.Getxattr("f", "user.a"); errnoOf(err) != syscall.ENODATA {
		t.Errorf("Getxattr after Removexattr = %v, want ENODATA", err)
	}
}

func TestLargeDirectory(t *testing.T) {
	fsys := startNode(t).dial(t)
	const files = 2500 // more than two pages
	must(t, fsys.Mkdir("d", 0o755))
	var g errgroup.Group
	g.SetLimit(64)
	for i := range files {
		g.Go(func() error { return fsys.WriteFile(fmt.Sprintf("d/%04d", i), nil, 0o644) })
	}
	must(t, g.Wait())
	entries, err := fsys.ReadDir("d")
	if err != nil || len(entries) != files {
		t.Fatalf("ReadDir = %d entries, %v, want %d", len(entries), err, files)
	}
	for i, e := range entries {
		if want := fmt.Sprintf("%04d", i); e.Name() != want {
			t.Fatalf("entry %d is %s, want %s", i, e.Name(), want)
		}
	}
	names := []string{"d/none"}
	for _, e := range entries {
		names = append(names, "d/"+e.Name())
	}
	infos, errs := fsys.StatMany(names)
	for i, name := range names {
		if missing := i == 0; missing != errors.Is(errs[i], fs.ErrNotExist) ||
			!missing && infos[i].Name() != path.Base(name) {
			t.Fatalf("StatMany: %s is %v, %v", name, infos[i], errs[i])
		}
	}
	must(t, fsys.RemoveAll("d"))
	if _, err := fsys.Stat("d"); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Stat after RemoveAll = %v", err)
	}
}

func TestCreateMany(t *testing.T) {
	fsys := startNode(t).dial(t)
	must(t, fsys.Mkdir("d", 0o755))
	var names []string
	for i := range 1300 {
		names = append(names, fmt.Sprintf("%04d", i))
	}
	must(t, fsys.WriteFile("d/1200", []byte("old"), 0o644))
	if created, err := fsys.CreateMany("d", names, 0o640); created != 1200 || !errors.Is(err, fs.ErrExist) {
		t.Errorf("CreateMany with an existing name = %d, %v, want 1200, EEXIST", created, err)
	}
	if created, err := fsys.CreateMany("d", names[1201:], 0o640); created != 99 || err != nil {
		t.Errorf("CreateMany = %d, %v, want 99", created, err)
	}
	if entries, err := fsys.ReadDir("d"); err != nil || len(entries) != len(names) {
		t.Errorf("%d entries, %v, want %d", len(entries), err, len(names))
	}
	must(t, fsys.WriteFile("d/0000", []byte("new"), 0))
	if i, err := fsys.Stat("d/0000"); err != nil || i.Size() != 3 || i.Mode() != 0o640 {
		t.Errorf("Stat of a file from CreateMany = %v, %v", i, err)
	}
	if created, err := fsys.CreateMany("nothing", names, 0o640); created != 0 || !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("CreateMany in a missing directory = %d, %v, want 0, ENOENT", created, err)
	}
}

// TestWalkDirSkips compares the order and the effect of SkipDir and SkipAll with filepath.WalkDir.
func TestWalkDirSkips(t *testing.T) {
	fsys := startNode(t).dial(t)
	dir := t.TempDir()
	for _, name := range []string{"a/1", "a/2", "b/x/1", "b/y", "c/1", "d/1"} {
		must(t, fsys.MkdirAll(filepath.Dir(name), 0o755))
		must(t, fsys.WriteFile(name, nil, 0o644))
		must(t, os.MkdirAll(filepath.Join(dir, filepath.Dir(name)), 0o755))
		must(t, os.WriteFile(filepath.Join(dir, name), nil, 0o644))
	}
	for _, skip := range []struct {
		at  string
		err error
	}{{"", nil}, {"a", fs.SkipDir}, {"a/1", fs.SkipDir}, {"b/x", fs.SkipAll}, {".", fs.SkipDir}} {
		visit := func(seen *[]string, name string) error {
			*seen = append(*seen, name)
			if name == skip.at {
				return skip.err
			}
			return nil
		}
		var ours, theirs []string
		must(t, fsys.WalkDir(".", func(name string, _ fs.DirEntry, _ error) error { return visit(&ours, name) }))
		must(t, filepath.WalkDir(dir, func(name string, _ fs.DirEntry, _ error) error {
			rel, _ := filepath.Rel(dir, name)
			return visit(&theirs, rel)
		}))
		if !slices.Equal(ours, theirs) {
			t.Errorf("skipping %q: visited %v, filepath.WalkDir %v", skip.at, ours, theirs)
		}
	}
}
