package e2e

import (
	"bytes"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/tier"
)

const (
	// With fullDisk, a node accepts only writes so small that they go to its journal.
	fullDisk  = "chunk.data.before-write=error(ENOSPC)"
	slowWrite = "chunk.data.before-write=sleep(20ms)"

	shortSessions = "BENCHFS_CLUSTER_SESSION_TIMEOUT=5s"
)

func installStore(t *testing.T, dir string) string {
	mustSucceed(t, os.WriteFile(dir+"/store.py", []byte(readFile(t, "testdata/store.py")), 0o644))
	return dir + "/store.py"
}

// Each command exits with 0, like a program that has seen no error or has ignored that of close.
func TestLostChangesFailTheJob(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	const prelude = `store() { /usr/bin/python3 $H/store.py "$@"; }
		mount=$(grep -la -e "--supervise[d].--server.*$TMPDIR" /proc/[0-9]*/cmdline | cut -d/ -f3)
		`
	for _, tt := range []struct {
		name, failpoints, env, flags, script string
		long                                 bool
		want                                 []string // patterns of lines in the job's list of files
		check                                string   // a script that runs after the job
	}{
		{
			name: "full disk", failpoints: fullDisk,
			script: `save() { fails closing dd if=/dev/urandom of=$1 bs=64k count=1; }
				mkdir tmp; save tmp/part; mv tmp/part tmp/renamed; mv tmp step
				save removed; cp removed copy; rm removed
				save rewritten; echo 1 >rewritten; await "grep -q 'job will fai[l]' $H/log"
				mkdir shards; save shards/0; save model.tmp; benchfs mv /shards /done; benchfs mv /model.tmp /final
				save model.tmp; benchfs mv /model.tmp /next
				truncate -s 64k unmapped mapped; store unmapped
				store mapped "touch $H/ready; sleep 100" & await "[ -e $H/ready ]"`,
			want: []string{
				"/step/renamed.*buffered writes.*no space", "/removed.*buffered", "/rewritten.*buffered",
				"/unmapped.*mmap.*no space", "/mapped.*mmap.*no space", "/done/0.*buffered", "/final.*buffered",
				"/next.*buffered",
			},
		},
		{
			name: "stage-out", failpoints: fullDisk, flags: "--stage-out out:/out",
			script: `mkdir -p out; truncate -s 64k out/array; store out/array; echo 1 >out/marker`,
			want:   []string{"/out/array.*mmap"}, check: "test ! -e out/marker && test ! -e out/array",
		},
		{
			name: "late report", long: true, flags: "--drain out:/out",
			failpoints: fullDisk + ";mount.loss.before-report=sleep(10s)",
			script: `truncate -s 64k out/array; store out/array & await "grep -q 'job will fai[l]' $H/log"
				echo 1 >out/marker; timeout 5 benchfs drain wait || true; wait $!`,
			want: []string{"/out/array.*mmap"}, check: "test ! -e out/marker",
		},
		{
			name: "failed fetch", failpoints: fullDisk, flags: "--attach in:/in:rw",
			script: `store in/array`,
			want:   []string{"/in/array.*mmap"},
		},
		{
			name: "quota", long: true,
			script: `truncate -s 64k array; head -c 2M /dev/zero >filler
				await "! dd if=/dev/zero of=filler bs=1 count=1 conv=notrunc oflag=sync"; store array`,
			env:  "BENCHFS_JOB=limited BENCHFS_CLUSTER_LIMIT='job limited bytes=1M'",
			want: []string{"/array.*mmap.*quota"},
		},
		{
			name: "conflict", long: true, failpoints: "mount.queue.before-commit=sleep(200ms)",
			env: "BENCHFS_CLUSTER_SESSION_TIMEOUT=60s",
			script: `mkdir d; touch $(seq -f d/%g 30); sync d; cd $H
				/usr/bin/python3 -c "import os; os.unlink('fs/d/1'); os.kill($mount, 19)"
				benchfs put in/a /d/1; kill -CONT $mount`,
			want: []string{"/d/1.*metadata changes"},
		},
		{
			name: "expired session", long: true, failpoints: "mount.buffer.age=error(EAGAIN)",
			env: "BENCHFS_CLUSTER_SESSION_TIMEOUT=5s",
			script: `cd $H; truncate -s 64k fs/array; mkdir other; benchfs mount other; mkfifo paused taken
				(cat paused; flock other/lock true; benchfs umount other; kill -CONT $mount; echo >taken) &
				exec 9>fs/lock; flock 9
				store fs/array "exec 3>paused 4<>taken >fs/log; echo 1; kill -STOP $mount; exec 3>&-; read x <&4"`,
			want: []string{"/array.*mmap.*lock", "/log.*buffered writes.*lock"},
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if tt.long {
				tier.Require(t, tier.Long)
			}
			j := newLocalJob(t)
			installStore(t, j.dir)
			sh(t, j.dir, "head -c 64k /dev/urandom >in/array")
			env := tt.env + " BENCHFS_FAILPOINTS='" + tt.failpoints + "'"
			j.startScript(env, tt.flags, prelude+tt.script+"; echo 0 >$H/code")
			_, list, _ := strings.Cut(j.wait(1), "check these files")
			j.expect("code", "0")
			for _, pattern := range tt.want {
				if !regexp.MustCompile(pattern).MatchString(list) {
					t.Errorf("no file matches %q", pattern)
				}
			}
			sh(t, j.dir, tt.check)
		})
	}
}

