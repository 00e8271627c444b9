package e2e

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
)

const smallChunk = 64 << 10

func randomBytes(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{byte(n)}).Read(b) // never fails
	return b
}

func awaitChunks(t *testing.T, c *Cluster, want int64) {
	t.Helper()
	waitFor(t, fmt.Sprint(want, " chunk replicas"), func() bool {
		s, sum := readStatus(t, c), int64(0)
		for _, n := range s.Nodes {
			sum += n.Chunks
		}
		return sum == want && s.Groups.Moving == 0
	})
}

func checkContents(t *testing.T, f *client.FS, name string, want []byte) {
	t.Helper()
	if got, err := f.ReadFile(name); err != nil || !bytes.Equal(got, want) {
		t.Fatalf("%s has wrong data (%d of %d bytes): %v", name, len(got), len(want), err)
	}
}

func wantReplicas(t *testing.T, f *client.FS, want int, names ...string) {
	t.Helper()
	for _, name := range names {
		if l, err := f.Layout(name); err != nil || int(l.Replicas) != want {
			t.Errorf("%s has %d replicas, want %d: %v", name, l.Replicas, want, err)
		}
	}
}

func TestChangeReplicasThroughMount(t *testing.T) {
	t.Parallel()
	NeedMount(t)
	c := Up(t, 3, fmt.Sprint("BENCHFS_STORAGE_CHUNK_SIZE=", smallChunk))
	mnt := c.Mount()
	fsys := c.Client()
	data := randomBytes(20 * smallChunk)
	sh(t, mnt, "set -e; mkdir -p d/sub; : >d/empty; ln -s sub/data d/symlink")
	sh(t, mnt, "echo x | dd of=d/sparse bs=1M seek=10 2>&1")
	writeFile(t, mnt, "d/sub/data", string(data))
	mustSucceed(t, unix.Setxattr(mnt+"/d/sub/data", "user.a", []byte("b"), 0))
	if os.Geteuid() == 0 { // only root can give a file away
		mustSucceed(t, os.Chown(mnt+"/d/sub/data", 12, 34))
	}
	sh(t, mnt, "set -e; truncate -s 20M d/sparse; chmod 4555 d/sub/data; sync d/sub/data d/sparse")
	const describe = "find . -type f -exec stat -c '%n %h %s %b %a %u:%g %y' {} + -exec cksum {} + | sort"
	before := sh(t, mnt, describe)
	open := func(name string, flag int) *os.File {
		f, err := os.OpenFile(mnt+name, flag, 0)
		mustSucceed(t, err)
		t.Cleanup(func() { _ = f.Close() })
		return f
	}

	for _, replicas := range []int{3, 1} {
		reader := open("/d/sub/data", os.O_RDONLY|unix.O_DIRECT)
		c.Run("layout", "set", "-R", "--replicas", fmt.Sprint(replicas), "/d")
		wantReplicas(t, fsys, replicas, "/d", "/d/sub", "/d/empty", "/d/sparse", "/d/sub/data")
		got := make([]byte, len(data))
		if _, err := reader.ReadAt(got, 0); err != nil || !bytes.Equal(got, data) {
			t.Fatalf("%d replicas: an open file has wrong data: %v", replicas, err)
		}
		mustSucceed(t, reader.Close())
		if after := sh(t, mnt, describe); after != before {
			t.Errorf("%d replicas: files changed from\n%s to\n%s", replicas, before, after)
		}
		awaitChunks(t, c, int64(21*replicas))
	}
	if n, err := unix.Getxattr(mnt+"/d/sub/data", "user.a", nil); n != 1 || err != nil {
		t.Errorf("extended attribute: %d bytes, %v", n, err)
	}

	// The mount opens a cached file with O_RDWR without an RPC. Here it does so in the middle of the copy.
	var unreported *os.File
	_, err := fsys.SetReplicas("/d/sparse", 2, func(int64) {
		sh(t, mnt, "ls -l d")
		unreported = open("/d/sparse", os.O_RDWR)
	})
	if unreported == nil {
		t.Fatalf("the copy did not begin: %v", err)
	}

	// If the mount's lease has just lapsed, the open does go to the leader, which then finds the copy outdated.
	if !errors.Is(err, unix.EBUSY) && !errors.Is(err, unix.ECANCELED) {
		t.Errorf("SetReplicas with an open for writing during the copy = %v, want EBUSY or ECANCELED", err)
	}
	wantReplicas(t, fsys, 1, "/d/sparse")

	open("/d/empty", os.O_WRONLY)
	sh(t, mnt, "echo x >d/linked; ln d/linked link")
	out, errs, code := c.Try("layout", "set", "-R", "--json", "--replicas", "2", "/d")
	var summary struct {
		Changed int
		Skipped []struct{ Path, Reason string }
	}
	parseJSON(t, out, &summary)
	if code != 1 || summary.Changed != 1 || len(summary.Skipped) != 3 {
		t.Errorf("exit %d: %s", code, out)
	}
	for _, want := range []string{
		"/d/empty: it is open for writing", "/d/sparse: it is open for writing", "/d/linked: it has several hard links",
	} {
		if !strings.Contains(errs, want) {
			t.Errorf("%q is missing from:\n%s", want, errs)
		}
	}
	_, err = unreported.WriteString("kept")
	mustSucceed(t, err)
	mustSucceed(t, unreported.Close())
	c.Run("layout", "set", "--replicas", "2", "/d/sparse")
	if got := sh(t, mnt, "head -c 4 d/sparse"); got != "kept" {
		t.Errorf("the file starts with %q", got)
	}
	c.Run("fsck")
	c.Kill(0)
	checkContents(t, fsys, "/d/sub/data", data)
}

