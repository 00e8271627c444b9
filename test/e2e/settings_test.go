package e2e

import (
	"fmt"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/client/admin"
)

// editConfig replaces text in node i's configuration file.
func editConfig(t *testing.T, c *Cluster, i int, old, next string) {
	t.Helper()
	name := fmt.Sprintf("node%d.toml", i)
	text := readFile(t, filepath.Join(c.Dir, name))
	if !strings.Contains(text, old) {
		t.Fatalf("%s has no %q", name, old)
	}
	writeFile(t, c.Dir, name, strings.Replace(text, old, next, 1))
}

func readStatus(t *testing.T, c *Cluster) (s admin.Status) {
	t.Helper()
	parseJSON(t, c.Status("--json"), &s)
	return s
}

func awaitNoWarnings(t *testing.T, c *Cluster) {
	t.Helper()
	waitFor(t, "the warnings to clear", func() bool { return !strings.Contains(c.Status(), "Warnings:") })
}

// awaitWarning waits until the status, node i's log and its health check all contain text.
func awaitWarning(t *testing.T, c *Cluster, i int, text string) {
	t.Helper()
	waitFor(t, "the warning "+text, func() bool {
		health, _ := c.Get(i, "/healthz")
		return strings.Contains(c.Status(), text) && strings.Contains(c.Log(i), text) && strings.Contains(health, text)
	})
}

func TestChangedBootstrapSettingIsReported(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	c.Run("put", filepath.Join(c.Dir, "node0.toml"), "/file")
	if out := c.Status(); strings.Contains(out, "replicated") || strings.Contains(out, "Warnings") ||
		!strings.Contains(out, "1 file has 1 replica (no redundancy)") {
		t.Errorf("status:\n%s", out)
	}
	c.Run("down", "--dir", c.Dir)
	editConfig(t, c, 0, "replicas = 1", "replicas = 3")
	const warning = "storage.replicas: 3 has no effect"
	if _, errs, code := c.Try("up", "--dir", c.Dir); code != 0 || !strings.Contains(errs, warning) {
		t.Errorf("up: exit %d, %s", code, errs)
	}
	awaitWarning(t, c, 0, warning)
	var usage struct{ Replicas int }
	parseJSON(t, c.Run("df", "--json"), &usage)
	if usage.Replicas != 1 {
		t.Errorf("df assumes %d replicas", usage.Replicas)
	}

	c.Run("layout", "set", "--replicas", "3", "/")
	c.Run("put", filepath.Join(c.Dir, "node0.toml"), "/second")
	awaitWarning(t, c, 0, "3 replicas need as many nodes")
	if r := readStatus(t, c).Replication; r.Default != 1 || r.Files != [3]int64{2, 0, 0} ||
		strings.Contains(c.Status(), warning) {
		t.Errorf("with three replicas on one node: %+v\n%s", r, c.Status())
	}
}

func TestReloadAppliesOrReports(t *testing.T) {
	t.Parallel()
	c := Up(t, 2, "BENCHFS_STORAGE_REPLICAS=2")
	follower := 1 - findLeader(t, c)
	reload := func(old, next string) {
		editConfig(t, c, follower, old, next)
		c.Signal(follower, syscall.SIGHUP)
	}
	for _, row := range []struct{ old, next, want string }{
		{
			"timeout_secs = 30", "timeout_secs = 9",
			"network.timeout_secs: the new value has no effect until the node restarts",
		},
		{`durability = "persistent"`, `durability = "ephemeral"`, "it applies only at bootstrap"},
		{"replicas = 2", "replicas = 3", "BENCHFS_STORAGE_REPLICAS overrides it"},
		{`out_after = "10m"`, `out_after = "1h"`, "use the same value on all nodes"},
	} {
		reload(row.old, row.next)
		awaitWarning(t, c, follower, row.want)
		reload(row.next, row.old)
	}
	awaitNoWarnings(t, c)
	reload(`scrub_interval = "7d"`, `scrub_interval = "1s"`)
	waitFor(t, "a scrub at the new interval", func() bool {
		return strings.Contains(c.Log(follower), "scrub complete")
	})
}

