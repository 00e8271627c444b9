package client_test

import (
	"io/fs"
	"testing"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/config"
)

func TestCachedClientLeavesRenamedDirectoryAlone(t *testing.T) {
	d := startNode(t, func(c *config.Config) { c.Cache.CacheTTLSecs = 3600 })
	other := d.dial(t)
	cached, err := client.Dial(t.Context(),
		client.Config{Servers: []string{d.cfg.Network.BindAddr}, Cred: &client.Cred{}, Cached: true})
	must(t, err)
	defer cached.Close()

	must(t, other.MkdirAll("d/precious", 0o755))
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
