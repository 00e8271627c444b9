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
	"github.com/benchfs/benchfs/test/support/tier"
)

// TestDumpAndLoad takes a dump during file creation, then deletes the metadata of all nodes but
// keeps their chunks. Loading the dump must restore every file.
func TestDumpAndLoad(t *testing.T) {
	t.Parallel()
	c := Up(t, 3)
	dir := t.TempDir()
	sh(t, dir,
		`mkdir -p src/a/b; cd src; for i in $(seq 40); do head -c 30000 /dev/urandom >a/$i; done
		head -c 9000000 /dev/urandom >large
		ln a/1 a/b/one; ln -s ../1 a/b/link; truncate -s 9M sparse; echo end >>sparse; chmod 600 a/2
		[ "$(id -u)" != 0 ] || chown 5:6 a/3`)
	c.Run("sync", dir+"/src", ":/src")
	want := sh(t, dir+"/src", listTreeScript)
	c.Run("quota", "set", "--files", "100", "/src/a")

	fs := c.Client()
	if err := fs.Mkdir("/load", 0o755); err != nil {
		t.Fatal(err)
	}
	var created atomic.Int64
	stop, ended := make(chan struct{}), make(chan error, 1)
	go func() { ended <- createFilesUntil(fs, &created, stop) }()
	waitFor(t, "100 files", func() bool { return created.Load() > 100 })
	before := created.Load()
	c.Run("dump", dir+"/names")
	after := created.Load()
	close(stop)
	if err := <-ended; err != nil {
		t.Fatal(err)
	}

	loseMetadata(t, c)
	if left := c.Run("ls", "/"); left != "" {
		t.Fatalf("ls after metadata loss = %q, want no entries", left)
	}
	checkCorruptDumpsRejected(t, c, dir+"/names")
	c.Run("load", dir+"/names")
	if all := listQuotas(t, c); len(all) != 1 || all[0].Path != "/src/a" || all[0].Used.Files != 42 ||
		all[0].Used.Bytes != 40*30000 {
		t.Errorf("restored quotas = %+v", all)
	}
	c.Run("sync", ":/src", dir+"/back")
	if got := sh(t, dir+"/back", listTreeScript); got != want {
		t.Errorf("restored tree differs: %s", firstDiff(want, got))
	}
	// The files were created sequentially, so a point-in-time dump contains a prefix without gaps.
	names := strings.Fields(c.Run("ls", "/load"))
	if n := int64(len(names)); n < before || n > after+1 || names[n-1] != fmt.Sprintf("%06d", n-1) {
		t.Errorf("dump has %d files ending at %s; %d existed when it started and %d when it finished",
			n, names[n-1], before, after)
	}
	if _, errs, code := c.Try("load", dir+"/names"); code != 1 || !strings.Contains(errs, "already contains files") {
		t.Errorf("second load: exit %d, %s", code, errs)
	}
}

// Two restores of one dump start from the same counters. The second must not issue the inode numbers and generations of
// the first again, or a file would keep data that it never had or has truncated.
func TestDumpIsLoadedTwice(t *testing.T) {
	t.Parallel()
	const files = 20
	c := Up(t, 1)
	dump := t.TempDir() + "/dump"
	mustSucceed(t, c.Client().WriteFile("/rewritten", oldContents, 0o644))
	c.Run("dump", dump)
	restore := func(contents []byte, rewrites int) *client.FS {
		loseMetadata(t, c)
		c.Run("load", dump)
		fs := c.Client()
		for i := range files {
			mustSucceed(t, fs.WriteFile(fmt.Sprint("/", i), contents, 0o644))
		}
		for range rewrites {
			mustSucceed(t, fs.WriteFile("/rewritten", contents, 0o644))
		}
		return fs
	}
	mustSucceed(t, restore(oldContents, 100).Close())

	// The extension exposes whatever the chunk has past the end of the file.
	fs := restore([]byte("new"), 1)
	for name := range strings.FieldsSeq(c.Run("ls", "/")) {
		mustSucceed(t, fs.Truncate("/"+name, int64(len(oldContents))))
		expectRange(t, fs, "/"+name, 3, make([]byte, len(oldContents)-3))
	}
}

