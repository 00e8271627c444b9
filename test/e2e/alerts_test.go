package e2e

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/support/ports"
)

// ruleWindow replaces the range of every built-in rule in these tests.
const ruleWindow = 5 * time.Second

// ruleScenarios cause the faults. Each must see all of its alerts fire and clear, and verify the values
// of its recording rules.
var ruleScenarios = []struct {
	name  string
	run   func(*ruleTest)
	rules []string
}{
	{"dead nodes", testDeadNodeAlerts, []string{"BenchFSNodeDown", "BenchFSDataUnreachable", "BenchFSNoLeader"}},
	{"dead replica", testDeadReplicaAlerts, []string{"BenchFSUnderReplicated", "BenchFSMetricsStoreLagging"}},
	{"broken store", testBrokenStoreAlerts, []string{"BenchFSMetricsStoreDown", "BenchFSMetricsStoreRestarting"}},
	{"full disk", testFullDiskAlert, []string{"BenchFSDiskNearlyFull"}},
	{"slow disk", testSlowDiskRules, []string{"BenchFSDiskSlow", "instance_method:benchfs_rpc_request_seconds:p99_5m"}},
	{"hung disk", testHungDiskAlert, []string{"BenchFSDiskHung"}},
	{"lost changes", testLostChangesAlert, []string{"BenchFSChangesLost"}},
	{"vanished writer", testVanishedWriterAlert, []string{"BenchFSClientTimedOut"}},
	{"corruption", testCorruptionAlerts, []string{"BenchFSDataCorrupt", "BenchFSMetricsLost"}},
	{"rejected samples", testRejectedSamplesAlert, []string{"BenchFSSamplesRejected"}},
	{"certificate", testCertificateAlert, []string{"BenchFSCertificateExpiring"}},
	{
		"throughput", testThroughputRules,
		[]string{"instance:benchfs_chunkstore_read_bytes:rate1m", "instance:benchfs_chunkstore_write_bytes:rate1m"},
	},
}

// Every rule in the file that the nodes serve has a scenario.
func TestBuiltinRulesAreCovered(t *testing.T) {
	t.Parallel()
	text, _ := Up(t, 1, "BENCHFS_METRICS_PUSH_INTERVAL=0s").Get(0, "/status/rules")
	if text != readFile(t, "../../internal/metrics/store/rules.yml") {
		t.Errorf("/status/rules differs from rules.yml:\n%s", text)
	}
	var defined, tested []string
	for _, m := range regexp.MustCompile(`\b(?:alert|record): *(\S+)`).FindAllStringSubmatch(text, -1) {
		defined = append(defined, m[1])
	}
	for _, s := range ruleScenarios {
		tested = append(tested, s.rules...)
	}
	slices.Sort(defined)
	slices.Sort(tested)
	if !slices.Equal(defined, tested) {
		t.Errorf("the built-in rules are\n%v, but ruleScenarios tests\n%v", defined, tested)
	}
}

func TestBuiltinAlerts(t *testing.T) {
	t.Parallel()
	for _, s := range ruleScenarios {
		t.Run(s.name, func(t *testing.T) {
			t.Parallel()
			r := &ruleTest{T: t, fired: map[string]bool{}, verified: map[string]bool{}}
			s.run(r)
			for _, rule := range s.rules {
				if !r.verified[rule] {
					t.Errorf("the scenario did not verify %s", rule)
				}
			}
		})
	}
}

// ruleTest observes the rules of a cluster through node0.
type ruleTest struct {
	*testing.T
	c               *Cluster
	fired, verified map[string]bool
}

// up starts a cluster with short rule durations and any further failpoints.
func (r *ruleTest) up(nodes int, failpoints string, env ...string) *Cluster {
	r.Helper()
	failpoints = fmt.Sprintf("BENCHFS_FAILPOINTS=metrics.rules.durations=limit(%s);%s", ruleWindow, failpoints)
	r.c = Up(r.T, nodes, append([]string{"BENCHFS_METRICS_PUSH_INTERVAL=500ms", failpoints}, env...)...)
	return r.c
}