// The loss is on a host other than the coordinator's, and the job has no results.
func TestLostChangesFailAllCopies(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJob(t)
	all := j.startAll("export BENCHFS_FAILPOINTS='" + fullDisk + "'; " + byAddress + `-- sh -c '
		[ $BENCHFS_NODE_RANK != 2 ] || dd if=/dev/urandom of=$BENCHFS_MOUNT/shard bs=64k count=1 || :'`)
	j.expectExit(1, "", all...)
	j.home.expect("log0", "/shard")
	j.home.expect("log0", "buffered writes were lost")
	j.expectClean()
}

// Neither a write that the program has seen fail nor a slow writeback is a loss.
func TestJobWithoutLostChangesSucceeds(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	installStore(t, j.dir)
	const env = "BENCHFS_FAILPOINTS='chunk.data.before-write=2*error(ENOSPC);chunk.change.admitted=sleep(20ms)'"
	j.startScript(env, "", `
		fails "No space" dd if=/dev/urandom of=refused bs=64k count=1 oflag=direct
		truncate -s 512k array; /usr/bin/python3 $H/store.py array`)
	j.wait(0)
}

// startStore runs store.py on a new file of 64 modified pages. The program keeps them mapped until exit is called.
func startStore(t *testing.T, name string) (exit func()) {
	sh(t, "/", "truncate -s 512k "+name)
	return startStoreInExisting(t, name)
}

func startStoreInExisting(t *testing.T, name string) (exit func()) {
	cmd := exec.Command("/usr/bin/python3", installStore(t, t.TempDir()), name, "echo; cat")
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	mustSucceed(t, inErr, outErr, cmd.Start())
	exit = func() {
		_ = in.Close()
		_ = cmd.Wait() // it may have been called before
	}
	t.Cleanup(exit)
	_, err := out.Read(make([]byte, 1))
	mustSucceed(t, err)
	return exit
}

