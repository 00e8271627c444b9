package e2e

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/jobreport"
)

// profileJob runs a job on two new mounts, and returns its report and the profiles.
func (c *Cluster) profileJob(t *testing.T, job func(a, b string) error) (r jobreport.Report, profiles []string) {
	t.Helper()
	c = &Cluster{Servers: c.Servers, t: t, bin: c.bin, env: c.env} // the mounts belong to t
	dir := t.TempDir()
	profiles = []string{dir + "/a", dir + "/b"}
	a, b := c.MountForeground("--profile", profiles[0]), c.MountForeground("-o", "profile="+profiles[1])
	mustSucceed(t, job(a.Dir, b.Dir))
	for _, m := range []*Mount{a, b} {
		// A process that a parallel test is starting holds our files until it calls exec.
		waitFor(t, "the unmount", func() bool {
			_, _, code := c.Try("umount", m.Dir)
			return code == 0
		})
	}
	parseJSON(t, c.Run(append([]string{"report", "--json"}, profiles...)...), &r)
	t.Log(c.Run(append([]string{"report"}, profiles...)...))
	return r, profiles
}

// repeatOnFile opens a file, and calls step at least n times and for at least half a second.
func repeatOnFile(name string, flag, n int, step func(*os.File) error) error {
	f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE|flag, 0o644)
	if err != nil {
		return err
	}
	for i, start := 0, time.Now(); err == nil && (i < n || time.Since(start) < time.Second/2); i++ {
		err = step(f)
	}
	return errors.Join(err, f.Close())
}

func writeLogLine(f *os.File) error { return writeText(f, "step 1000: loss 0.25\n") }

// contendForLock makes two threads on each mount take turns with a lock.
func contendForLock(name string, flags int) func(a, b string) error {
	return func(a, b string) error {
		var workers errgroup.Group
		for _, dir := range []string{a, a, b, b} {
			workers.Go(func() error {
				runtime.LockOSThread() // the mount recognizes a poller by its thread
				defer runtime.UnlockOSThread()
				return repeatOnFile(dir+name, 0, 5, func(f *os.File) error {
					err := unix.Flock(int(f.Fd()), unix.LOCK_EX|flags)
					for end := time.Now().Add(time.Minute); (err == unix.EAGAIN || err == unix.EINTR) &&
						time.Now().Before(end); {
						time.Sleep(5 * time.Millisecond)
						err = unix.Flock(int(f.Fd()), unix.LOCK_EX|flags)
					}
					time.Sleep(30 * time.Millisecond) // the critical section
					return errors.Join(err, unix.Flock(int(f.Fd()), unix.LOCK_UN))
				})
			})
		}
		return workers.Wait()
	}
}

const checkpointBytes, sampleFiles, sampleBytes = 8 << 20, 120, 1000

// runHealthyJob does in moderation what each finding is about.
func runHealthyJob(a, b string) error {
	errs := []error{os.Mkdir(a+"/data", 0o755)}
	for i := range sampleFiles {
		errs = append(errs, os.WriteFile(fmt.Sprint(a, "/data/", i), make([]byte, sampleBytes), 0o644))
	}
	f, err := os.Create(a + "/model.tmp")
	if err != nil {
		return err
	}
	_, err = f.Write(make([]byte, checkpointBytes))
	errs = append(errs, err, f.Sync())
	for range 100 {
		errs = append(errs, unix.Flock(int(f.Fd()), unix.LOCK_EX), unix.Flock(int(f.Fd()), unix.LOCK_UN))
	}
	errs = append(errs, f.Close(), os.Rename(a+"/model.tmp", a+"/<b>model"))
	_, err = os.ReadFile(b + "/<b>model")
	return errors.Join(append(errs, err)...)
}

