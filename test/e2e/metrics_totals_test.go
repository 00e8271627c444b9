package e2e

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/cli/metrics"
	"github.com/benchfs/benchfs/internal/stats/zones"
)

// knownTotal is what the known workload adds to a table.
type knownTotal struct {
	table, row    string  // an empty row stands for the sum of all; a row of peers is a service
	written, read float64 // MiB
	requests      float64 // 0 if it depends on the kernel or the protocol
	failed        float64
}

// Each way in has its own job and directory. Nodes and disks write two replicas.
var knownTotals = []knownTotal{
	{"jobs", "library", 1, 2, 9, 0},
	{"jobs", "cli", 2, 2, 0, 0},
	{"jobs", "mount", 3, 3, 0, 0},
	{"jobs", "harness", 1, 3, 0, 0},
	{"jobs", "lookups", 0, 0, 8, 1},
	{"jobs", "cached", 0, 0, 5, 0},
	{"directories", "/library", 1, 2, 0, 0},
	{"directories", "/cli", 2, 2, 0, 0},
	{"directories", "/mount", 3, 3, 0, 0},
	{"directories", "/harness", 1, 3, 0, 0},
	{"users", "", 7, 10, 0, 1},
	{"clients", "", 7, 10, 0, 1},
	{"nodes", "", 14, 10, 0, 1},
	{"disks", "", 14, 10, 0, 0},
	{"peers", "chains", 7, 0, 0, 0},
	{"methods", "meta.symlink", 0, 0, 3, 0},
	{"methods", "meta.lookup", 0, 0, 0, 1},
	{"caches", "metadata miss", 0, 0, 1, 0},
	{"caches", "metadata hit", 0, 0, 4, 0},
}

// A known workload arrives through the library, the command line, a mount and the harness. 'top' and the web UI must
// show what was done, whether clients read from the disks directly or over RPC.
func TestMetricsAddUp(t *testing.T) {
	t.Parallel()
	for name, local := range map[string]bool{"local": true, "remote": false} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			c := Up(t, 2, "BENCHFS_STORAGE_REPLICAS=2", "BENCHFS_METRICS_PUSH_INTERVAL=500ms",
				"BENCHFS_METRICS_REPLICAS=1", fmt.Sprint("BENCHFS_NETWORK_LOCAL_READS=", local),
				"BENCHFS_CACHE_CACHE_TTL_SECS=3600")
			f := c.Client()
			for _, dir := range []string{"/library", "/cli", "/mount", "/harness", "/private"} {
				mustSucceed(t, f.Mkdir(dir, 0o700))
			}
			mount := c.Mount("-o", "job=mount")
			c.Setenv("BENCHFS_JOB=cli")
			c.expectNoClientRequests(t)

			tables := strings.Fields("jobs directories users clients nodes disks peers methods caches")
			c.compareTop(t, tables, func() {
				c.runKnownWorkload(t, mount)
				c.awaitMountReports(t)
			})
			if n := c.sumCounter("benchfs_chunkstore_local_reads_total"); n > 0 != local {
				t.Errorf("%v short-circuit reads", n)
			}
			c.openWebUI(t, 0).expectKnownTotals()
		})
	}
}

// expectNoClientRequests checks that heartbeats, metrics, status requests and idle clients count as no one's I/O.
func (c *Cluster) expectNoClientRequests(t *testing.T) {
	t.Helper()
	count := func() (n uint64) {
		for i := range c.HTTP {
			s := c.zones(i)
			n += s.ServerZones[zones.RPC].Requests + s.ServerZones[zones.Bulk].Requests
			for _, z := range s.FilterZones["client"] {
				n += z.Requests
			}
		}
		return n
	}
	waitFor(t, "an idle cluster to show no requests", func() bool {
		before := count()
		out := c.Run("top", "--json", "--every", "1500ms")
		return count() == before && strings.Count(out, `"requests_per_sec": 0,`) == len(c.HTTP)
	})
}