func TestChangeReplicasLeavesNothingBehind(t *testing.T) {
	t.Parallel()
	const chunks = 20
	for name, tt := range map[string]struct {
		nodes, command string // failpoints
		interrupt      bool
	}{
		"killed":      {command: "client.replace.before=kill"},
		"interrupted": {nodes: fmt.Sprintf("chunk.data.before-write=%d*off->sleep(1s)", chunks+2), interrupt: true},
		"full disk":   {nodes: fmt.Sprintf("chunk.data.before-write=%d*off->error(ENOSPC)", chunks+2)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := Up(t, 1, fmt.Sprint("BENCHFS_STORAGE_CHUNK_SIZE=", smallChunk), "BENCHFS_FAILPOINTS="+tt.nodes,
				"BENCHFS_CLUSTER_SESSION_TIMEOUT=5s")
			data := randomBytes(chunks * smallChunk)
			f := c.Client()
			mustSucceed(t, f.WriteFile("/file", data, 0o644))

			cmd := c.Command("layout", "set", "--replicas", "2", "/file")
			cmd.Env = append(cmd.Environ(), "BENCHFS_FAILPOINTS="+tt.command)
			mustSucceed(t, cmd.Start())
			hasInodes := func(want int64) func() bool {
				return func() bool {
					u, err := f.Statfs()
					return err == nil && u.Inodes == want
				}
			}
			if tt.interrupt {
				waitFor(t, "the copy to begin", hasInodes(3))
				mustSucceed(t, cmd.Process.Signal(os.Interrupt))
			}
			if cmd.Wait() == nil {
				t.Fatal("the command has succeeded")
			}

			waitFor(t, "the copy to be collected", hasInodes(2))
			awaitChunks(t, c, chunks)
			wantReplicas(t, f, 1, "/file")
			checkContents(t, f, "/file", data)
		})
	}
}

// A copy of corrupt data would have valid checksums.
func TestChangeReplicasRefusesCorruptFile(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	text := strings.Repeat("to be corrupted ", 4096)
	c.Run("put", writeFile(t, t.TempDir(), "file", text), "/file")
	c.Run("down", "--dir", c.Dir)
	corruptText(t, c.Dir+"/node0/chunks", text[:1024])
	c.Run("up", "--dir", c.Dir)
	if _, errs, code := c.Try("layout", "set", "--replicas", "2", "/file"); code != 3 {
		t.Errorf("exit %d: %s", code, errs)
	}
	wantReplicas(t, c.Client(), 1, "/file")
}
