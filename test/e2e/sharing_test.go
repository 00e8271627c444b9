package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/model/command"
)

func mustSucceed(t testing.TB, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func openLog(t *testing.T, fsys *client.FS, name string) *client.File {
	t.Helper()
	f, err := fsys.OpenFile(name, os.O_RDWR|os.O_CREATE|os.O_APPEND, 0o644)
	mustSucceed(t, err)
	return f
}

func writeText(w io.Writer, text string) error {
	_, err := io.WriteString(w, text)
	return err
}

// TestSizeFollowsData delays one write, while another client reads the file.
func TestSizeFollowsData(t *testing.T) {
	t.Parallel()
	for name, flag := range map[string]int{"append": os.O_APPEND, "pipelined copy": 0} {
		t.Run(name, func(t *testing.T) {
			c := Up(t, 1, "BENCHFS_FAILPOINTS=chunk.data.before-write=1*sleep(500ms)")
			reader, want := c.Client(), bytes.Repeat([]byte("x"), 12<<20)
			f, err := c.Client().OpenFile("/f", os.O_WRONLY|os.O_CREATE|flag, 0o644)
			mustSucceed(t, err)
			var g errgroup.Group
			g.Go(func() error {
				_, err := f.ReadFrom(bytes.NewReader(want))
				return err
			})
			waitFor(t, "the whole file", func() bool {
				got, err := reader.ReadFile("/f")
				if err != nil || !bytes.HasPrefix(want, got) {
					t.Fatalf("read %d bytes with the first zero at %d: %v", len(got), bytes.IndexByte(got, 0), err)
				}
				return len(got) == len(want)
			})
			mustSucceed(t, g.Wait())
		})
	}
}

func TestRefusedAppendLeavesNothing(t *testing.T) {
	t.Parallel()
	c := Up(t, 1, "BENCHFS_STORAGE_CHUNK_SIZE=65536",
		"BENCHFS_FAILPOINTS=chunk.data.before-write=1*off->2*error(ENOSPC)") // a node tries each write twice
	f, other := openLog(t, c.Client(), "/log"), c.Client()
	if n, err := f.WriteString(strings.Repeat("x", 2*65536)); n != 0 || !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("append with a failing second chunk = %d, %v, want 0 and ENOSPC", n, err)
	}
	mustSucceed(t, writeText(f, "ok"), other.Truncate("/log", 4))
	if got, err := other.ReadFile("/log"); err != nil || string(got) != "ok\x00\x00" {
		t.Errorf("log holds %.20q, %v", got, err)
	}
}

func TestTimesMoveOnlyWithWrites(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	writer, other := c.Client(), c.Client()
	stat := func(fsys *client.FS) [2]client.Time {
		info, err := fsys.Stat("/f")
		mustSucceed(t, err)
		a := info.Sys().(*client.Attr)
		return [2]client.Time{a.Mtime, a.Ctime}
	}
	for i := range 50 {
		f, past := openLog(t, writer, "/f"), time.Unix(1000, 0)
		mustSucceed(t, writeText(f, "1"), other.Chtimes("/f", past, past), writeText(f, "2"), f.Close())
		time.Sleep(time.Duration(i) * 300 * time.Microsecond) // before, during and after the report
		own, remote := stat(writer), stat(other)
		mustSucceed(t, writer.Sync())
		if final := stat(writer); own != final || remote != final || final[0].Time().Equal(past) {
			t.Fatalf("times after close %v, on another client %v, finally %v", own, remote, final)
		}
	}
}

var requestCounter = regexp.MustCompile(`(?m)^benchfs_rpc_requests_total\{.*method="([\w.]+)".*\} (\d+)$`)

// countRPCs returns the requests that the first node has served, for the methods with a prefix.
func countRPCs(c *Cluster, prefix string) map[string]int { return countNodeRPCs(c, 0, prefix) }

func countNodeRPCs(c *Cluster, node int, prefix string) map[string]int {
	counts := map[string]int{}
	text, _ := c.Get(node, "/metrics")
	for _, m := range requestCounter.FindAllStringSubmatch(text, -1) {
		if n, _ := strconv.Atoi(m[2]); n > 0 && strings.HasPrefix(m[1], prefix) {
			counts[m[1]] += n
		}
	}
	return counts
}