func TestChangedWeightMovesData(t *testing.T) {
	t.Parallel()
	c := Up(t, 2)
	writeFileSet(t, c.Client(), "/")
	waitFor(t, "data on node1", func() bool { return readStatus(t, c).Nodes[1].Chunks > fileSetSize/4 })
	c.Kill(1)
	editConfig(t, c, 1, "weight = 100", "weight = 1")
	c.Run("up", "--dir", c.Dir)
	waitFor(t, "the data to move to node0", func() bool { return readStatus(t, c).Nodes[0].Chunks > fileSetSize*9/10 })
	checkFileSet(t, c, "/")
}

// Peers that 'cluster add' has appended need no restart, unlike any other change of them.
func TestUpReportsChangedPeers(t *testing.T) {
	t.Parallel()
	c := Up(t, 2)
	c.AddNodes(1)
	if _, errs, _ := c.Try("up", "--dir", c.Dir); strings.Contains(errs, "network.peers") {
		t.Errorf("up after cluster add: %s", errs)
	}
	editConfig(t, c, 1, `peers = ["`+c.Servers[0], `peers = ["`+c.Servers[2])
	if _, errs, _ := c.Try("up", "--dir", c.Dir); !strings.Contains(errs,
		"node1 is already running with other values of network.peers") {
		t.Errorf("up with other peers: %q", errs)
	}
}

func TestUpReportsIgnoredEnvironment(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	secret, fresh := writeFile(t, t.TempDir(), "secret", "sixteen bytes at least"), filepath.Join(t.TempDir(), "new")
	for _, row := range []struct {
		env, args, want string
		code            int
	}{
		{"BENCHFS_NETWORK_SECRET_FILE=" + secret, c.Dir, "do not apply to the existing cluster", 2},
		{"BENCHFS_SECRET_FILE=" + secret, c.Dir, "do not apply to the existing cluster", 2},
		{"BENCHFS_CACHE_LEASE_SECS=9", c.Dir, "node0 is already running with other values of cache.lease_secs", 0},
		{"BENCHFS_NODE_NODE_ID=other", c.Dir, "BENCHFS_NODE_NODE_ID has no effect", 0},
		{"BENCHFS_JOB=unrelated", c.Dir, "", 0},
		{"BENCHFS_SECRET_FILE=" + secret, fresh, "the new cluster would not use them", 2},
		{"BENCHFS_NETWORK_SECRET_FILE=" + secret, fresh + " --tls", "--tls or --insecure contradicts", 2},
		{"BENCHFS_STORAGE_REPLICAS=2", fresh + " --replicas 1", "--replicas contradicts", 2},
		{"BENCHFS_CLUSTER_DURABILITY=ephemeral", fresh + " --durability persistent", "--durability contradicts", 2},
	} {
		c.env = []string{row.env}
		_, errs, code := c.Try(strings.Fields("up --dir " + row.args)...)
		if code != row.code || !strings.Contains(errs, row.want) || row.want == "" && errs != "" {
			t.Errorf("%s up --dir %s: exit %d, %s", row.env, row.args, code, errs)
		}
	}
	c.env = []string{"BENCHFS_SERVERS=elsewhere"}
	if _, errs, _ := c.Try("ls", "/"); !strings.Contains(errs, "did you mean BENCHFS_SERVER?") {
		t.Errorf("ls with a misspelled variable: %q", errs)
	}
}

// Without its directories, a node would restart without its data.
func TestAddedNodeSavesEnvironment(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	add := c.Command("cluster", "add", "--dir", c.Dir)
	add.Env = append(add.Env, "BENCHFS_STORAGE_DIRS=a,b")
	if out, err := add.CombinedOutput(); err != nil || strings.Contains(string(out), "other values") {
		t.Fatalf("cluster add: %v\n%s", err, out)
	}
	c.Run("down", "--dir", c.Dir)
	c.Run("up", "--dir", c.Dir)
	s := readStatus(t, c)
	if old, added := s.Nodes[0].Targets, s.Nodes[1].Targets; len(old) != 1 || len(added) != 2 ||
		added[0].State != "up" || added[1].State != "up" {
		t.Errorf("status after a restart:\n%s", c.Status())
	}
}
