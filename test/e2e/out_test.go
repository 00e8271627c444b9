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

// spread makes so many files, each with prefix and a number as its name, that all nodes have some.
func spread(t *testing.T, f *client.FS, prefix string) {
	t.Helper()
	for i := range spreadFiles {
		if err := f.WriteFile(fmt.Sprint(prefix, i), spreadData, 0o644); err != nil {
			t.Fatal(err)
		}
	}
}

// allSpread fails unless a new client finds what spread has written.
func allSpread(t *testing.T, c *Cluster, prefix string) {
	t.Helper()
	f := c.Client()
	defer f.Close()
	for i := range spreadFiles {
		if got, err := f.ReadFile(fmt.Sprint(prefix, i)); err != nil || !bytes.Equal(got, spreadData) {
			t.Fatalf("%s%d has %d bytes, or others: %v", prefix, i, len(got), err)
		}
	}
}

func awaitOut(t *testing.T, c *Cluster) {
	t.Helper()
	wait(t, "a directory to be out", func() bool { return strings.Contains(c.Status(), " out ") })
}

// A node with the only copies of some files stays away. Nothing waits for it for ever, and whoever gives it up is told which files that costs.
func TestOutForGood(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_CLUSTER_OUT_AFTER=3s")
	f := c.Client()
	spread(t, f, "/old")
	if err := f.Close(); err != nil { // the sizes are known from here on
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
		t.Errorf("sync of what has gone with the node: %v, want EIO", err)
	}
	lost := 0
	for i := range spreadFiles {
		file := fmt.Sprint("/old", i)
		got, err := f.ReadFile(file)
		switch named := strings.Contains(told, file+": "); {
		case named && errors.Is(err, syscall.EIO):
			lost++
		case named || err != nil || !bytes.Equal(got, spreadData):
			t.Errorf("%s has %d bytes, %v, and remove said:\n%s", file, len(got), err, told)
		}
	}
	if lost == 0 || strings.Contains(told, "/new") {
		t.Errorf("%d files are lost, and remove said:\n%s", lost, told)
	}
}

// A node that was given up answers again, without a restart. It is used again, and drops the chunks of files that were removed meanwhile.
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
	wait(t, "the others to collect", func() bool { return node(t, f, (away+1)%3).Chunks == spreadFiles })
	c.Signal(away, syscall.SIGCONT)
	wait(t, "the node to have what the others have", func() bool {
		n := node(t, f, away)
		return n.Targets[0].State == "up" && n.Chunks == spreadFiles && clusterStatus(t, f).Groups.Moving == 0
	})
	c.Run("fsck")
}

// A cluster shrinks by its leader, and only to fewer copies when it is told to.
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
		t.Errorf("the members are %+v", nodes)
	}
}

// While a node is down the others get back the room of all that is removed, which is more than the leader looks at in one go.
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
	wait(t, "the others to collect", func() bool { return node(t, f, (away+1)%3).Chunks == 0 })
	c.Run("up", "--dir", c.Dir)
	wait(t, "the node to collect", func() bool {
		health, _ := c.Get(away, "/healthz")
		return regexp.MustCompile(`"chunks": ?0\b`).MatchString(health)
	})
}

// A node that was drained for repairs takes no data when it is back, whether it was started anew or only silent, until it is told to.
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
