package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/test/support/ports"
	"github.com/benchfs/benchfs/test/support/proctree"
)

// benchReport is the documented part of a benchmark's JSON output.
type benchReport struct {
	Results []struct {
		Name  string   `json:"name"`
		Value float64  `json:"value"`
		Unit  string   `json:"unit"`
		Limit *float64 `json:"limit"`
		Share *float64 `json:"share"`
	} `json:"results"`
}

// runBench runs 'benchfs bench' and checks that it reports the space-separated result names.
func (c *Cluster) runBench(names string, args ...string) {
	c.t.Helper()
	out := c.Run(append([]string{"bench"}, append(args, "--json", "--results", "")...)...)
	var r benchReport
	if err := json.Unmarshal([]byte(out), &r); err != nil {
		c.t.Fatalf("%v in\n%s", err, out)
	}
	var got []string
	for _, f := range r.Results {
		got = append(got, f.Name)
		if f.Value <= 0 || f.Unit == "" || (f.Limit == nil) != (f.Share == nil) {
			c.t.Errorf("%s: value %v %q, limit %v, share %v", f.Name, f.Value, f.Unit, f.Limit, f.Share)
		}
	}
	if strings.Join(got, " ") != names {
		c.t.Errorf("benchfs bench %s: results %q, want %q", strings.Join(args, " "), got, names)
	}
}

func TestBenchIO(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	c.env = append(c.env, "BENCHFS_FAILPOINTS=bench.trial.time=limit(10ms)")
	dir := t.TempDir()
	if out := c.Run("bench", "limits", "--disk", dir, "--disk-size", "4M"); !strings.Contains(out, "memory_copy") ||
		!strings.Contains(out, "disk_fsync") {
		t.Error(out)
	}
	const names = "write read_cold read_again read_hot"
	small := []string{"io", "--disk", dir, "--disk-size", "4M"}
	c.runBench(names, append(small, "--pattern", "easy", "--size", "8M", "--transfer", "1M")...)
	c.runBench(names, append(small, "--pattern", "hard", "--size", "1M", "--repeat", "2")...)
	c.runBench(names, append(small, "--pattern", "random", "--size", "1M")...)
	c.runBench("mixed", append(small, "--pattern", "mixed", "--size", "1M")...)
	c.runBench(names, append(small, "--size", "2M", "--transfer", "64K", "--target", dir, "--drop-files-only")...)
	if left, err := c.Client().ReadDir("/"); err != nil || len(left) > 0 {
		t.Errorf("leftover benchmark files: %v, %v", left, err)
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("leftover benchmark files: %v, %v", left, err)
	}
}

func TestBenchMetadata(t *testing.T) {
	t.Parallel()
	c := Up(t, 2)
	const names = "create stat find read remove"
	few := []string{"--no-limits", "--files", "20"}
	c.runBench(names, append([]string{"md", "--pattern", "easy", "--repeat", "2"}, few...)...)
	c.runBench(names, append([]string{"md", "--pattern", "hard", "--clients", "3"}, few...)...)
	c.runBench("mkdir "+names, append([]string{"small"}, few...)...)
	c.runBench("mkdir "+names, append([]string{"small", "--target", t.TempDir(), "--drop-files-only"}, few...)...)
	c.runBench("ping pings bandwidth", "rpc", "--count", "100", "--no-limits", "--from", "node0", "--to", "node1")
	if left, err := c.Client().ReadDir("/"); err != nil || len(left) > 0 {
		t.Errorf("leftover benchmark files: %v, %v", left, err)
	}
}

// A corrupt byte or a truncated file fails the benchmark, and no result is printed.
func TestBenchDetectsCorruption(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	f := c.Client()
	args := []string{
		"bench", "io", "--no-limits", "--size", "1M", "--transfer", "16K", "--dir", "/b", "--seed", "7",
		"--results", "",
	}
	c.Run(append(args, "--write")...)
	c.Run(append(args, "--read")...)
	const name = "/b/0/data.1"
	original, err := f.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	for wantErr, corrupt := range map[string]func(*client.FS) error{
		"data mismatch in " + name + ": byte 300000": func(f *client.FS) error {
			original[300000] ^= 1
			defer func() { original[300000] ^= 1 }()
			return f.WriteFile(name, original, 0o644)
		},
		name + ": unexpected EOF at byte ": func(f *client.FS) error { return f.Truncate(name, 500000) },
	} {
		if err := f.WriteFile(name, original, 0o644); err != nil {
			t.Fatal(err)
		}
		if err := corrupt(f); err != nil {
			t.Fatal(err)
		}
		out, errs, code := c.Try(append(args, "--read")...)
		if code != 1 || out != "" || !strings.Contains(errs, wantErr) {
			t.Errorf("exit %d, printed %q and\n%s\nwant exit 1 and %q", code, out, errs, wantErr)
		}
	}
}