// A write under the older dump's generation must not make the chunk look older than the second rewrite.
func TestNewerDumpIsLoadedAfterOlder(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	dumps := []string{t.TempDir() + "/older", t.TempDir() + "/newer"}
	mustSucceed(t, c.Client().WriteFile("/f", []byte("----"), 0o644))
	for _, dump := range dumps {
		mustSucceed(t, c.Client().WriteFile("/f", []byte("data"), 0o644))
		c.Run("dump", dump)
	}
	for i, dump := range dumps {
		loseMetadata(t, c)
		c.Run("load", dump)
		f, err := c.Client().OpenFile("/f", os.O_WRONLY, 0)
		mustSucceed(t, err)
		_, err = f.WriteAt([]byte("x"), int64(i))
		mustSucceed(t, err, f.Sync(), f.Close())
	}
	expectRange(t, c.Client(), "/f", 0, []byte("xxta"))
}

// loseMetadata deletes all metadata and bootstraps a new cluster over the existing chunks.
func loseMetadata(t *testing.T, c *Cluster) {
	t.Helper()
	c.Run("down", "--dir", c.Dir)
	sh(t, c.Dir, "rm -r node?/metadata node?/identity.json")
	c.Run("up", "--dir", c.Dir)
}

// Load selects the newest replicas, not the stale ones of a node that was offline. It fails if a
// node that holds data is missing.
func TestLoadSelectsNewestReplicas(t *testing.T) {
	tier.Require(t, tier.Long)
	t.Parallel()
	c, dump := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=2", "BENCHFS_CLUSTER_OUT_AFTER=3s"),
		filepath.Join(t.TempDir(), "names")
	f := c.Client()
	for i := range fileSetSize {
		if err := f.WriteFile(fmt.Sprint("/", i), []byte("old"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	// After this file is deleted, the stale node has more chunks than the other nodes combined.
	gone, err := f.Create("/gone")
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
	writeFileSet(t, f, "/")
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	for range 10 { // more than the limit on concurrent dumps
		c.Run("dump", dump)
	}
	awaitOut(t, c)
	c.Run("cluster", "rebalance", "--timeout", "1m")
	c.Run("rm", "/gone")
	f = c.Client()
	waitFor(t, "garbage collection of /gone", func() bool {
		s, err := admin.New(f).Status(t.Context())
		return err == nil && s.Nodes[1].Targets[0].Chunks+s.Nodes[2].Targets[0].Chunks < 500
	})
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	if _, errs, code := Up(t, 1).Try("load", dump); code != 1 || !strings.Contains(errs, "node2:") {
		t.Errorf("load into a cluster without the data: exit %d, %s", code, errs)
	}
	loseMetadata(t, c)
	c.Run("load", dump)
	checkFileSet(t, c, "/")
}

// createFilesUntil creates empty files numbered from 0 until stop is closed.
func createFilesUntil(fs *client.FS, created *atomic.Int64, stop <-chan struct{}) error {
	for {
		select {
		case <-stop:
			return nil
		default:
		}
		if err := fs.WriteFile(fmt.Sprintf("/load/%06d", created.Load()), nil, 0o644); err != nil {
			return err
		}
		created.Add(1)
	}
}

// newPollPause returns a function that sleeps between the attempts of a polling loop. Many attempts start a program,
// and repeating those at once would take a CPU from the other tests. So it sleeps nine times as long as the last
// attempt took, and a cheap condition is still noticed promptly. A state that lasts one second must not be missed.
func newPollPause() func() {
	attemptStart := time.Now()
	return func() {
		time.Sleep(min(time.Millisecond+9*time.Since(attemptStart), 200*time.Millisecond))
		attemptStart = time.Now()
	}
}

// waitFor polls ok and fails the test if it is still false after one minute.
func waitFor(t testing.TB, what string, ok func() bool) {
	t.Helper()
	pause := newPollPause()
	for deadline := time.Now().Add(time.Minute); !ok(); pause() {
		if time.Now().After(deadline) {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}

// checkCorruptDumpsRejected corrupts a dump in several ways and checks that load rejects each.
func checkCorruptDumpsRejected(t *testing.T, c *Cluster, name string) {
	good, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	for fault, change := range map[string]func([]byte) []byte{
		"unexpected end of file": func(b []byte) []byte { return b[:len(b)/2] },
		"checksum mismatch": func(b []byte) []byte {
			b[len(b)/2]++
			return b
		},
		"trailing data": func(b []byte) []byte { return append(b, 0) },
		"unsupported format version 255": func(b []byte) []byte {
			b[8] = 255
			return b
		},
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
