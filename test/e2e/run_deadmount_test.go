package e2e

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/tier"
)

// findOwn defines a shell function that prints the ID of a local job's process with a subcommand.
const findOwn = `own() {
	for p in $(pgrep -f "^[^ ]*benchfs $1"); do ! grep -qaF "TMPDIR=$TMPDIR" /proc/$p/environ || echo $p; done
}
`

// The command ignores the fault, changes the results by another way, and exits with 0 once it is told to.
func TestEndOfMountStopsTheJob(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	for _, tt := range []struct{ name, fault, want string }{
		{"mount killed", "kill -9 $(own mount)", "node0: its mount has died"},
		{"agent killed", "kill -9 $(own agent)", "node0: its mount has died with its agent"},
		{"unmounted", "fusermount3 -uz $H/fs", "/fs was unmounted during the job"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			j := newLocalJob(t)
			j.startScript("", "--drain out:/out --grace 1m", findOwn+`echo 1 | tee out/a out/b; benchfs drain wait
				cd $H; echo 2 >b; trap stopped=1 TERM; set +x; `+tt.fault+`
				until [ "$stopped" ]; do sleep 0.05 || :; done
				touch fs/bare || :; await "benchfs ls /" # the daemon restarts with its agent
				benchfs put b /out; benchfs drain wait || echo wait $?`)
			j.wait(interrupted)
			j.expect("log", tt.want+"; stopping the command")
			j.expect("log", "\nwait 1")
			if got := listContents(t, j.dir+"/out"); got != "a=1 b=1 ~partial/b=2" {
				t.Errorf("the destination holds %s", got)
			}

			// No permission stops root, but the next job must not hide what it has written.
			if os.Geteuid() == 0 && tt.name == "unmounted" {
				j.run(1, "benchfs run --mount fs -- true")
				j.expect("log", `is not empty (found "bare")`)
			}
			if os.Remove(j.dir+"/fs/bare") == nil && (os.Geteuid() != 0 || tt.name != "unmounted") {
				t.Error("a file has landed in the bare mount point")
			}
			j.startScript("", "--drain out:/out", `[ "$(cat out/* | xargs)" = "1 1" ]`)
			j.wait(0)
		})
	}
}

// The command exits with 0 before any ping can have noticed. Its last files are still queued in the mount.
func TestMountKilledAsCommandExits(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	for _, victim := range []string{"mount", "agent"} {
		t.Run(victim, func(t *testing.T) {
			j := newLocalJob(t)
			j.startScript("", "--stage-out out:/out", findOwn+`trap "" TERM; victim=$(own `+victim+`)
				mkdir -p out; echo 1 >out/synced; sync out/synced out; exec 3>out/new 4>scratch; kill -9 $victim`)
			j.wait(interrupted)
			j.expect("log", "'/out/new': may be missing or incomplete")
			j.expect("log", "'/scratch': may be missing or incomplete")
			sh(t, j.dir, "grep -w new out/benchfs-partial-*/benchfs-missing.txt")
			if got := listContents(t, j.dir+"/out"); got != "~partial/synced=1" {
				t.Errorf("the destination holds %s", got)
			}
		})
	}
}

const overSSH = "exec benchfs run --hosts h1,h2,h3 --scratch $SCRATCH --mount $TMPDIR/fs "

func TestMountKilledInNotification(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJob(t)
	program, err := os.ReadFile("testdata/stuck_mount.py")
	mustSucceed(t, err, hosts.WriteFile(j.Home+"/stuck.py", string(program)))
	j.expectExit(interrupted, "the mount has exited", j.start(0, 0, overSSH+"-- /usr/bin/python3 stuck.py"))
	j.home.expect("log0", "h1: its mount has died")
	j.expectClean()
}

func TestAbortedConnectionStopsTheJob(t *testing.T) {
	tier.Require(t, tier.Long)
	j := newPerNodeJob(t)
	all := j.startAll(byDirectory + ignoreFailedSave)
	j.awaitOutput("started", all...)

	// The descriptor keeps the mount in place, so that MNT_FORCE only aborts its connection.
	mustSucceed(t, j.Hosts[1].RunAsRoot(fmt.Sprintf(`/usr/bin/python3 -c 'import ctypes, os
os.open("%s/fs", os.O_PATH); ctypes.CDLL(None).umount2(b"%[1]s/fs", 1)'`, j.Temp)))
	j.expectExit(interrupted, "rank1: the FUSE connection of its mount was aborted", all...)
	j.expectClean()
}

// The task on h2 does not descend from the command.
func TestOOMKillerPrefersTasks(t *testing.T) {
	j := newPerNodeJob(t)
	mustSucceed(t, hosts.WriteFile(j.Home+"/task", `: >$TMPDIR/fs/$1
		until grep -x 1000 /proc/$$/oom_score_adj; do [ $1 = remote ]; sleep 0.1; done
		for p in $(pgrep -f "^[^ ]*benchfs( agent| mount|d --supervised)"); do
			[ $(cat /proc/$p/oom_score_adj) != 1000 ]; echo spared
		done`))
	j.expectExit(0, "spared", j.start(0, 0, overSSH+"-- sh -ec 'sh -e task local; ssh h2 sh -e task remote'"))
}

// Each host runs eight busy ranks, which ignore all errors, and the mount of the second is killed under them.
func TestKilledMountUnderEightRanks(t *testing.T) {
	tier.Require(t, tier.Long)
	const numRanks = 3 * 8
	j := newPerNodeJob(t)
	mustSucceed(t, hosts.WriteFile(j.Home+"/rank", `for i in $(seq 100000); do
		name=$BENCHFS_NODE_RANK-$1.$i
		if printf $name >$BENCHFS_MOUNT/out/$name; then echo $name >>closed; fi
		[ $i != 3 ] || echo $name >>busy
		sleep 0.1
	done 2>/dev/null`))
	all := j.startAll(byDirectory + `--drain out:/out -- sh -ec 'trap : TERM; seq 8 | xargs -P8 -n1 sh -e rank || :'`)
	j.home.await("all ranks", func() bool { return len(strings.Fields(j.home.read("busy"))) == numRanks })
	j.Hosts[1].Signal(hosts.Mount, syscall.SIGKILL)
	j.expectExit(interrupted, "rank1: its mount has died", all...)

	// Each file that a rank has closed is whole at the destination or among the survivors, or is that node's and named.
	survivors := regexp.MustCompile(`out/benchfs-partial-[\w-]+`).FindString(j.readLog(0))
	missing := j.home.read(survivors + "/benchfs-missing.txt")
	for name := range strings.FieldsSeq(j.home.read("closed")) {
		isSaved := j.home.read("out/"+name) == name || j.home.read(survivors+"/"+name) == name
		isNamed := regexp.MustCompile(regexp.QuoteMeta(name) + `\b`).MatchString(missing)
		if !isSaved && (!isNamed || name[0] != '1') {
			t.Errorf("%s is not saved; named: %t", name, isNamed)
		}
	}
	j.expectClean()
}
