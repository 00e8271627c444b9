package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
)

// TestMetadataLostAndLoaded takes a dump while files are made, removes the metadata of all nodes and leaves them their chunks. With
// the dump loaded, every file must be as it was.
func TestMetadataLostAndLoaded(t *testing.T) {
	t.Parallel()
	c := Up(t, 3)
	dir := t.TempDir()
	sh(t, dir, `mkdir -p src/a/b; cd src; for i in $(seq 40); do head -c 30000 /dev/urandom >a/$i; done; head -c 9000000 /dev/urandom >large
		ln a/1 a/b/one; ln -s ../1 a/b/link; truncate -s 9M sparse; echo end >>sparse; chmod 600 a/2; chown 5:6 a/3`)
	c.Run("sync", dir+"/src", ":/src")
	want := sh(t, dir+"/src", describe)

	fs := c.Client()
	if err := fs.Mkdir("/load", 0o755); err != nil {
		t.Fatal(err)
	}
	var made atomic.Int64
	stop, ended := make(chan struct{}), make(chan error, 1)
	go func() { ended <- fill(fs, &made, stop) }()
	wait(t, "files", func() bool { return made.Load() > 100 })
	before := made.Load()
	c.Run("dump", dir+"/names")
	after := made.Load()
	close(stop)
	if err := <-ended; err != nil {
		t.Fatal(err)
	}

	loseMetadata(t, c)
	if left := c.Run("ls", "/"); left != "" {
		t.Fatalf("without metadata there are %q", left)
	}
	refuseDamaged(t, c, dir+"/names")
	c.Run("load", dir+"/names")
	c.Run("sync", ":/src", dir+"/back")
	if got := sh(t, dir+"/back", describe); got != want {
		t.Errorf("the tree came back different: %s", difference(want, got))
	}
	// The names were made one after the other, so a dump of one moment has the first ones, without a gap.
	names := strings.Fields(c.Run("ls", "/load"))
	if n := int64(len(names)); n < before || n > after+1 || names[n-1] != fmt.Sprintf("%06d", n-1) {
		t.Errorf("of the files made meanwhile there are %d, the last one is %s; it was begun with %d and over with %d", n, names[n-1], before, after)
	}
	if _, errs, code := c.Try("load", dir+"/names"); code != 1 || !strings.Contains(errs, "already contains files") {
		t.Errorf("loaded twice: exit %d, %s", code, errs)
	}
}

// loseMetadata has the nodes found a new cluster, with the chunks of the old one.
func loseMetadata(t *testing.T, c *Cluster) {
	t.Helper()
	c.Run("down", "--dir", c.Dir)
	sh(t, c.Dir, "rm -r node?/metadata node?/identity.json")
	c.Run("up", "--dir", c.Dir)
}

// A load goes on with the newest copies, not with those of a node that was away, and does not do without a node that has some.
func TestLoadFindsTheNewest(t *testing.T) {
	t.Parallel()
	c, names := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=2", "BENCHFS_CLUSTER_OUT_AFTER=3s"), filepath.Join(t.TempDir(), "names")
	f := c.Client()
	for i := range spreadFiles {
		if err := f.WriteFile(fmt.Sprint("/", i), []byte("old"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	gone, err := f.Create("/gone") // of which the node that is out keeps more chunks than the others have at all
	if err != nil {
		t.Fatal(err)
	}
	for i := int64(0); i < 500 && err == nil; i++ {
		_, err = gone.WriteAt([]byte{1}, i<<22)
	}
	if err := errors.Join(err, gone.Close(), f.Sync()); err != nil {
		t.Fatal(err)
	}
	c.Kill(0)
	spread(t, f, "/")
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	for range 10 { // more than may be under way at once
		c.Run("dump", names)
	}
	awaitOut(t, c)
	c.Run("cluster", "rebalance", "--timeout", "1m")
	c.Run("rm", "/gone")
	f = c.Client()
	wait(t, "its chunks to be collected", func() bool {
		s, err := admin.New(f).Status(t.Context())
		return err == nil && s.Nodes[1].Targets[0].Chunks+s.Nodes[2].Targets[0].Chunks < 500
	})
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	if _, errs, code := Up(t, 1).Try("load", names); code != 1 || !strings.Contains(errs, "node2:") {
		t.Errorf("load into a cluster without the data: exit %d, %s", code, errs)
	}
	loseMetadata(t, c)
	c.Run("load", names)
	allSpread(t, c, "/")
}

// fill makes empty files, numbered from 0, until stop is closed.
func fill(fs *client.FS, made *atomic.Int64, stop <-chan struct{}) error {
	for {
		select {
		case <-stop:
			return nil
		default:
		}
		if err := fs.WriteFile(fmt.Sprintf("/load/%06d", made.Load()), nil, 0o644); err != nil {
			return err
		}
		made.Add(1)
	}
}

func wait(t testing.TB, what string, ok func() bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !ok(); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("no %s after a minute", what)
		}
	}
}

// refuseDamaged loads what has become of a dump on the way.
func refuseDamaged(t *testing.T, c *Cluster, name string) {
	good, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	for fault, change := range map[string]func([]byte) []byte{
		"unexpected end of file":         func(b []byte) []byte { return b[:len(b)/2] },
		"checksum mismatch":              func(b []byte) []byte { b[len(b)/2]++; return b },
		"trailing data":                  func(b []byte) []byte { return append(b, 0) },
		"unsupported format version 2":   func(b []byte) []byte { b[8]++; return b },
		"not a metadata snapshot":        func(b []byte) []byte { return b[1:] },
		"read metadata snapshot: malfor": func([]byte) []byte { return nil },
	} {
		load := c.Command("load", "-")
		load.Stdin = strings.NewReader(string(change([]byte(string(good)))))
		out, err := load.CombinedOutput()
		if err == nil || load.ProcessState.ExitCode() != 1 || !strings.Contains(string(out), fault) {
			t.Errorf("%v, %s: want %q", err, out, fault)
		}
	}
}
