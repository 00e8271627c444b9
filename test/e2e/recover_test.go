package e2e

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/test/ports"
)

// empty ends node i and gives it another disk.
func empty(t *testing.T, c *Cluster, i int) {
	t.Helper()
	c.Kill(i)
	dir := filepath.Join(c.Dir, fmt.Sprintf("node%d", i))
	if err := errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o750)); err != nil {
		t.Fatal(err)
	}
}

// Most nodes of a cluster lose their disks. It goes on with what one has when it is told to, and takes the others in as new ones.
func TestMajorityLost(t *testing.T) {
	for _, nodes := range []int{2, 3} {
		t.Run(fmt.Sprint(nodes), func(t *testing.T) {
			t.Parallel()
			c := Up(t, nodes, fmt.Sprintf("BENCHFS_STORAGE_REPLICAS=%d", nodes))
			f := c.Client()
			if err := f.WriteFile("/kept", []byte("kept"), 0o644); err != nil {
				t.Fatal(err)
			}
			if _, errs, code := c.Try("cluster", "recover", "--force"); code != 1 || !strings.Contains(errs, "is the leader") {
				t.Errorf("recover of a cluster that has a leader: exit %d, %s", code, errs)
			}
			for i := 1; i < nodes; i++ {
				empty(t, c, i)
			}
			wait(t, "end of the old leadership", func() bool {
				_, _, code := c.Try("cluster", "status")
				return code == 1
			})
			if out, errs, code := c.Try("cluster", "recover"); code != 1 || !strings.Contains(out, "node1") || !strings.Contains(errs, "--force") {
				t.Errorf("recover without --force: exit %d\n%s%s", code, out, errs)
			}
			if _, _, code := c.Try("cluster", "status"); code != 1 {
				t.Error("recover without --force has changed something")
			}
			c.Run("cluster", "recover", "--force")
			if got := c.Run("cat", "/kept"); got != "kept" {
				t.Errorf("the file is %q", got)
			}
			if err := f.WriteFile("/new", []byte("new"), 0o644); err != nil {
				t.Errorf("a client from before: %v", err)
			}
			for i := 1; i < nodes; i++ {
				c.Run("cluster", "remove", "--force", fmt.Sprintf("node%d", i))
			}
			c.Run("up", "--dir", c.Dir) // returns when all vote
			c.Run("cluster", "rebalance")
			c.Run("fsck")
		})
	}
}

// Nodes that were given up come back with all they had. They do not go on as the old cluster, but take over what the others have.
func TestGivenUpNodesComeBack(t *testing.T) {
	t.Parallel()
	c := Up(t, 3)
	c.Run("mkdir", "/before")
	lead := leader(t, c)
	left := (lead + 1) % 3
	c.Kill(left)
	c.Run("mkdir", "/lost") // acknowledged by the two that are given up
	c.Kill(lead)
	c.Kill((lead + 2) % 3)
	c.Start(left)
	wait(t, "node that is left", func() bool {
		_, _, code := c.Try("cluster", "recover", "--force")
		return code == 0
	})
	c.Run("mkdir", "/after")
	c.Run("up", "--dir", c.Dir)
	c.Kill(left)
	if got := strings.Fields(c.Run("ls", "/")); fmt.Sprint(got) != "[after before]" {
		t.Errorf("the cluster has %q", got)
	}
}

// All nodes get other addresses while none runs, two of them those that others had.
func TestAddressesChange(t *testing.T) {
	c := Up(t, 3)
	c.Run("mkdir", "/kept")
	port := ports.Reserve(t)
	next := append(slices.Clone(c.Servers[1:]), fmt.Sprintf("127.0.0.1:%d", port))
	var changes []string
	for i := range c.Servers {
		c.Kill(i)
		changes = append(changes, c.Servers[i], next[i])
	}
	c.Servers = next
	for i := range c.Servers {
		name := filepath.Join(c.Dir, fmt.Sprintf("node%d.toml", i))
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(name, []byte(strings.NewReplacer(changes...).Replace(string(text))), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	c.Run("up", "--dir", c.Dir)
	if got := c.Run("ls", "/"); got != "kept\n" {
		t.Errorf("the cluster has %q", got)
	}
}