func checkHealthyReport(t *testing.T, c *Cluster) {
	r, profiles := c.profileJob(t, runHealthyJob)

	// The job does nothing but I/O, so it has a finding.
	absent := []string{"tiny-writes", "tiny-reads", "fsync", "locks", "source", "network", "drain"}
	isWrong := func(c jobreport.Cause) bool { return slices.Contains(absent, c.Kind) }
	if causes := slices.Concat(r.Nodes[0].Causes, r.Nodes[1].Causes); slices.ContainsFunc(causes, isWrong) {
		t.Errorf("causes %+v", causes)
	}
	if len(r.Findings) == 0 || len(r.Notes) != 0 || len(r.Disks) != len(c.Servers) {
		t.Errorf("findings %+v, notes %q, disks %+v", r.Findings, r.Notes, r.Disks)
	}
	if r.WriteBytes != checkpointBytes+sampleFiles*sampleBytes || r.ReadBytes < checkpointBytes ||
		r.Metadata < sampleFiles {
		t.Errorf("%+v, %d metadata requests", r.Traffic, r.Metadata)
	}
	if !slices.ContainsFunc(r.Files, func(e jobreport.Entry) bool {
		return e.Path == "/<b>model" && e.Nodes == 2 && e.WriteBytes == checkpointBytes
	}) || !slices.ContainsFunc(r.Directories, func(e jobreport.Entry) bool {
		return e.Path == "/data" && e.WriteBytes == sampleFiles*sampleBytes
	}) {
		t.Errorf("files %+v, directories %+v", r.Files, r.Directories)
	}
	if s := r.Sizes[2]; s.Below != 4096 || s.Writes != sampleFiles {
		t.Errorf("request sizes %+v", r.Sizes)
	}
	page := filepath.Join(t.TempDir(), "job.html")
	c.Run("report", profiles[0], "--html", page)
	if text := readFile(t, page); !strings.Contains(text, "Share of the waiting") ||
		!strings.Contains(text, "/&lt;b&gt;model") {
		t.Errorf("page:\n%s", text)
	}
}

func checkFirstFinding(t *testing.T, r jobreport.Report, kind, where string) {
	t.Helper()
	if len(r.Findings) == 0 || r.Findings[0].Kind != kind || !slices.Equal(r.Findings[0].Where, []string{where}) {
		t.Fatalf("findings %+v, want %s in %s first", r.Findings, kind, where)
	}
}

func TestReportNamesPlantedProblem(t *testing.T) {
	NeedMount(t)
	secret := filepath.Join(t.TempDir(), "secret") // the disk statistics then need credentials
	mustSucceed(t, os.WriteFile(secret, []byte("sixteen bytes at least"), 0o600))
	c := Up(t, 3, "BENCHFS_NETWORK_SECRET_FILE="+secret, "BENCHFS_SECRET_FILE="+secret)
	t.Run("healthy", func(t *testing.T) { checkHealthyReport(t, c) })
	for _, tt := range []struct {
		kind, file string
		job        func(a, b string) error
	}{
		{"tiny-writes", "/log", func(a, _ string) error { return repeatOnFile(a+"/log", 0, 20_000, writeLogLine) }},
		{"tiny-reads", "/index", func(a, _ string) error {
			return errors.Join(os.WriteFile(a+"/index", make([]byte, 8192), 0o644),
				repeatOnFile(a+"/index", 0, 5000, func(f *os.File) error {
					_, err := f.ReadAt(make([]byte, 8), 16)
					return err
				}))
		}},
		{"fsync", "/journal", func(a, _ string) error {
			return repeatOnFile(a+"/journal", 0, 100, func(f *os.File) error {
				return errors.Join(writeLogLine(f), f.Sync())
			})
		}},
		{"fsync", "/o_dsync", func(a, _ string) error {
			return repeatOnFile(a+"/o_dsync", unix.O_DSYNC, 100, writeLogLine)
		}},
		{"locks", "/blocking", contendForLock("/blocking", 0)},
		{"locks", "/polling", contendForLock("/polling", unix.LOCK_NB)},
	} {
		t.Run(tt.kind+tt.file, func(t *testing.T) {
			r, _ := c.profileJob(t, tt.job)
			checkFirstFinding(t, r, tt.kind, tt.file)
		})
	}
}