func (c *Cluster) runKnownWorkload(t *testing.T, mount string) {
	t.Helper()
	data := []byte(strings.Repeat("x", 3<<20))
	local := filepath.Join(t.TempDir(), "file")
	const name = "/file"

	// These lookups go first, since a client may reject a cached entry that closely follows a change.
	f, err := client.Dial(t.Context(), client.Config{Servers: c.Servers, Job: "cached", Cached: true})
	mustSucceed(t, err)
	for range 5 {
		_, err := f.Stat("/private")
		mustSucceed(t, err)
	}
	mustSucceed(t, f.Close())

	// The page cache would serve an ordinary read.
	mustSucceed(t, os.WriteFile(mount+"/mount"+name, data, 0o644))
	mustSucceed(t, exec.Command("dd", "if="+mount+"/mount"+name, "of=/dev/null", "bs=1M", "iflag=direct").Run())

	mustSucceed(t, os.WriteFile(local, data[:2<<20], 0o644))
	c.Run("put", local, "/cli"+name)
	c.Run("get", "/cli"+name, local+".back")

	// The harness reads its file once with cold caches, and twice with warm ones.
	c.Setenv("BENCHFS_JOB=harness")
	c.Run("bench", "io", "--dir", "/harness/run", "--clients", "1", "--size", "1MiB", "--transfer", "1MiB",
		"--block", "1MiB", "--no-limits", "--keep", "--results", t.TempDir())

	f, err = client.Dial(t.Context(), client.Config{Servers: c.Servers, Job: "library"})
	mustSucceed(t, err)
	for i := range 3 {
		mustSucceed(t, f.Symlink("file", fmt.Sprint("/library/link", i)))
	}
	mustSucceed(t, f.WriteFile("/library"+name, data[:1<<20], 0o644))
	for range 2 {
		_, err := f.ReadFile("/library" + name)
		mustSucceed(t, err)
	}
	mustSucceed(t, f.Close())

	// This client never has a session.
	f, err = client.Dial(t.Context(), client.Config{Servers: c.Servers, Job: "lookups", Cred: &client.Cred{UID: 5001}})
	mustSucceed(t, err)
	for range 7 {
		_, err := f.Stat("/private")
		mustSucceed(t, err)
	}
	if _, err := f.Stat("/private/file"); !errors.Is(err, fs.ErrPermission) {
		t.Errorf("Stat in another user's directory: %v, want EACCES", err)
	}
	mustSucceed(t, f.Close())
}

// awaitMountReports waits until the nodes know of the mount's reads, which it reports periodically. The other clients
// have reported when they closed.
func (c *Cluster) awaitMountReports(t *testing.T) {
	t.Helper()
	waitFor(t, "the mount to report its reads", func() bool {
		var read uint64
		for i := range c.HTTP {
			read += c.zones(i).FilterZones["job"]["mount"].Out
		}
		const prefix = "benchfs_chunkstore_"
		return read >= 3<<20 &&
			c.sumCounter(prefix+"read_bytes_total")+c.sumCounter(prefix+"local_read_bytes_total") >= 10<<20
	})
}

// covers reports whether the row of that name counts towards k.
func (k knownTotal) covers(name string) bool {
	return k.row == "" || name == k.row || strings.HasSuffix(name, " ("+k.row+")")
}

// compare checks the rates in a table. columns names those of the row's name, bytes written, bytes read, requests
// and errors. seconds bounds the time over which the workload was averaged.
func (k knownTotal) compare(rows []tableRow, columns [5]string, seconds bounds) (err error) {
	const headers = 1.01 // nodes and clients count whole RPCs
	for i, want := range []float64{k.written * (1 << 20), k.read * (1 << 20), k.requests, k.failed} {
		if i == 2 && want == 0 {
			continue
		}
		rate := 0.0
		for _, r := range rows {
			if v, ok := r[columns[i+1]].(float64); ok && k.covers(fmt.Sprint(r[columns[0]])) {
				rate += v
			}
		}
		if rate*seconds[0] > want*headers || rate*seconds[1] < want {
			err = errors.Join(err, fmt.Errorf("%s %s: %s adds up to between %.1f and %.1f, want %.0f",
				k.table, k.row, columns[i+1], rate*seconds[0], rate*seconds[1], want))
		}
	}
	return err
}

