package e2e

import (
	"fmt"
	"testing"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/tier"
)

// smallDisk gives a node 16 MiB, a quarter of what its mount may buffer.
const smallDisk = "BENCHFS_STORAGE_MAX_STORAGE_GB=0.015625"

// hostDiskMiB is the size of the file systems of openSmallSite.
const hostDiskMiB = 128

func TestDrainMakesRoom(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript(smallDisk, "--drain out:/out --report job.html", `cd out; head -c 3M /dev/urandom >$H/data
		ranks=; for r in 1 2 3 4; do (for i in 1 2 3 4; do dd if=$H/data of=$r.$i bs=1M; done) & ranks="$ranks $!"; done
		for r in $ranks; do wait "$r"; done
		for f in *; do cmp $f $H/data; done
		benchfs cluster status | grep Released; benchfs cluster status --json | grep '"released"'
		benchfs df | grep Released; await '[ $(stat -f -c %a .) -gt 3500 ]'`)
	j.wait(0)
	j.expect("log", " files released to make room; writers have waited")
	j.expect("log", "iB released (only at the destination")
	j.expect("job.html", "for space")
	sh(t, j.dir, "for f in out/*; do cmp $f data || exit; done")
}

func TestDrainCountsOnlyItsOwnFilesAsReleased(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	sh(t, j.dir, "mkdir out; head -c 300K /dev/urandom >out/old; head -c 500K /dev/urandom >in/unchanged")
	j.startScript("", "--attach in:/data:rw --drain out:/out --report job.html",
		"touch data/new; ls -l data; echo x >out/new; benchfs drain wait")
	j.wait(0)
	j.expect("log", "0 B left in this round")
	j.expect("log", "300 KiB released (only at the destination")
}

// No size limit keeps the data files from taking the whole file system.
func TestCacheGetsSpaceThatResultsHaveFreed(t *testing.T) {
	tier.Require(t, tier.Long)
	for name, mount := range map[string]string{
		"tmpfs": "mount -t tmpfs -o size=300M none disk",
		"ext4":  "truncate -s 320M b/image; mkfs.ext4 -q -b 4096 -m 0 -N 1000 b/image; mount -o loop b/image disk",
	} {
		t.Run(name, func(t *testing.T) {
			s := newEquippedSite(t)
			mustSucceed(t, s.Hosts[0].RunAsRoot("set -e; cd "+s.Home+"; mkdir disk; "+mount+"; chmod 1777 disk"))
			expectOnHost(t, s.Hosts[0], `mkdir src; head -c 20M /dev/urandom >src/data
				benchfs run --scratch disk --mount $PWD/fs --drain b/out:/out --attach src:/in -- sh -ec '
					fill() { for try in $(seq 15); do if benchfs fill "$@"; then return; fi; sleep 1; done; false; }
					for round in a b; do
						for i in $(seq 16); do cp src/data fs/out/$round$i; done
						benchfs drain wait; fill /in; cmp src/data fs/in/data
					done
					rm fs/out/b*; benchfs drain wait; fill /out/a1 /out/a2 /out/a3 /out/a4 /out/a5 /out/a6 /out/a7
					for f in fs/out/*; do cmp src/data $f; done'`)
		})
	}
}

// Each file takes more than half of the disk, so it needs the space of the one before it.
func TestDrainMakesRoomForEachKindOfWrite(t *testing.T) {
	tier.Require(t, tier.Long)
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript(smallDisk, "--drain out:/out", `cd out; head -c 10M /dev/urandom >$H/data
		dd if=$H/data of=small bs=1000
		dd if=$H/data of=appended bs=5M oflag=append
		dd if=$H/data of=direct bs=1M oflag=direct,dsync
		fallocate -l 10M allocated; dd if=$H/data of=allocated bs=1M conv=notrunc
		python3 -c 'import os, sys
while os.copy_file_range(0, 1, 1 << 30): pass' <allocated >copied
		truncate -s 10M mapped; python3 -c 'import mmap, sys
m = mmap.mmap(1, 0); m[:] = sys.stdin.buffer.read(); m.flush()' <$H/data 1<>mapped
		benchfs put $H/data /out/library
		echo >>small; truncate -s 10M small
		dd if=$H/data of=../scratch bs=1M
		for f in * ../scratch; do cmp $f $H/data; done; same`)
	j.wait(0)
}

// When the drain last looked, the first file was not among those that it can release.
func TestFallocateWaitsForDrain(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript(smallDisk, "--drain out:/out", `head -c 10M /dev/urandom >first
		await '[ $(df -m --output=avail . | tail -1) -lt 10 ]'
		mv first out; cd out; fallocate -l 10M second
		fails 'No space' fallocate -l 1G hopeless; [ ! -s hopeless ]; same`)
	j.wait(0)
}

