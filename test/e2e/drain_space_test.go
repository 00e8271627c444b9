package e2e

import (
	"fmt"
	"testing"

	"github.com/benchfs/benchfs/test/hosts"
	"github.com/benchfs/benchfs/test/tier"
)

// smallDisk gives a node 16 MiB, a quarter of what its mount may buffer.
const smallDisk = "BENCHFS_STORAGE_MAX_STORAGE_GB=0.015625"

func TestDrainMakesRoom(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.startScript(smallDisk, "--drain out:/out --report job.html", `cd out; head -c 3M /dev/urandom >$H/data
		ranks=; for r in 1 2 3 4; do (for i in 1 2 3 4; do dd if=$H/data of=$r.$i bs=1M; done) & ranks="$ranks $!"; done
		for r in $ranks; do wait $r; done
		for f in *; do cmp $f $H/data; done
		benchfs df | grep Released; await '[ $(stat -f -c %a .) -gt 3500 ]'`)
	j.wait(0)
	j.expect("log", "iB released; writers have waited")
	j.expect("job.html", "for space")
	sh(t, j.dir, "for f in out/*; do cmp $f data || exit; done")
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
	const diskMiB = 128
	for replicas := 1; replicas <= 3; replicas++ {
		t.Run(fmt.Sprint("replicas=", replicas), func(t *testing.T) {
			s, err := hosts.Open(hosts.Config{Hosts: 3, Bin: Build(t), DiskBytes: diskMiB << 20})
			mustSucceed(t, err)
			t.Cleanup(func() { mustSucceed(t, s.Close()) })
			j := startJobOnSite(t, s, fmt.Sprint("--drain $HOME/out:/out --drain-limit 50M --replicas ", replicas))

			// Each file has 2 MiB, and starts with its name.
			j.on(0, "head -c 2M /dev/urandom >$HOME/data")
			forAllFiles := func(command string) {
				var all []*hosts.Command
				for i, h := range s.Hosts {
					for rank := range 8 {
						c, err := h.Start(fmt.Sprintf(
							"for f in $(seq -f %d.%d.%%g %d); do echo $f | cat - data | %s 2>>log || exit; done",
							i, rank, 5*diskMiB/(8*2*replicas)+1, command))
						mustSucceed(t, err)
						all = append(all, c)
					}
				}
				for _, c := range all {
					if status, err := c.Wait(t.Context()); status != 0 || err != nil {
						t.Fatalf("%s: exit status %d, %v", command, status, err)
					}
				}
			}
			forAllFiles("cat >$TMPDIR/fs/out/$f")
			forAllFiles("cmp - $TMPDIR/fs/out/$f")
			j.end(0)
			forAllFiles("cmp - out/$f")
		})
	}
}
