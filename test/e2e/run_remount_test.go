package e2e

import (
	"context"
	"fmt"
	"os"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/hosts"
	"github.com/benchfs/benchfs/test/sandbox"
	"github.com/benchfs/benchfs/test/tier"
)

// keepBuffered is the environment of a job whose mount flushes only when it must.
const keepBuffered = "BENCHFS_FAILPOINTS='mount.buffer.age=error(EIO)'"

// playMountKills runs testdata/remount.py as an ordinary user, and checks what the job says about its losses.
func playMountKills(t *testing.T, env, rounds string, wantStatus int) {
	sandbox.NeedRoot(t, "create namespaces")
	t.Parallel()
	site := hosts.New(t, Build(t))
	program, err := os.ReadFile("testdata/remount.py")
	mustSucceed(t, err, hosts.WriteFile(site.Home+"/remount.py", string(program)))

	seed := tier.Seed(t)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
	defer cancel()
	out, err := site.Hosts[0].Run(ctx, fmt.Sprintf(`mkdir -p set/dir; for f in open closed; do echo $f >set/dir/$f; done
		%s benchfs run --hosts h1,h2,h3 --scratch $SCRATCH --mount $TMPDIR/fs --attach set:/data --drain out:/out \
			--report job.html -- /usr/bin/python3 -u remount.py %d %s
		echo job status $?; find . -name 'benchfs-missing*' -exec cat {} +; rmdir $TMPDIR/fs`, env, seed, rounds))
	t.Log(out)
	mustSucceed(t, err)

	const reportNote = "the mount died and was restarted"
	wanted := []string{"all rounds have passed", reportNote, fmt.Sprint("job status ", wantStatus)}
	for _, m := range regexp.MustCompile(`differs (.*)`).FindAllStringSubmatch(out, -1) {
		wanted = append(wanted, "'"+m[1]+"': its last changes were not stored")
	}
	for _, text := range wanted {
		if !strings.Contains(out, text) {
			t.Errorf("the output lacks %q", text)
		}
	}
	if name := regexp.MustCompile(`'/out/(synced|agent|stuck|mapped\d+/[^a]).*`).FindString(out); name != "" {
		t.Errorf("a file that was stored counts as lost: %s", name)
	}
}

func TestKilledMountComesBack(t *testing.T) {
	tier.Require(t, tier.E2E)
	playMountKills(t, "", "synced", 0)
}

func TestKilledMountsMatchModel(t *testing.T) {
	tier.Require(t, tier.Long)
	const oldKernel = "BENCHFS_FAILPOINTS='mount.init.old-flags=error(EIO)'"
	const lossy = "sudden mapped sudden synced sudden sudden"
	t.Run("nothing lost", func(t *testing.T) { playMountKills(t, "", "stuck synced agent synced stuck", 0) })
	t.Run("losses", func(t *testing.T) { playMountKills(t, "", lossy, 1) })
	t.Run("Linux 4.18", func(t *testing.T) { playMountKills(t, oldKernel, lossy, 1) })
}

const mountCommandLine = "--control-dir"

// killNextMount waits for a mount's process, and kills it.
func (j *localJob) killNextMount() {
	j.await("a mount", func() bool { return len(j.findProcesses(mountCommandLine)) > 0 })
	j.signal(mountCommandLine, syscall.SIGKILL)
}

// The first process dies after it has mounted, and the second during the seal.
func TestMountKilledAtStartAndEnd(t *testing.T) {
	tier.Require(t, tier.Long)
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript("BENCHFS_FAILPOINTS='mount.job.mounted=sleep(3s);mount.job.sealed=sleep(3s)'", "--stage-out out",
		"echo result >a; sync a; echo finished")
	j.await("the mount", func() bool { return strings.Contains(sh(t, "/", "cat /proc/mounts"), j.dir) })
	j.killNextMount()
	j.awaitOutput("\nfinished")
	j.await("the seal", func() bool { return syscall.Removexattr(j.dir+"/fs", "user.none") == syscall.EROFS })
	j.killNextMount()
	if err := os.WriteFile(j.dir+"/fs/late", nil, 0o600); err == nil {
		t.Error("the seal has not outlived its process")
	}
	j.wait(0)
	j.expect("out/a", "result")
}

// The writer lacks the job's environment, so only the dead process has seen that it belongs to the job.
func TestKilledMountKeepsItsWriters(t *testing.T) {
	tier.Require(t, tier.Long)
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript("", "--stage-out out --linger 0", `cd $H
		BENCHFS_SECRET_FILE= setsid sh -c ': >fs/a; sync fs; echo written; exec sleep 600' &
		await "grep -q 'mount is bac[k]' log"`)
	j.awaitOutput("\nwritten")
	j.killNextMount()
	j.wait(1)
	j.expect("log", "'/a': the last file of a writer")
}

