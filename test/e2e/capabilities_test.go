package e2e

import (
	"regexp"
	"strconv"
	"testing"
)

// readFirstNode returns the value of a metric that has one series.
func readFirstNode(c *Cluster, name string) float64 {
	text, _ := c.Get(0, "/metrics")
	match := regexp.MustCompile(`(?m)^` + name + `(?:\{.*\})? (\S+)`).FindStringSubmatch(text)
	value, _ := strconv.ParseFloat(match[1], 64)
	return value
}

// TestCapabilitiesOfATree reads a tree through more and more mounts, until the leader has to evict.
func TestCapabilitiesOfATree(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	const dirs, files, limit = 600, 1800, 1400
	c := Up(t, 1, "BENCHFS_CACHE_MAX_CAPABILITIES="+strconv.Itoa(limit))
	metric := func(suffix string) int { return int(readFirstNode(c, "benchfs_metaserver_capabilities"+suffix)) }
	const paths = "{1..600}/{a,b,c}"
	writer := c.MountForeground()
	runAsUser(t, writer.Dir, "mkdir {1..600}; for f in "+paths+"; do : >$f; done")
	c.Run("umount", writer.Dir)
	<-writer.Exited
	evicted := metric("_evicted_total")

	// A host that reads little of the tree does not list the rest.
	dir := c.MountForeground().Dir
	runAsUser(t, dir, "stat {1..8}/a")
	if n := countRPCs(c, "meta.readdirs")["meta.readdirs"]; n > 0 {
		t.Errorf("%d requests have listed ahead", n)
	}

	const read = "shuf -e " + paths + " | xargs stat -c %s"
	checkRPCs(t, c, dir, read, files, 0.1)
	if n := metric(""); n < dirs || n > dirs+files/10 || metric("_limit") != limit {
		t.Errorf("%d of %d capabilities, want about one for each of %d directories", n, metric("_limit"), dirs)
	}

	runAsUser(t, c.MountForeground().Dir, read)
	waitFor(t, "an eviction", func() bool { return metric("_evicted_total") > evicted && metric("") <= limit*7/8 })
	if n := metric(""); n < limit*2/3 {
		t.Errorf("only %d capabilities are left", n)
	}
}
