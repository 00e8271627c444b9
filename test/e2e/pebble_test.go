package e2e

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"
)

// TestNamespaceOnPebble kills a node whose namespace is on disk, and then adds members, which can catch
// up only by snapshot because the log has been compacted. They must serve every file without it.
func TestNamespaceOnPebble(t *testing.T) {
	t.Parallel()
	c := Up(t, 1, "BENCHFS_NODE_METADATA_STORE=pebble", "BENCHFS_CACHE_PEBBLE_CACHE_MB=1",
		"BENCHFS_CLUSTER_DURABILITY=ephemeral")
	const links = 5000 // Raft keeps 4096 entries
	fs := c.Client()
	for i := range links {
		mustSucceed(t, fs.Symlink(fmt.Sprint("target", i), fmt.Sprint("/", i)))
		if i == links/10 {
			c.Kill(0)
			c.Run("up", "--dir", c.Dir)
		}
	}
	mustSucceed(t, fs.Remove("/0"))

	c.AddNodes(2)
	c.Run("up", "--dir", c.Dir) // waits until all three are voters
	c.Kill(0)
	if n := len(strings.Fields(c.Run("ls", "/"))); n != links-1 {
		t.Errorf("the new members list %d entries, want %d", n, links-1)
	}
	if target, err := c.Client().Readlink("/1"); err != nil || target != "target1" {
		t.Errorf("Readlink = %q, %v", target, err)
	}
	for _, node := range []string{"node1", "node2"} {
		dir := filepath.Join(c.Dir, node, "metadata")
		if tables, _ := filepath.Glob(dir + "/snapshots/*.files/*.sst"); len(tables) == 0 {
			t.Errorf("%s has no snapshot with tables", node)
		}
		if sh(t, dir, "grep -al 'target1[^0-9]' log/*.log || [ $? = 1 ]") != "" {
			t.Errorf("%s has received the start of the log instead of a snapshot", node)
		}
	}
}