func TestBenchRefusesBadFlags(t *testing.T) {
	t.Parallel()
	c := &Cluster{t: t, bin: Build(t)}
	for args, want := range map[string]string{
		"md --files 0":       "--files must be at least 1",
		"md --clients 0":     "--clients must be at least 1",
		"small --per-dir -1": "--per-dir must be at least 1",
		"io --size 0":        "must be at least 1 byte",
		"md --pattern x":     "must be easy, hard or hot",
	} {
		line := strings.Fields("bench " + args + " --no-limits --results= --target")
		if _, errs, code := c.Try(append(line, t.TempDir())...); code != 2 || !strings.Contains(errs, want) {
			t.Errorf("%s: exit %d, %s; want exit 2 and %q", args, code, errs, want)
		}
	}
}

// Nodes without a metrics store must not hold up a benchmark's progress, which would raise an alert.
func TestBenchProgressLeavesNoBacklog(t *testing.T) {
	t.Parallel()
	c := Up(t, 2, "BENCHFS_METRICS_REPLICAS=1")

	// A batch that no node takes makes the backlog grow with every sample. So can a store that is still starting.
	const backlog = `benchfs_metrics_push_waiting_batches{job="benchfs-bench"}[5m]`
	waitFor(t, "a benchmark whose backlog does not only grow", func() bool {
		c.Run("bench", "md", "--files", "50", "--no-limits", "--results", "")
		out, _, _ := c.Try("query", "count_over_time("+backlog+") - last_over_time("+backlog+") > 1")
		return strings.Contains(out, "benchfs-bench")
	})
}

// A benchmark removes only the files it created, and its report lists the configuration.
func TestBenchRemovesOnlyItsFiles(t *testing.T) {
	t.Parallel()
	c := Up(t, 1, "BENCHFS_STORAGE_CHUNK_SIZE=65536")
	c.Run("mkdir", "-p", "/home/mine", "/taken/0/mine")
	md := []string{"bench", "md", "--files", "5", "--no-limits", "--results", "", "--dir"}
	out := c.Run(append(md, "/home")...)
	out += c.Run("bench", "io", "--size", "1M", "--transfer", "4K", "--block", "4K", "--no-limits", "--results",
		"", "--dir", "/")
	for _, want := range []string{
		"replicas 1 chunk size 65536 transport tcp short-circuit reads", "server version", "transfer 4096 block 4096",
	} {
		if !strings.Contains(strings.Join(strings.Fields(out), " "), want) {
			t.Errorf("no %q in\n%s", want, out)
		}
	}
	if _, errs, code := c.Try(append(md, "/taken")...); code != 1 ||
		!strings.Contains(errs, "/taken/0 already exists") {
		t.Errorf("existing work directory: exit %d, %s", code, errs)
	}
	if got, want := strings.Join(strings.Fields(c.Run("find", "/")), " "),
		"/ /home /home/mine /taken /taken/0 /taken/0/mine"; got != want {
		t.Errorf("remaining paths: %s, want %s", got, want)
	}
}

// A node failure aborts the benchmark even if the clients do not need that node. Once the node is
// marked down, the degraded cluster can be benchmarked.
func TestBenchNodeFailure(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=2")
	dead := (findLeader(t, c) + 1) % 3
	var out, errs strings.Builder
	cmd := c.Command("bench", "md", "--files", "100000", "--depth", "1", "--no-limits", "--results", "")
	cmd.Stdout, cmd.Stderr = &out, &errs
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = cmd.Process.Kill() }()
	waitFor(t, "the benchmark's directory", func() bool { return c.Run("ls", "/") != "" })
	c.Kill(dead)
	waitErr := cmd.Wait()
	if cmd.ProcessState.ExitCode() != 1 || out.Len() > 0 ||
		!strings.Contains(errs.String(), fmt.Sprintf("node%d is unreachable", dead)) {
		t.Errorf("%v, printed %q and\n%s", waitErr, &out, &errs)
	}
	waitFor(t, "the node to be down", func() bool { return strings.Contains(c.Status(), " down ") })
	c.runBench("write read_cold read_again read_hot", "io", "--size", "1M", "--transfer", "64K", "--no-limits")
}