func TestMountThatKeepsDyingIsGivenUp(t *testing.T) {
	tier.Require(t, tier.Long)
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript("", "", `cd $H; echo started; await "grep -q 'restarting i[t]' log"
		while touch fs/f || ! grep -q 'giving u[p]' log; do sleep 0.1; done
		fails 'not connected' touch fs/f; echo ended`)
	j.awaitOutput("\nstarted")
	j.await("the agent to give up", func() bool {
		j.signal(mountCommandLine, syscall.SIGKILL)
		time.Sleep(200 * time.Millisecond)
		return strings.Contains(j.read("log"), "giving up")
	})
	j.wait(1)
	j.expect("log", "\nended")
	j.expect("log", "its mount has died")
	mustSucceed(t, os.Remove(j.dir+"/fs"))
}

// The shell ignores that its writes fail. The second kill checks that the job still knows of them.
func TestWritesRefusedAfterRestartFailTheJob(t *testing.T) {
	tier.Require(t, tier.Long)
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript("", "--drain out:/out", `cd out
		exec 3>ignored 4>../temporary 5>reopened 6>deleted 7>unused 8>../scratch; sync . ..; echo opened
		await "grep -q 'mount is bac[k]' $H/log"
		for fd in 3 4 5 6 8; do echo lost >&$fd || :; done
		exec 3>&- 4>&- 5>&- 6>&- 7>&- 8>&-
		mv ../temporary renamed; echo again >>reopened; rm deleted; sync . ..; echo closed
		await "grep -c 'mount is bac[k]' $H/log | grep -q 2"`)
	j.awaitOutput("\nopened")
	j.killNextMount()
	j.awaitOutput("\nclosed")
	j.killNextMount()
	j.wait(1)
	named := regexp.MustCompile(`'/\S*': incomplete`).FindAllString(j.read("log"), -1)
	if got, want := strings.Join(named, ", "), "'/out/ignored': incomplete, '/out/renamed': incomplete"; got != want {
		t.Errorf("the job says %q, want %q", got, want)
	}
	j.expect("out/reopened", "again")
}

// Each host runs eight busy ranks, and the mount of the second is killed under them.
func TestKilledMountUnderEightRanks(t *testing.T) {
	tier.Require(t, tier.Long)
	t.Run("readers", func(t *testing.T) { killMountUnderRanks(t, false) })
	t.Run("writers", func(t *testing.T) { killMountUnderRanks(t, true) })
}

func killMountUnderRanks(t *testing.T, areWriting bool) {
	const numRanks = 3 * 8
	j := newPerNodeJob(t)
	program, err := os.ReadFile("testdata/busy_rank.py")
	mustSucceed(t, err, hosts.WriteFile(j.Home+"/rank.py", string(program)),
		hosts.WriteFile(j.Home+"/set/input", strings.Repeat("sample", 10_000)))
	all := j.startAll(fmt.Sprintf(byDirectory+`--attach set:/data --drain out:/out --report job.html -- \
		sh -c 'seq 8 | xargs -P 8 -n 1 /usr/bin/python3 rank.py %t'`, areWriting))
	j.home.await("all ranks", func() bool { return len(strings.Fields(j.home.read("busy"))) == numRanks })
	j.Hosts[1].Signal(hosts.Mount, syscall.SIGKILL)
	j.awaitOutput("rank1: mount is back", 0)
	mustSucceed(t, hosts.WriteFile(j.Home+"/back", ""))

	// Whether writers lose anything depends on the instant of the kill. Only those of that node may.
	ctx, cancel := context.WithTimeout(t.Context(), commandTimeout)
	defer cancel()
	_, err = j.copies[0].Wait(ctx)
	mustSucceed(t, err)
	log := j.readLog(0) + sh(t, j.Home, "find . -name 'benchfs-missing-*' -exec cat {} +")
	status := 0
	if areWriting && strings.Contains(log, "'/out/1-") {
		status = 1
	}
	j.expectExit(status, "", all...)
	j.home.expect("log0", "the mount died and was restarted")
	if wrong := regexp.MustCompile(`'/out/([02]-|\S*last).*|No problems`).FindString(log); wrong != "" {
		t.Errorf("the job says %q", wrong)
	}

	// Each file that a rank has closed is named as lost, or is whole at the destination or among the survivors.
	closed := j.home.read("closed")
	if got := strings.Count(closed, "last"); got != numRanks {
		t.Errorf("%d ranks have finished, want %d", got, numRanks)
	}
	survivors := regexp.MustCompile(`out/benchfs-partial-[\w-]+`).FindString(log)
	for name := range strings.FieldsSeq(closed) {
		isSaved := j.home.read("out/"+name) == name || status == 1 && j.home.read(survivors+"/"+name) == name
		if !isSaved && !strings.Contains(log, "'/out/"+name+"'") {
			t.Errorf("%s is neither saved nor named", name)
		}
	}
	j.expectClean()
}