// compareTop calls work while 'top' measures each table, and compares the results with knownTotals. Each 'top' runs the
// next one instead of sleeping, and the last runs work. So work falls between all samples, however slow the host is.
func (c *Cluster) compareTop(t *testing.T, tables []string, work func()) {
	t.Helper()
	if len(tables) == 0 {
		work()
		return
	}

	var out bytes.Buffer
	var slept time.Duration
	a := &app.App{Out: &out, Errs: t.Output(), Servers: c.Servers, ClusterTimeout: time.Minute}
	top := metrics.TopCommand(a, func(context.Context, time.Duration) bool {
		start := time.Now()
		c.compareTop(t, tables[1:], work)
		slept = time.Since(start)
		return true
	})
	start := time.Now()
	mustSucceed(t, a.Execute(t.Context(), top, []string{tables[0], "--json"}))
	seconds := bounds{slept.Seconds(), (time.Since(start) + time.Millisecond).Seconds()} // nodes round their clocks

	var rows []tableRow
	mustSucceed(t, json.Unmarshal(out.Bytes(), &rows))
	columns := [5]string{"name", "in_bytes_per_sec", "out_bytes_per_sec", "requests_per_sec", "failed_per_sec"}
	if tables[0] == "peers" { // the sender counts, and receives only acknowledgments
		columns[1] = "out_bytes_per_sec"
		columns[2] = ""
	}
	for _, k := range knownTotals {
		if k.table != tables[0] {
			continue
		}
		if err := k.compare(rows, columns, seconds); err != nil {
			t.Error(err)
		}
	}
}

func (b *browser) expectKnownTotals() {
	b.t.Helper()
	for _, k := range knownTotals {
		if k.table != "jobs" {
			continue
		}
		var facts []string
		if k.written > 0 {
			facts = append(facts, fmt.Sprintf("Read\n%#.3g MiB\nWritten\n%#.3g MiB", k.read, k.written))
		}
		if k.requests > 0 {
			facts = append(facts, fmt.Sprint("Requests\n", k.requests))
		}
		if k.failed > 0 {
			facts = append(facts, fmt.Sprint("Errors\n", k.failed))
		}
		b.open("over=900&page=job&name=" + k.row)
		b.awaitText(".heading", facts...)
	}

	// The tables use rate(), which extrapolates from the last sample to the present.
	seconds := bounds{0.95 * 900, 900.001}
	views := map[string]struct{ page, id, name, written, read string }{
		"jobs":        {"activity", "jobs", "Job", "Write", "Read"},
		"directories": {"activity", "directories", "Directory", "Write", "Read"},
		"users":       {"activity", "users", "User", "Write", "Read"},
		"clients":     {"details", "clients", "Client", "In", "Out"},
		"nodes":       {"details", "servers", "Server", "In", "Out"},
		"disks":       {"details", "disks", "Node", "Write", "Read"},
		"peers":       {"details", "peers", "Service", "Out", ""},
		"methods":     {"details", "methods", "Method", "", ""},
		"caches":      {"details", "caches", "Cache", "", ""},
	}
	page := ""
	for _, k := range knownTotals {
		view := views[k.table]
		if view.page != page {
			page = view.page
			b.open("over=900&page=" + page)
		}
		if k.table == "nodes" {
			k.row = zones.Bulk
			k.failed = 0 // the denied lookup is in another zone
		}
		requests := "Req/s"
		if k.table == "caches" { // each outcome has a column, not a row
			cache, outcome, _ := strings.Cut(k.row, " ")
			k.row = cache
			requests = strings.ToUpper(outcome[:1]) + outcome[1:]
		}
		b.awaitRefreshed(fmt.Sprintf("%+v", k), func() bool {
			// A long table shows only its first rows until it is expanded.
			evaluate[bool](b, `[...document.querySelectorAll('button.more')]
				.filter((e) => e.textContent.startsWith('Show all')).map((e) => e.click()).length > 0`)
			rows, _ := b.table(view.id)
			return k.compare(rows, [5]string{view.name, view.written, view.read, requests, "Errors/s"}, seconds) == nil
		})
	}
}