// The request is within the capacity, so it is tried, but the drain cannot release what is outside its directory.
func TestFallocateFailsIfDrainCannotHelp(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript(smallDisk, "--drain out:/out", `head -c 10M /dev/urandom >$H/data; cp $H/data scratch
		cd out; fails 'No space' fallocate -l 10M large
		rm large; head -c 3M $H/data >small; cmp ../scratch $H/data; same`)
	j.wait(0)
}

func TestDrainExplainsENOSPC(t *testing.T) {
	tier.Require(t, tier.Long)
	for _, tt := range []struct{ name, script, want string }{
		{"open file", "fails 'No space' dd if=/dev/urandom of=out/f bs=1M; rm out/f", "MiB is open for writing"},
		{"scratch data", "fails 'No space' split -b 1M /dev/urandom; rm x*", "MiB is outside the drained directories"},
		{"failing drain", "rmdir out; fails 'No space' split -b 1M /dev/urandom; rm x*; mkdir out", "it keeps failing"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			NeedMount(t)
			j := newLocalJob(t)

			// The drain would refuse to continue if a buffered write had been lost.
			j.startScript(smallDisk, "--drain out:/out --drain-limit 10K", tt.script+"; cd out; echo >later; same")
			j.wait(0)
			j.expect("log", tt.want)
		})
	}
}

// The first file needs the target's margin, so the drain gives up on it. That must not fail the second.
func TestWriterWaitsKillablyForSlowDrain(t *testing.T) {
	tier.Require(t, tier.Long)
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript(smallDisk, "--drain out:/out --drain-limit 10K", `cd out; head -c 16200K /dev/urandom | tee $H/data >a
		dd if=$H/data of=b bs=1M & sleep 8
		cmp a $H/data; mkdir c; ls -l; kill $!; wait $! || [ $? = 143 ]`)
	j.wait(0)
	sh(t, j.dir, "cmp data out/a")
}

func TestWriterDoesNotWaitForCopyOfRemovedFile(t *testing.T) {
	tier.Require(t, tier.Long)
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript(smallDisk, "--drain out:/out --drain-limit 50K", `cd out; head -c 13M /dev/urandom | tee $H/data >a
		await "grep -q ' 1[0-3] MiB left in this round' $H/log"; rm a; timeout 60 dd if=$H/data of=b bs=1M`)
	j.wait(0)
	sh(t, j.dir, "cmp data out/b")
}

func TestWriterWaitsAcrossTakeover(t *testing.T) {
	tier.Require(t, tier.Long)
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript(smallDisk, "--drain out:/out --drain-limit 10K --grace 2m", `trap '' TERM; cd out
		head -c 10M /dev/urandom >$H/data; for i in 1 2 3; do dd if=$H/data of=$i bs=1M; done; cmp 1 3; echo ok >done`)
	j.awaitOutput("of=2")
	mustSucceed(t, j.cmd.Process.Kill())
	j.wait(-1)
	j.await("the last round", func() bool { return j.read("out/done") == "ok\n" })
	sh(t, j.dir, "for i in 1 2 3; do cmp data out/$i || exit; done")
}

// The disks are real file systems, which also hold the metadata and the logs.
func TestJobWritesFiveTimesItsDisks(t *testing.T) {
	tier.Require(t, tier.Long)
	hosts.Require(t)
	for replicas := 1; replicas <= 3; replicas++ {
		t.Run(fmt.Sprint("replicas=", replicas), func(t *testing.T) {
			flags := fmt.Sprint("--drain out:/out --drain-limit 50M --replicas ", replicas)
			j := startJobOnSite(t, openSmallSite(t), flags)

			// Each file has 2 MiB, and starts with its name.
			j.on(0, "head -c 2M /dev/urandom >$HOME/data")
			forAllFiles := func(command string) {
				j.runRanks(8, fmt.Sprintf("for f in $(seq -f $RANK.%%g %d); do echo $f | cat - data | %s || exit; done",
					5*hostDiskMiB/(8*2*replicas)+1, command))
			}
			forAllFiles("cat >$TMPDIR/fs/out/$f")
			forAllFiles("cmp - $TMPDIR/fs/out/$f")
			j.end(0)
			forAllFiles("cmp - out/$f")
		})
	}
}

func openSmallSite(t *testing.T) *hosts.Site {
	tier.Require(t, tier.Long)
	hosts.Require(t)
	s, err := hosts.Open(hosts.Config{Hosts: 3, Bin: Build(t), DiskBytes: hostDiskMiB << 20})
	mustSucceed(t, err)
	t.Cleanup(func() { mustSucceed(t, s.Close()) })
	return s
}