// countSmallFileRPCs returns the chunk RPCs of a small file's life on a node with so many targets.
func countSmallFileRPCs(t *testing.T, targets int) map[string]int {
	root, dirs := t.TempDir(), make([]string, targets)
	for i := range dirs {
		dirs[i] = fmt.Sprint(root, "/", i)
	}
	c := Up(t, 1, "BENCHFS_STORAGE_DIRS="+strings.Join(dirs, ","))
	c.awaitStores(1) // choosing the store changes the cluster map, and a sync that sees a change is repeated
	fsys := c.Client()
	f := openLog(t, fsys, "/f")
	mustSucceed(t, writeText(f, "one"), writeText(f, "two"))
	_, err := c.Client().Stat("/f")
	mustSucceed(t, err, f.Sync(), f.Truncate(1), f.Close(), fsys.WriteFile("/f", []byte("new"), 0o644),
		fsys.Truncate("/f", 0), fsys.Remove("/f"))
	var counts map[string]int
	waitFor(t, "garbage collection", func() bool {
		counts = countRPCs(c, "chunk.")
		return counts["chunk.remove"] > 0
	})
	c.Run("fsck") // the truncated chunk must not leak
	return counts
}

func TestCostIsIndependentOfTargets(t *testing.T) {
	t.Parallel()
	want := map[string]int{"chunk.write": 3, "chunk.fence": 3, "chunk.sync": 1, "chunk.remove": 1}
	for _, targets := range []int{1, 48} {
		if got := countSmallFileRPCs(t, targets); !maps.Equal(got, want) {
			t.Errorf("%d targets: %v, want %v", targets, got, want)
		}
	}
}

// A client bounds its list of unsynced overwrites by flushing, not by sending it through Raft.
func TestOverwritesAreFlushedInBackground(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	c.awaitStores(1) // as in countSmallFileRPCs
	f, err := c.Client().Create("/f")
	mustSucceed(t, err)
	for range command.MaxOverwrites {
		_, err := f.WriteAt([]byte("x"), 0)
		mustSucceed(t, err)
	}
	waitFor(t, "a flush", func() bool { return countRPCs(c, "chunk.")["chunk.sync"] == 1 })
	if got := countRPCs(c, "meta.report"); len(got) > 0 {
		t.Errorf("write reports: %v, want none", got)
	}
}

// TestDeadNodeAffectsOnlyItsFiles keeps unreplicated logs open while one of three nodes is down.
func TestDeadNodeAffectsOnlyItsFiles(t *testing.T) {
	t.Parallel()
	c := Up(t, 3)
	writer, other, victim := c.Client(), c.Client(), (findLeader(t, c)+1)%3
	var alive, dead []*client.File
	for i := 0; len(alive) == 0 || len(dead) == 0; i++ {
		f := openLog(t, writer, fmt.Sprint("/", i))
		mustSucceed(t, writeText(f, "one"))
		if info, err := f.Stat(); err != nil || i > 256 {
			t.Fatalf("file %d: %v", i, err)
		} else if countChunks(t, c, victim, info.Sys().(*client.Attr).Ino) > 0 {
			dead = append(dead, f)
		} else {
			alive = append(alive, f)
		}
	}
	c.Kill(victim)
	_, err := other.ReadDir("/")
	mustSucceed(t, err, writeText(alive[0], "two"), alive[0].Sync(), other.Truncate(alive[0].Name(), 4))
	waitFor(t, "the node to be marked down", func() bool { return strings.Contains(c.Status(), "unavailable") })
	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	if err := other.WithContext(ctx).Truncate(dead[0].Name(), 0); err == nil {
		t.Error("truncated a file whose node is down")
	}
	c.Run("up", "--dir", c.Dir)
	for f, want := range map[*client.File]string{alive[0]: "onet", dead[0]: "one"} {
		if got, err := other.ReadFile(f.Name()); err != nil || string(got) != want {
			t.Errorf("%s holds %q, %v, want %q", f.Name(), got, err, want)
		}
	}
}

// TestMissingDataIsNotAHole removes a closed file's chunks, as a power failure does if they were not
// flushed yet.
func TestMissingDataIsNotAHole(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	fsys := c.Client()
	mustSucceed(t, fsys.WriteFile("/f", []byte("data"), 0o644), fsys.Sync())
	info, err := fsys.Stat("/f")
	mustSucceed(t, err)
	deleteReplicas(t, c, 0, info.Sys().(*client.Attr).Ino)
	if got, err := fsys.ReadFile("/f"); !errors.Is(err, syscall.EIO) {
		t.Errorf("read %q, %v, want EIO", got, err)
	}
	c.Run("fsck", "--accept-loss")
	if got, err := fsys.ReadFile("/f"); err != nil || string(got) != "\x00\x00\x00\x00" {
		t.Errorf("after accepting the loss: read %q, %v", got, err)
	}
}