// 'bench matrix' starts and stops a cluster for each case.
func TestBenchMatrix(t *testing.T) {
	t.Parallel()
	c := &Cluster{t: t, bin: Build(t), env: []string{"XDG_STATE_HOME=" + t.TempDir()}}
	dir := t.TempDir()
	file := filepath.Join(t.TempDir(), "m.toml")
	text := fmt.Sprintf(`bench = ["io", "--size", "1M", "--transfer", "64K", "--no-limits"]
rounds = 1
dir = %q
port = %d
[[case]]
name = "a"
nodes = 1
[[case]]
name = "b"
nodes = 1
args = ["--depth", "1"]
env = { BENCHFS_STORAGE_CHUNK_SIZE = "1048576" }
`, dir, ports.Reserve(t))
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	page := filepath.Join(t.TempDir(), "m.html")
	if out := c.Run("bench", "matrix", file, "--html", page); !strings.Contains(out, "b (new) against a (old)") ||
		!strings.Contains(out, "io easy read_hot") {
		t.Error(out)
	}
	if text, err := os.ReadFile(page); err != nil || strings.Count(string(text), `class="run"`) != 2 ||
		!strings.Contains(string(text), "<td>chunk size<td>4 MiB<td>1 MiB") {
		t.Errorf("HTML report does not contain both cases: %v\n%s", err, text)
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
		t.Errorf("leftover cluster files: %v, %v", left, err)
	}
	if out := c.Run("bench", "report"); strings.Count(out, "io easy, ") != 2 {
		t.Errorf("want two saved runs, got:\n%s", out)
	}
}

// BenchmarkSmallFiles compares storing small files in chunks with inlining them in the metadata. An
// xattr of the same size models inline data, because it needs the same commands.
func BenchmarkSmallFiles(b *testing.B) {
	f := Up(b, 1).Client()
	for _, size := range []int{256, 3901} {
		data := make([]byte, size)
		for _, inline := range []bool{false, true} {
			where := map[bool]string{false: "chunks", true: "metadata"}[inline]
			dir := fmt.Sprintf("/%d-%s", size, where)
			if err := f.Mkdir(dir, 0o755); err != nil {
				b.Fatal(err)
			}
			var created atomic.Int64
			b.Run(fmt.Sprintf("write/bytes=%d/%s", size, where), func(b *testing.B) {
				runParallel(b, func() error {
					name := fmt.Sprintf("%s/%d", dir, created.Add(1))
					file, err := f.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
					if err != nil {
						return err
					}
					if inline {
						err = f.Setxattr(name, "user.data", data, 0)
					} else {
						_, err = file.Write(data)
					}
					return errors.Join(err, file.Close())
				})
			})
			b.Run(fmt.Sprintf("read/bytes=%d/%s", size, where), func(b *testing.B) {
				runParallel(b, func() error {
					name := fmt.Sprintf("%s/%d", dir, 1+rand.Int64N(created.Load()))
					var got []byte
					var err error
					if inline {
						got, err = f.Getxattr(name, "user.data")
					} else {
						got, err = f.ReadFile(name)
					}
					if err == nil && len(got) != size {
						err = io.ErrUnexpectedEOF
					}
					return err
				})
			})
		}
	}
}

// runParallel calls do b.N times from 64 goroutines.
func runParallel(b *testing.B, do func() error) {
	b.Helper()
	b.SetParallelism(64 / runtime.GOMAXPROCS(0))
	b.RunParallel(func(pb *testing.PB) {
		for pb.Next() {
			if err := do(); err != nil {
				b.Error(err)
				return
			}
		}
	})
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "files/s")
}

// BenchmarkMemory reports a node's RSS before and after creating b.N empty files. Run it with
// -benchtime=1000000x.
func BenchmarkMemory(b *testing.B) {
	c := Up(b, 1)
	f := c.Client()
	idle := c.residentMB(0)
	const perDir = 10000
	for created := 0; created < b.N; {
		dir := fmt.Sprint("/", created/perDir)
		if err := f.Mkdir(dir, 0o755); err != nil {
			b.Fatal(err)
		}
		names := make([]string, min(perDir, b.N-created))
		for i := range names {
			names[i] = fmt.Sprint("file.", i)
		}
		n, err := f.CreateMany(dir, names, 0o644)
		if err != nil {
			b.Fatal(err)
		}
		created += n
	}
	b.StopTimer()
	if u, err := f.Statfs(); err != nil || u.Inodes <= int64(b.N) {
		b.Fatalf("%d inodes after %d creates: %v", u.Inodes, b.N, err)
	}
	b.ReportMetric(idle, "MB-idle")
	b.ReportMetric(c.residentMB(0), "MB-with-files")
}

// residentMB returns the RSS of node i and its metrics store in MB.
func (c *Cluster) residentMB(i int) float64 {
	waitFor(c.t, "the metrics store", func() bool {
		_, _, code := c.Try("query", "1")
		return code == 0 && len(proctree.List(c.PID(i))) > 1
	})
	return float64(proctree.ResidentBytes(proctree.List(c.PID(i)))) / 1e6
}