// poll waits until ok returns true.
func (r *ruleTest) poll(what string, ok func() bool) {
	r.Helper()
	for end := time.Now().Add(2 * time.Minute); !ok(); time.Sleep(250 * time.Millisecond) {
		if time.Now().After(end) {
			alerts, _ := r.c.Get(0, "/api/v1/alerts")
			r.Fatalf("timed out waiting for %s; alerts: %s", what, alerts)
		}
	}
}

// listAlerts returns the state of the alerts with a name by their instance, or nil if the store is not
// ready.
func (r *ruleTest) listAlerts(name string) map[string]string {
	r.Helper()
	var reply struct {
		Data struct {
			Alerts []struct {
				Labels, Annotations map[string]string
				State               string
			}
		}
	}
	body, code := r.c.Get(0, "/api/v1/alerts")
	if code != http.StatusOK || json.Unmarshal([]byte(body), &reply) != nil {
		return nil
	}
	states := map[string]string{}
	for _, a := range reply.Data.Alerts {
		if instance := a.Labels["instance"]; a.Labels["alertname"] == name && states[instance] != "firing" {
			states[instance] = a.State
			if s := a.Annotations["summary"]; s == "" || strings.Contains(s, "<") ||
				strings.Contains(s, "  ") || s[0] == ' ' {
				r.Errorf("the summary of %s is incomplete: %q", name, s)
			}
		}
	}
	return states
}

// awaitFiring waits until an alert fires for instance, which is empty for the whole cluster. Meanwhile
// it keeps calling the optional functions, which renew a fault that does not last.
func (r *ruleTest) awaitFiring(name, instance string, renew ...func()) {
	r.Helper()
	r.poll(name+" to fire", func() bool {
		for _, fn := range renew {
			fn()
		}
		return r.listAlerts(name)[instance] == "firing"
	})
	r.fired[name] = true
}

// awaitClear waits until there is no such alert. Its expression must be false too, since a store that
// has just restarted has no alerts.
func (r *ruleTest) awaitClear(name string) {
	r.Helper()
	r.poll(name+" to clear", func() bool {
		if alerts := r.listAlerts(name); alerts == nil || len(alerts) > 0 {
			return false
		}
		var reply struct {
			Data struct {
				Groups []struct{ Rules []struct{ Query string } }
			}
		}
		body, _ := r.c.Get(0, "/api/v1/rules?rule_name[]="+url.QueryEscape(name))
		if json.Unmarshal([]byte(body), &reply) != nil || len(reply.Data.Groups) == 0 {
			return false
		}
		result := r.c.queryBy(0, "instance", reply.Data.Groups[0].Rules[0].Query)
		return result != nil && len(result) == 0
	})
	r.verified[name] = r.fired[name]
}

// awaitRecorded repeats work until the series of a recording rule has a value in (low, high].
func (r *ruleTest) awaitRecorded(name, labels string, low, high float64, work func()) {
	r.Helper()
	r.poll(fmt.Sprintf("%s in (%v, %v]", name, low, high), func() bool {
		work()
		v := queryValue(r.T, r.c, 0, name+labels)
		return low < v && v <= high
	})
	r.verified[name] = true
}

func (r *ruleTest) check(errs ...error) {
	r.Helper()
	if err := errors.Join(errs...); err != nil {
		r.Fatal(err)
	}
}

func testDeadNodeAlerts(r *ruleTest) {
	c := r.up(3, "", "BENCHFS_STORAGE_REPLICAS=1", "BENCHFS_METRICS_REPLICAS=3")
	c.awaitStores(3)
	c.Run("put", filepath.Join(c.Dir, "node0.toml"), "/file")
	c.Kill(2)
	r.awaitFiring("BenchFSNodeDown", "node2")
	r.awaitFiring("BenchFSDataUnreachable", "")
	r.awaitClear("BenchFSNoLeader")
	c.Kill(1)
	r.awaitFiring("BenchFSNoLeader", "")
	r.poll("alerts for exactly the dead nodes", func() bool {
		return maps.Equal(r.listAlerts("BenchFSNodeDown"), map[string]string{"node1": "firing", "node2": "firing"})
	})
	c.Run("up", "--dir", c.Dir)
	for _, name := range []string{"BenchFSNoLeader", "BenchFSNodeDown", "BenchFSDataUnreachable"} {
		r.awaitClear(name)
	}
}