func TestReportNamesSlowDisk(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 3)
	slow := (findLeader(t, c) + 1) % 3
	c.env = append(c.env, "BENCHFS_FAILPOINTS=chunk.data.before-write=sleep(200ms)")
	c.Kill(slow)
	c.Start(slow)
	waitFor(t, "the restart", func() bool {
		resp, err := http.Get("http://" + c.HTTP[slow] + "/readyz")
		return err == nil && resp.Body.Close() == nil && resp.StatusCode == http.StatusOK
	})
	r, profiles := c.profileJob(t, func(a, _ string) error {
		var writers errgroup.Group
		writers.SetLimit(4)
		for i := range 120 {
			writers.Go(func() error { return os.WriteFile(fmt.Sprint(a, "/", i), make([]byte, 32<<10), 0o644) })
		}
		return writers.Wait()
	})
	if len(r.Disks) != 3 || r.Disks[0].Node != fmt.Sprint("node", slow) || r.Disks[1].Slow != "" {
		t.Fatalf("disks %+v, want only that of node%d to be slow", r.Disks, slow)
	}
	checkFirstFinding(t, r, "disk", "/")
	if want := r.Disks[0].Node + ":" + r.Disks[0].Dir + " is slow"; !strings.Contains(r.Findings[0].Evidence, want) {
		t.Errorf("evidence %q, want %q", r.Findings[0].Evidence, want)
	}

	expectNote := func(c *Cluster, want string) {
		t.Helper()
		if out := c.Run("report", profiles[0]); !strings.Contains(out, want) || strings.Contains(out, "is slow") {
			t.Errorf("want the note %q and no slow disk in:\n%s", want, out)
		}
	}
	c.Kill(slow)
	expectNote(c, fmt.Sprintf("disks of node%d were not checked", slow))
	c.Kill((slow + 1) % 3)
	c.Kill((slow + 2) % 3)
	expectNote(c, "cluster was not reachable")
	expectNote(Up(t, 1), "ran on another cluster")
}

func TestProfileFile(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	dir, other := t.TempDir(), t.TempDir()
	mustSucceed(t, os.Symlink(dir, other+"/link"))
	for profile, want := range map[string]string{
		dir + "/p":           "under the mount point",
		other + "/link/p":    "under the mount point",
		other + "/missing/p": "no such file",
		other:                "not a regular file",
	} {
		if _, errs, code := c.Try("mount", dir, "--profile", profile); code != 1 || !strings.Contains(errs, want) {
			c.Try("umount", dir)
			t.Errorf("mount --profile %s: exit %d, %q; want %q", profile, code, errs, want)
		}
	}
	if _, errs, code := c.Try("report", c.Dir+"/node0.toml"); code != 1 ||
		!strings.Contains(errs, "node0.toml: not a profile") {
		t.Errorf("report on another file: exit %d, %q", code, errs)
	}

	m := c.MountForeground("--profile", other+"/p")
	mustSucceed(t, os.WriteFile(m.Dir+"/early", []byte("x"), 0o644))
	waitFor(t, "the running mount's profile", func() bool {
		return strings.Contains(readFile(t, other+"/p"), "/early")
	})
	if out := c.Run("report", other+"/p"); !strings.Contains(out, "last seconds of") {
		t.Errorf("report on a running mount:\n%s", out)
	}
	mustSucceed(t, os.WriteFile(m.Dir+"/late", []byte("x"), 0o644))
	m.cleanup() // SIGTERM
	var r jobreport.Report
	parseJSON(t, c.Run("report", "--json", other+"/p"), &r)
	if r.WriteBytes != 2 || len(r.Notes) != 0 {
		t.Errorf("after SIGTERM: %+v, notes %q", r.Traffic, r.Notes)
	}
}