func TestEndOfMountStoresMappedPages(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	for _, end := range []string{"benchfs umount", "signal", "detach"} {
		t.Run(end, func(t *testing.T) {
			t.Parallel()
			c := Up(t, 1, "BENCHFS_FAILPOINTS="+slowWrite)
			m := c.MountForeground()
			exit := startStore(t, m.Dir+"/array")
			switch end {
			case "benchfs umount":
				exit()
				c.Run("umount", m.Dir)
			case "signal":
				mustSucceed(t, m.Process.Signal(syscall.SIGTERM))
			case "detach":
				exit()
				_, err := os.Stat(m.Dir + "/absent") // by its response, the mount has seen a writeback
				mustSucceed(t, m.Detach())
				if !os.IsNotExist(err) {
					t.Error(err)
				}
			}
			<-m.Exited

			// Nothing can delay a detach, so there it is enough to report the loss.
			if end == "detach" && m.Status == 1 && strings.Contains(c.Run("events"), "/array") {
				return
			}
			data, err := c.Client().ReadFile("/array")
			if n := bytes.Count(data, []byte("x")); err != nil || n != 64 || m.Status != 0 {
				t.Errorf("%d of 64 stores are in the file (%v), and the exit status is %d", n, err, m.Status)
			}
		})
	}
}

// The mount needs no cluster to name the file.
func TestUnmountNamesFileLostInOutage(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	tier.Require(t, tier.Long)
	c := Up(t, 1)
	m := c.MountForeground("-o", "timeout=2")
	exit := startStore(t, m.Dir+"/array")
	c.Kill(0)
	exit()
	if _, errs, code := c.Try("umount", m.Dir); code != 1 || !strings.Contains(errs, `"/array"`) {
		t.Errorf("benchfs umount: exit %d, %q", code, errs)
	}
}

// A mount that is killed, or exits while it is cut off, cannot announce anything itself.
func testVanishedWriterAlert(r *ruleTest) {
	NeedMount(r.T)
	c := r.up(1, "", shortSessions)
	testVanishedWriter(r.T, c, func(name string) {
		file, err := os.Create(name)
		r.check(err)
		r.Cleanup(func() { _ = file.Close() })
		r.check(file.Sync())
		_, err = file.WriteString("buffered")
		r.check(err)
	})
	r.awaitFiring("BenchFSClientTimedOut", "")
	if text, _ := c.Get(0, "/metrics"); !strings.Contains(text, "benchfs_cluster_lost_changes_total 0\n") {
		r.Error("a possible loss counts as a certain one")
	}
	r.awaitClear("BenchFSClientTimedOut")
}

// A store into a mapping needs no delegation, so the leader has no sign of it.
func TestLeaderAnnouncesVanishedMapping(t *testing.T) {
	tier.Require(t, tier.Long)
	NeedMount(t)
	t.Parallel()
	testVanishedWriter(t, Up(t, 1, shortSessions), func(name string) { startStoreInExisting(t, name) })
}

// testVanishedWriter kills a mount once modify has changed an existing file in it.
func testVanishedWriter(t *testing.T, c *Cluster, modify func(name string)) {
	fsys := c.Client()
	mustSucceed(t, fsys.WriteFile("/file", make([]byte, 512<<10), 0o644), fsys.Close())
	m := c.MountForeground()
	modify(m.Dir + "/file")
	mustSucceed(t, m.Process.Kill())
	<-m.Exited
	mustSucceed(t, m.Detach())

	deadline := time.Now().Add(time.Minute)
	for !strings.Contains(c.Run("events"), "may have lost changes") {
		if time.Now().After(deadline) {
			t.Fatalf("the events are %s", c.Run("events"))
		}
		time.Sleep(time.Second)
	}
}

func testLostChangesAlert(r *ruleTest) {
	NeedMount(r.T)
	c := r.up(2, fullDisk)
	m := c.MountForeground()
	r.awaitFiring("BenchFSChangesLost", "", func() {
		sh(r.T, m.Dir, "dd if=/dev/urandom of=shard bs=64k count=1 || :")
	})
	if _, errs, code := c.Try("umount", m.Dir); code != 1 || !strings.Contains(errs, `"/shard": buffered writes`) {
		r.Errorf("benchfs umount: exit %d, %q", code, errs)
	}
	<-m.Exited
	for node := range 2 {
		if events, _ := c.Get(node, "/status/events"); !strings.Contains(events, `has lost changes of \"/shard\"`) {
			r.Errorf("the events of node %d are %s", node, events)
		}
	}
	r.awaitClear("BenchFSChangesLost")
}