func testDeadReplicaAlerts(r *ruleTest) {
	c := r.up(3, "", "BENCHFS_STORAGE_REPLICAS=3", "BENCHFS_METRICS_REPLICAS=3",
		"BENCHFS_METRICS_PUSH_INTERVAL=200ms") // a store lags after 30 pushes
	c.awaitStores(3)
	c.Run("put", filepath.Join(c.Dir, "node0.toml"), "/file")
	c.Kill(2)
	r.awaitFiring("BenchFSUnderReplicated", "")
	r.awaitFiring("BenchFSMetricsStoreLagging", "node0")
	r.awaitClear("BenchFSDataUnreachable") // no file has a single replica
	c.Run("up", "--dir", c.Dir)
	r.awaitClear("BenchFSUnderReplicated")
	r.awaitClear("BenchFSMetricsStoreLagging")
}

// testBrokenStoreAlerts kills a store whose directory cannot be opened, so that it keeps failing.
func testBrokenStoreAlerts(r *ruleTest) {
	c := r.up(2, "")
	r.poll("both stores", func() bool { return c.queryBy(0, "", "sum(benchfs_metrics_store_up)")[""] == "2" })
	journal := filepath.Join(c.Dir, "node1", "metrics", "journal")
	r.check(os.Rename(journal, journal+".away"), os.WriteFile(journal, nil, 0o600))
	signalStore(r.T, c.awaitStoreProcess(1, 0), syscall.SIGKILL)
	r.awaitFiring("BenchFSMetricsStoreRestarting", "node1")
	r.awaitFiring("BenchFSMetricsStoreDown", "node1")
	r.check(os.Remove(journal), os.Rename(journal+".away", journal))
	r.awaitClear("BenchFSMetricsStoreDown")
	r.awaitClear("BenchFSMetricsStoreRestarting")
}

// testFullDiskAlert fills a disk first with another program's data and then with chunks.
func testFullDiskAlert(r *ruleTest) {
	const name = "BenchFSDiskNearlyFull"
	disk := mountTmpfs(r.T, "40m")
	c := r.up(1, "", "BENCHFS_STORAGE_DIRS="+disk+"/dir")
	var st unix.Statfs_t
	r.check(unix.Statfs(disk, &st))
	fillDisk(r.T, disk+"/foreign", int64(st.Bavail)*st.Bsize-2<<20)
	r.awaitFiring(name, "node0")
	r.check(os.Remove(disk + "/foreign"))
	r.awaitClear(name)

	f := c.Client()
	var df struct{ Size int }
	parseJSON(r.T, c.Run("df", "--json"), &df)
	r.check(f.WriteFile("/file", make([]byte, df.Size/100*89), 0o644))
	r.awaitFiring(name, "node0")
	r.check(f.Remove("/file"))
	r.awaitClear(name)
}

func testSlowDiskRules(r *ruleTest) {
	c := r.up(1, "chunk.flush.before=sleep(600ms);chunk.data.before-write=sleep(200ms)")
	f := c.Client()
	write := func() { r.check(f.WriteFile("/file", make([]byte, 5000), 0o644)) }
	r.awaitFiring("BenchFSDiskSlow", "node0", write)
	// The bucket that holds 200 ms.
	r.awaitRecorded("instance_method:benchfs_rpc_request_seconds:p99_5m", `{instance="node0",method="chunk.write"}`,
		0.125, 0.5, write)
	r.awaitClear("BenchFSDiskSlow") // nothing is flushed anymore
}

// testHungDiskAlert blocks the node's probe of its disk with a file lease.
func testHungDiskAlert(r *ruleTest) {
	c := r.up(1, "", "BENCHFS_STORAGE_DISK_TIMEOUT=1s")
	probe, err := os.Create(filepath.Join(c.Dir, "node0", "chunks", "probe"))
	r.check(err)
	defer probe.Close()
	block := func() { _, _ = unix.FcntlInt(probe.Fd(), unix.F_SETLEASE, unix.F_WRLCK) } // fails during a probe
	r.awaitFiring("BenchFSDiskHung", "node0", block)
	r.poll("the status, health check and log to name the fault", func() bool {
		block()
		status, _, _ := c.Try("cluster", "status")
		health, _ := c.Get(0, "/healthz")
		const text = "disk is hung"
		return strings.Contains(status, text) && strings.Contains(health, text) && strings.Contains(c.Log(0), text)
	})
	r.check(probe.Close(), c.Client().WriteFile("/file", []byte("data"), 0o644))
	r.awaitClear("BenchFSDiskHung")
}

