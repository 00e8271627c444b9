package client_test

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"testing"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/volume"
)

func TestCachedClientLeavesRenamedDirectoryAlone(t *testing.T) {
	d := startNode(t, func(c *config.Config) { c.Cache.CacheTTLSecs = 3600 })
	other := d.dial(t)
	cached, err := client.Dial(t.Context(),
		client.Config{Servers: []string{d.cfg.Network.BindAddr}, Cred: &client.Cred{}, Cached: true})
	must(t, err)
	defer cached.Close()

	must(t, other.MkdirAll("d/precious", 0o755))

	// If a request is delayed, a client rejects an entry that was fetched just after the last change that it knows of.
	volume.Unwrap(cached).Cluster.Caches.SetNotBefore(time.Now().Add(-time.Hour))
	_, err = cached.Stat("d")
	must(t, err)
	_, err = cached.Lstat("d")
	must(t, err)
	must(t, other.Rename("d", "kept"))
	if _, err := cached.Lstat("d"); err != nil {
		t.Fatalf("the old name is not cached: %v", err)
	}
	must(t, cached.WalkDir("d", func(_ string, _ fs.DirEntry, err error) error {
		if err == nil {
			t.Error("WalkDir visits the old name")
		}
		return fs.SkipAll
	}))

	must(t, other.WriteFile("d", nil, 0o644))
	if cached.MkdirAll("d", 0o755) == nil {
		t.Error("MkdirAll takes a file for a directory")
	}
	must(t, other.Remove("d"))

	wantOnly := func(after string, fsys *client.FS, dir, name string) {
		t.Helper()
		list, err := fsys.ReadDir(dir)
		if err != nil || len(list) != 1 || list[0].Name() != name {
			t.Errorf("after %s, %s has %d entries (%v), want only %s", after, dir, len(list), err, name)
		}
	}
	must(t, other.MkdirAll("d/junk", 0o755))
	wantOnly("the rename", cached, "d", "junk")
	_, err = cached.CreateMany("d", []string{"new"}, 0o644)
	must(t, err)
	wantOnly("CreateMany", other, "kept", "precious")
	err = cached.RemoveAll("d")
	wantOnly("RemoveAll", other, "kept", "precious")
	must(t, err)
}

// After each generated operation, a cached client must see what the leader tells another client of the same user.
func TestCachedClientSeesOwnChanges(t *testing.T) {
	d := startNode(t, func(c *config.Config) { c.Cache.CacheTTLSecs = 3600 })
	dial := func(uid uint32, cached bool) *client.FS {
		cfg := client.Config{Servers: []string{d.cfg.Network.BindAddr}, Cred: &client.Cred{UID: uid}, Cached: cached}
		f, err := client.Dial(t.Context(), cfg)
		must(t, err)
		t.Cleanup(func() { _ = f.Close() })
		return f
	}
	cached := dial(1000, true)
	oracle := dial(1000, false)
	root := dial(0, true) // caches paths that the user may not look up
	must(t, root.Chmod("/", 0o777))

	names := []string{"a", "b", "c", "a/x", "b/x"}
	describe := func(f *client.FS) (text string) {
		for _, name := range names {
			for _, stat := range []func(string) (fs.FileInfo, error){f.Stat, f.Lstat} {
				info, err := stat(name)
				if err != nil {
					text += fmt.Sprintln(name, errors.Unwrap(err))
					continue
				}
				a := info.Sys().(*client.Attr)
				text += fmt.Sprintln(name, a.Ino, a.Mode, a.Nlink, a.Size)
			}
		}
		return text
	}

	seed := rand.Uint64()
	random := rand.New(rand.NewPCG(seed, 0))
	open, err := cached.OpenFile("c", os.O_RDWR|os.O_CREATE, 0o700)
	must(t, err)
	for step := range 300 {
		from := names[random.IntN(len(names))]
		to := names[random.IntN(len(names))]
		ops := []func() error{
			func() error { return cached.Mkdir(from, 0o700) },
			func() error { return cached.WriteFile(from, make([]byte, step), 0o700) },
			func() error { return cached.Truncate(from, int64(step)) },
			func() error { return cached.Chmod(from, 0o600|fs.FileMode(step%2)<<6) },
			func() error { return cached.Rename(from, to) },
			func() error { return cached.Link(from, to) },
			func() error { return cached.Symlink(from, to) },
			func() error { return cached.RemoveAll(from) },
			func() error {
				_, err := open.WriteAt([]byte{1}, int64(step))
				return err
			},
			func() error {
				next, err := cached.OpenFile(from, os.O_RDWR|os.O_CREATE, 0o700)
				if err == nil {
					must(t, open.Close())
					open = next
				}
				return err
			},
		}
		op := random.IntN(len(ops))
		err := ops[op]() // many of the operations are invalid
		if got, want := describe(cached), describe(oracle); got != want {
			t.Fatalf("seed %d, step %d, operation %d (%v): got\n%swant\n%s", seed, step, op, err, got, want)
		}
		describe(root)
	}
	must(t, open.Close())
}
