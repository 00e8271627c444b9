package e2e

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/client"
)

const spreadFiles = 30

var spreadData = bytes.Repeat([]byte("spread"), 1000)

// writeFileSet writes enough numbered files under prefix to place data on every node.
func spread(t *testing.T, f *client.FS, prefix string) {
	t.Helper()
	for i := range spreadFiles {
		if err := f.WriteFile(fmt.Sprint(prefix, i), spreadData, 0o644); err != nil {
			t.Fatal(err)
		}
	}
}

// checkFileSet verifies the files of writeFileSet with a new client.
func allSpread(t *testing.T, c *Cluster, prefix string) {
	t.Helper()
	f := c.Client()
	defer f.Close()
	for i := range spreadFiles {
		if got, err := f.ReadFile(fmt.Sprint(prefix, i)); err != nil || !bytes.Equal(got, spreadData) {
			t.Fatalf("%s%d has wrong data (%d bytes): %v", prefix, i, len(got), err)
		}
	}
}

func awaitOut(t *testing.T, c *Cluster) {
	t.Helper()
	wait(t, "a target to be marked out", func() bool { return strings.Contains(c.Status(), " out ") })
}

// When a node with the only replicas of some files is lost permanently, no operation blocks
// forever, and a forced removal lists the lost files.
func TestOutForGood(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_CLUSTER_OUT_AFTER=3s")
	f := c.Client()
	spread(t, f, "/old")
	if err := f.Close(); err != nil { // commits the file sizes
		t.Fatal(err)
	}
	unsynced := c.Client()
	spread(t, unsynced, "/unsynced")
	dead := (leader(t, c) + 1) % 3
	name := fmt.Sprint("node", dead)
	c.Kill(dead)
	awaitOut(t, c)
	f = c.Client()
	spread(t, f, "/new")
	if _, errs, code := c.Try("cluster", "rebalance", "--timeout", "3s"); code != 1 || !strings.Contains(errs, "waiting for "+name) {
		t.Errorf("rebalance: exit %d, %s", code, errs)
	}
	told := c.Run("cluster", "remove", "--force", name)
	c.Run("cluster", "rebalance")
	if err := unsynced.Sync(); !errors.Is(err, syscall.EIO) {
		t.Errorf("sync of data lost with the node: %v, want EIO", err)
	}
	lost := 0
	for i := range spreadFiles {
		file := fmt.Sprint("/old", i)
		got, err := f.ReadFile(file)
		switch named := strings.Contains(told, file+": "); {
		case named && errors.Is(err, syscall.EIO):
			lost++
		case named || err != nil || !bytes.Equal(got, spreadData):
			t.Errorf("%s has %d bytes, %v; output of remove:\n%s", file, len(got), err, told)
		}
	}
	if lost == 0 || strings.Contains(told, "/new") {
		t.Errorf("%d files lost; output of remove:\n%s", lost, told)
	}
}

// A node that was marked out and becomes reachable without a restart returns to service, and
// deletes the chunks of files removed in the meantime.
func TestOutAndBack(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_CLUSTER_OUT_AFTER=3s", "BENCHFS_STORAGE_REPLICAS=3")
	f := c.Client()
	c.Run("mkdir", "/gone")
	spread(t, f, "/gone/")
	spread(t, f, "/stays")
	away := (leader(t, c) + 1) % 3
	c.Signal(away, syscall.SIGSTOP)
	awaitOut(t, c)
	if err := f.RemoveAll("/gone"); err != nil {
		t.Fatal(err)
	}
	wait(t, "garbage collection on the other nodes", func() bool { return node(t, f, (away+1)%3).Chunks == spreadFiles })
	c.Signal(away, syscall.SIGCONT)
	wait(t, "the node to resync", func() bool {
		n := node(t, f, away)
		return n.Targets[0].State == "up" && n.Chunks == spreadFiles && clusterStatus(t, f).Groups.Moving == 0
	})
	c.Run("fsck")
}

// The leader can be drained and removed. Dropping below the replication factor requires --force.
func TestLeaderIsRemoved(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=3")
	f := c.Client()
	spread(t, f, "/")
	lead := leader(t, c)
	name := fmt.Sprint("node", lead)
	if _, errs, code := c.Try("cluster", "drain", name); code != 1 || !strings.Contains(errs, "with 3 replicas would have 2") {
		t.Errorf("drain: exit %d, %s", code, errs)
	}
	c.Run("cluster", "drain", "--force", name)
	c.Run("cluster", "remove", name)
	c.Kill(lead)
	spread(t, f, "/")
	if nodes := clusterStatus(t, f).Nodes; len(nodes) != 2 {
		t.Errorf("members = %+v, want two", nodes)
	}
}

// While a node is down, the other nodes reclaim the space of all deleted files, even if that takes
// more than one garbage collection batch.
func TestRoomComesBackWithoutANode(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=3")
	f := c.Client()
	c.Run("mkdir", "/gone")
	var all errgroup.Group
	all.SetLimit(64)
	for i := range 1100 {
		all.Go(func() error { return f.WriteFile(fmt.Sprint("/gone/", i), []byte("x"), 0o644) })
	}
	if err := all.Wait(); err != nil {
		t.Fatal(err)
	}
	away := (leader(t, c) + 1) % 3
	c.Kill(away)
	c.Run("rm", "-r", "/gone")
	wait(t, "garbage collection on the other nodes", func() bool { return node(t, f, (away+1)%3).Chunks == 0 })
	c.Run("up", "--dir", c.Dir)
	wait(t, "garbage collection on the restarted node", func() bool {
		health, _ := c.Get(away, "/healthz")
		return regexp.MustCompile(`"chunks": ?0\b`).MatchString(health)
	})
}

// A drained node stays drained across a restart or a pause, until 'cluster undrain'.
func TestDrainOutlastsAbsence(t *testing.T) {
	t.Parallel()
	c := Up(t, 3)
	f := c.Client()
	away := (leader(t, c) + 1) % 3
	name := fmt.Sprint("node", away)
	is := func(state string) {
		t.Helper()
		wait(t, "the node to be "+state, func() bool { return node(t, f, away).Targets[0].State == state })
	}
	c.Run("cluster", "drain", name)
	c.Kill(away)
	is("out")
	c.Run("up", "--dir", c.Dir)
	is("draining")
	c.Signal(away, syscall.SIGSTOP)
	is("out")
	c.Signal(away, syscall.SIGCONT)
	is("draining")
	c.Run("cluster", "undrain", name)
	is("up")
}