func testCorruptionAlerts(r *ruleTest) {
	c := r.up(1, "", "BENCHFS_CACHE_CHUNK_CACHE_MB=0", "BENCHFS_NETWORK_LOCAL_READS=false")
	f, pattern := c.Client(), []byte("to be corrupted")
	r.check(f.WriteFile("/file", bytes.Repeat(pattern, 100_000), 0o644), f.Sync())
	forEachSector(r.T, c, 0, pattern, func(file *os.File, off int64) {
		_, err := file.WriteAt([]byte("TO"), off)
		r.check(err)
	})
	r.awaitFiring("BenchFSDataCorrupt", "node0", func() { _, _ = f.ReadFile("/file") }) // fails with EIO
	r.check(f.Remove("/file"))

	spool := filepath.Join(c.Dir, "node0", "push")
	r.awaitFiring("BenchFSMetricsLost", "node0", func() {
		r.check(os.Rename(spool, spool+".away"))
		time.Sleep(600 * time.Millisecond) // duration of the fault: one push
		r.check(os.Rename(spool+".away", spool))
		time.Sleep(time.Second) // the count of lost batches must itself get through
	})
	r.awaitClear("BenchFSDataCorrupt")
	r.awaitClear("BenchFSMetricsLost")
}

func testRejectedSamplesAlert(r *ruleTest) {
	c := r.up(1, "")
	text := fmt.Sprintf("oversized{label=%q} 1\n", strings.Repeat("x", 5000))
	r.awaitFiring("BenchFSSamplesRejected", "node0", func() {
		resp, err := http.Post("http://"+c.HTTP[0]+"/api/v1/import/prometheus", "text/plain", strings.NewReader(text))
		r.check(err)
		r.check(resp.Body.Close())
	})
	r.awaitClear("BenchFSSamplesRejected")
}

func testCertificateAlert(r *ruleTest) {
	dir := r.TempDir()
	configure := func(name, valid string) {
		if out, err := (&Cluster{t: r.T, bin: Build(r.T)}).Command("tls", "init", filepath.Join(dir, name), "--valid",
			valid).CombinedOutput(); err != nil {
			r.Fatalf("benchfs tls init: %v\n%s", err, out)
		}
		text := fmt.Appendf(nil, "tls_server_config: {cert_file: %[1]s/node.pem, key_file: %[1]s/node.key}\n"+
			"bearer_tokens: {agent: '%064d'}\n", name, 0)
		r.check(os.WriteFile(dir+"/new.yml", text, 0o600), os.Rename(dir+"/new.yml", dir+"/web.yml"))
	}
	configure("expiring", "300h")
	r.up(1, "", "BENCHFS_METRICS_WEB_ADDR="+ports.Addr(r.T), "BENCHFS_METRICS_WEB_CONFIG="+dir+"/web.yml")
	r.awaitFiring("BenchFSCertificateExpiring", "node0")
	configure("renewed", "400h")
	r.awaitClear("BenchFSCertificateExpiring")
}

// testThroughputRules transfers a known amount, never twice within a window. rate() extrapolates it by
// at most a factor of two.
func testThroughputRules(r *ruleTest) {
	const size, reads = 1 << 20, 8
	f := r.up(1, "", "BENCHFS_NETWORK_LOCAL_READS=false").Client()
	var last time.Time
	work := func() {
		if time.Since(last) < 3*ruleWindow {
			return
		}
		r.poll("a push", func() bool {
			return queryValue(r.T, r.c, 0, "count(benchfs_chunkstore_read_bytes_total)") == 1
		})
		r.check(f.WriteFile("/file", make([]byte, size), 0o644))
		for range reads {
			_, err := f.ReadFile("/file")
			r.check(err)
		}
		last = time.Now()
	}
	for kind, bytes := range map[string]float64{"write": size, "read": reads * size} {
		rate := bytes / ruleWindow.Seconds()
		r.awaitRecorded("instance:benchfs_chunkstore_"+kind+"_bytes:rate1m", `{instance="node0"}`,
			0.99*rate, 2*rate, work)
	}
}
