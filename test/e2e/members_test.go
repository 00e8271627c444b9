package e2e

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// A cluster of one node with single copies grows to three, loses the first node again, and has all its data, while a client goes
// on reading and writing.
func TestGrowAndShrink(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	f := c.Client()
	data := func(i int) []byte {
		b := make([]byte, 300_000)
		r := rand.NewChaCha8([32]byte{byte(i)})
		_, _ = r.Read(b)
		return b
	}
	const files = 60
	for i := range files / 2 {
		if err := f.WriteFile(fmt.Sprintf("/%d", i), data(i), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	c.Grow(2)
	for i := files / 2; i < files; i++ {
		if err := f.WriteFile(fmt.Sprintf("/%d", i), data(i), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	c.Run("cluster", "rebalance")
	if _, errs, code := c.Try("cluster", "remove", "node1"); code != 1 || !strings.Contains(errs, "only replica") {
		t.Errorf("remove of a node that holds data: exit %d, %s", code, errs)
	}
	if _, errs, code := c.Try("cluster", "replace", "node1", "node1"); code != 2 {
		t.Errorf("replace of a node by itself: exit %d, %s", code, errs)
	}
	c.Run("cluster", "drain", "node1")
	c.Run("cluster", "remove", "node1")
	c.Kill(2)
	c.Run("up", "--dir", c.Dir) // it waits for members alone
	c.Kill(1)
	for i := range files {
		if got, err := f.ReadFile(fmt.Sprintf("/%d", i)); err != nil || !bytes.Equal(got, data(i)) {
			t.Errorf("file %d after its node was removed: %d bytes, %v", i, len(got), err)
		}
	}
}

// With two copies a node's death costs nothing: what it had is read from the others, and copied to it when it is back. What was cut off
// meanwhile does not come back with it.
func TestNodeLostAndBack(t *testing.T) {
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=2")
	f := c.Client()
	want := bytes.Repeat([]byte("replicated"), 1_000_000)
	for _, name := range []string{"/before", "/cut"} {
		if err := f.WriteFile(name, want, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	const left = 3_000_000
	cut := append(bytes.Clone(want[:left]), make([]byte, len(want)-left)...)
	down := (leader(t, c) + 1) % 3
	c.Kill(down)
	if err := errors.Join(f.WriteFile("/after", want, 0o644), f.Truncate("/cut", left), f.Truncate("/cut", int64(len(cut)))); err != nil {
		t.Fatal(err)
	}
	c.Run("up", "--dir", c.Dir)
	c.Run("cluster", "rebalance") // returns when all copies are there
	other := (down + 1) % 3
	c.Kill(other)
	for name, want := range map[string][]byte{"/before": want, "/after": want, "/cut": cut} {
		if got, err := f.ReadFile(name); err != nil || !bytes.Equal(got, want) {
			t.Errorf("%s with another node down: %d bytes, %v", name, len(got), err)
		}
	}
}

// With single copies a node's death costs what it had. New files go elsewhere as soon as the others know.
func TestNewFilesWithoutANode(t *testing.T) {
	t.Parallel()
	c := Up(t, 3)
	f := c.Client()
	c.Kill((leader(t, c) + 1) % 3)
	want := bytes.Repeat([]byte("new"), 1_000_000)
	// A file with one copy waits for its node if it was made before the cluster knew that the node's directory is down too.
	for deadline := time.Now().Add(time.Minute); strings.Count(c.Status(), " down ") < 2; time.Sleep(50 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("a minute after its death nobody has noticed that a node is gone")
		}
	}
	start := time.Now()
	for i := range 20 {
		name := fmt.Sprintf("/%d", i)
		if err := f.WriteFile(name, want, 0o644); err != nil {
			t.Fatal(err)
		}
		if got, err := f.ReadFile(name); err != nil || !bytes.Equal(got, want) {
			t.Fatalf("%s: %d bytes, %v", name, len(got), err)
		}
	}
	if d := time.Since(start); d > 25*time.Second { // a call gives up after 30 s
		t.Errorf("20 files took %v", d)
	}
}

// A bit that has turned on one node's disk is never returned: the other copy is, and scrub replaces the bad one. What is written into a
// damaged sector is there as well, whoever has the damage.
func TestDamageIsHealed(t *testing.T) {
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=2", "BENCHFS_CACHE_CHUNK_CACHE_MB=0")
	f := c.Client()
	pattern := []byte("do not change me")
	want := bytes.Repeat(pattern, 100_000)
	if err := f.WriteFile("/f", want, 0o644); err != nil {
		t.Fatal(err)
	}
	var holders []int
	for i := range c.Servers {
		if sectors(t, c, i, pattern, func(*os.File, int64) {}) > 0 {
			holders = append(holders, i)
		}
	}
	if len(holders) != 2 {
		t.Fatalf("nodes %v hold the file's one chunk", holders)
	}
	for i, holder := range holders {
		sectors(t, c, holder, pattern, func(file *os.File, off int64) {
			if _, err := file.WriteAt([]byte{pattern[0] ^ 1}, off); err != nil {
				t.Fatal(err)
			}
		})
		file, err := f.OpenFile("/f", os.O_WRONLY, 0)
		if err != nil {
			t.Fatal(err)
		}
		at := 10_000 * (i + 1)
		copy(want[at:], "changed")
		if _, err := file.WriteAt(want[at:at+7], int64(at)); err != nil {
			t.Errorf("write into a damaged sector: %v", err)
		}
		if err := file.Close(); err != nil {
			t.Error(err)
		}
		if got, err := f.ReadFile("/f"); err != nil || !bytes.Equal(got, want) {
			t.Errorf("with one damaged copy: %d bytes, %v", len(got), err)
		}
		if out := c.Run("scrub", "--wait"); !strings.Contains(out, ", 0 unrecoverable") {
			t.Error(out)
		}
	}
	c.Kill(holders[1])
	if got, err := f.ReadFile("/f"); err != nil || !bytes.Equal(got, want) {
		t.Errorf("from the copy that was replaced: %d bytes, %v", len(got), err)
	}
}

// sectors calls fn with the place of the pattern in every sector of node i's chunk store that holds it, and counts them.
func sectors(t *testing.T, c *Cluster, i int, pattern []byte, fn func(*os.File, int64)) (n int) {
	t.Helper()
	dir := filepath.Join(c.Dir, fmt.Sprintf("node%d", i), "chunks")
	err := filepath.WalkDir(dir, func(name string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		file, err := os.OpenFile(name, os.O_RDWR, 0)
		if err != nil {
			return err
		}
		defer file.Close()
		sector := make([]byte, 4096)
		for off := int64(0); ; off += 4096 {
			next, err := unix.Seek(int(file.Fd()), off, unix.SEEK_DATA)
			if err != nil {
				return nil // no more data
			}
			if got, _ := file.ReadAt(sector, next); got < len(sector) {
				return nil // the end
			}
			if at := bytes.Index(sector, pattern); at >= 0 {
				fn(file, next+int64(at))
				n++
			}
			off = next
		}
	})
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// A node loses its disk while another one lacks what the first had acknowledged. The two are a majority, but not one that can decide
// anything: nothing that was acknowledged is lost. The cluster takes the emptied node back when it was told to forget the old one.
func TestEmptiedNode(t *testing.T) {
	t.Parallel()
	c := Up(t, 3)
	lead := leader(t, c)
	behind, emptied := (lead+1)%3, (lead+2)%3
	c.Run("mkdir", "/before")
	c.Kill(behind)
	var want []string
	for i := range 5 {
		want = append(want, fmt.Sprintf("acked%d", i))
		c.Run("mkdir", "/"+want[i])
	}
	want = append(want, "before")
	c.Kill(lead)
	c.Kill(emptied)
	dir := filepath.Join(c.Dir, fmt.Sprintf("node%d", emptied))
	if err := errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o750)); err != nil {
		t.Fatal(err)
	}
	c.Start(emptied)
	c.Start(behind)
	wait(t, "attempts to be elected", func() bool { return strings.Count(c.Log(behind), "starting election") > 3 })
	c.Start(lead)
	if got := strings.Fields(c.Run("ls", "/")); !slices.Equal(got, want) {
		t.Errorf("the cluster has %q, acknowledged were %q", got, want)
	}

	wait(t, "end of the emptied node", func() bool { return c.PID(emptied) == 0 })
	if log := c.Log(emptied); !strings.Contains(log, "is already a member with a different data directory") {
		t.Error("the emptied node does not say why it ended")
	}
	c.Run("cluster", "remove", "--force", fmt.Sprintf("node%d", emptied))
	c.Run("up", "--dir", c.Dir) // returns when all three vote
	c.Kill(lead)
	if got := strings.Fields(c.Run("ls", "/")); !slices.Equal(got, want) {
		t.Errorf("with the vote of the node that is back, the cluster has %q, want %q", got, want)
	}
}