// Pages under writeback and a contested log wait for space, while other hosts recall and read those files.
func TestSharedFilesWaitForSpace(t *testing.T) {
	j := startJobOnSite(t, openSmallSite(t), "--drain out:/out --drain-limit 10M --replicas 3")
	mustSucceed(t, hosts.WriteFile(j.dir+"/rank.py", `import mmap, os, sys
rank, part = int(sys.argv[1]), 1 << 20
for step in range(30):
    fd = os.open(str(step), os.O_RDWR | os.O_CREAT)
    os.ftruncate(fd, 6 * part)
    with mmap.mmap(fd, 0) as m:
        m[rank * part:(rank + 1) * part] = b"x" * part
        m.flush()
    os.read(fd, 6 * part)
    os.close(fd)
    with open("log", "a") as log:
        print("x" * 9999, file=log)`))
	j.runRanks(2, "cd $TMPDIR/fs/out; timeout 120 python3 ~/rank.py $RANK")
	j.end(0)
	j.expect("log", "for space")
	sh(t, j.dir, "[ $(cat out/* | tr -d x | wc -c) = 180 ]")
}

// No round can succeed without the lost host's files, so the writer must not wait forever.
func TestWaitForSpaceEndsAfterLossOfHost(t *testing.T) {
	s := openSmallSite(t)
	j := &preemptible{hostsJob: &hostsJob{localJob: &localJob{t: t, dir: s.Home}, site: s}}
	t.Cleanup(func() { t.Log(j.read("log")) })
	j.launch(`--drain out:/out --drain-limit 20M --outage-timeout 10s -- sh -ec '
		benchfs layout set --placement local-first /out; echo started; until [ -e end ]; do sleep 0.2; done'`)
	j.awaitOutput("started")
	j.on(2, "head -c 40M /dev/urandom >out/lost")
	mustSucceed(t, s.Hosts[2].PowerOff())
	j.on(0, "cd out; ! yes | split -b 70M 2>>~/log")
	j.expect("log", "it keeps failing")
	j.end(interrupted)
}

// runRanks runs a script that many times on each host at once, with different values of $RANK.
func (j *hostsJob) runRanks(perHost int, script string) {
	var all []*hosts.Command
	for rank := range perHost * len(j.site.Hosts) {
		c, err := j.site.Hosts[rank/perHost].Start(fmt.Sprintf("exec 2>>log; RANK=%d; %s", rank, script))
		mustSucceed(j.t, err)
		all = append(all, c)
	}
	for _, c := range all {
		if status, err := c.Wait(j.t.Context()); status != 0 || err != nil {
			j.t.Fatalf("%s: exit status %d, %v", script, status, err)
		}
	}
}

// The destination has room for two and a half checkpoints, and each job fails after it has replaced the only one.
func TestDrainGivesUpOldVersionsWhenFull(t *testing.T) {
	s := newEquippedSite(t)
	mustSucceed(t, s.Hosts[0].RunAsRoot("cd "+s.Home+" && mkdir disk && mount -t tmpfs -o size=5M none disk"))
	expectOnHost(t, s.Hosts[0], `set -e; mkdir disk/out; head -c 2M /dev/zero >disk/out/last
		for attempt in 1 2; do
			benchfs run --scratch b --mount $PWD/fs --drain disk/out:/out -- sh -ec '
				head -c 2M /dev/urandom | tee want >fs/new; mv fs/new fs/out/last; exit 3' 2>&1 || [ $? = 3 ]
			cmp want disk/out/last
		done`, "to make room for new results")
}

// The user repairs a checkpoint after a failure. A crash loop follows, and then results that can never fit: a new
// file, and an append that fits only once, while it needs room to be staged and to be applied.
func TestDrainKeepsRepairedCheckpoint(t *testing.T) {
	s := newEquippedSite(t)
	mustSucceed(t, s.Hosts[0].RunAsRoot("cd "+s.Home+" && mkdir disk && mount -t tmpfs -o size=20M none disk"))
	expectOnHost(t, s.Hosts[0], `set -e; mkdir disk/out; echo first >disk/out/last
		fail() { ! benchfs run --scratch b --mount $PWD/fs --drain disk/out:/out -- sh -ec "$1; exit 3" 2>&1; }
		fail 'echo 1 >fs/out/last'
		echo repaired >disk/out/last
		fail 'echo 2 >fs/out/last'
		fail 'echo 3 >fs/out/last'
		fail 'head -c 21M /dev/urandom >fs/out/core'
		head -c 8M /dev/urandom >disk/out/log
		fail 'head -c 8M /dev/urandom >>fs/out/log'
		cat disk/out/.benchfs/previous.*/last`, "repaired")
}
