// Command attachbench measures --attach and --drain on three simulated hosts, beside stage-in and 'rclone mount'. Run
// it with 'make bench WHAT=attach'; docs/contributing/benchmarks.md describes the method.
package main

import (
	"flag"
	"fmt"
	"os"
	"regexp"
	"time"

	"github.com/benchfs/benchfs/internal/bench"
	"github.com/benchfs/benchfs/test/support/rpccount"
	"github.com/benchfs/benchfs/test/support/sandbox"
)

var (
	delay     = flag.Duration("delay", 10*time.Millisecond, "latency of the source")
	bandwidth = flag.Int("bandwidth", 50, "of the source, in `MiB/s`")
	parts     = flag.String("parts", ".", "run the parts that match this `regexp`: first, small, large, half, sparse, "+
		"{resume,excess}-{dir,s3}, and drain-{light,saturating,mounts,save,overwrite,requests,append-dir,append-s3}")
	peer     = flag.Bool("rclone", true, "also measure rclone")
	percent  = flag.Int("percent", 100, "scale the sizes and counts of the drain's parts, for a trial run")
	shards   = flag.Int("shards", 4, "how many large files fill a disk in the parts excess-dir and excess-s3")
	duplex   = flag.Bool("duplex", false, "limit a destination's reads and writes separately, as a network does")
	interval = flag.Duration("interval", 0, "--drain-interval while pauses are measured; 0 leaves its default")
)

// hostCommands are what this program does when a host runs it.
var hostCommands = map[string]func(args []string) error{
	"rank":       runRank,
	"checkpoint": runCheckpoint,
	"save":       runSave,
	"write":      runWriter,
	"rpcs":       func([]string) error { return rpccount.PrintJob() },
}

func main() {
	if len(os.Args) > 1 && hostCommands[os.Args[1]] != nil {
		check(hostCommands[os.Args[1]](os.Args[2:]))
		return
	}
	flag.Parse()
	sandbox.Enter()
	fmt.Printf("%d hosts with %d loaders each; the source has %d MiB/s and %v of latency\n",
		ranks, loaders, *bandwidth, *delay)
	matched := false
	for _, part := range []struct {
		name    string
		measure func()
	}{
		{"first", measureFirstBatch},
		{"small", dataset{6000, 128 << 10}.measureEpochs},
		{"large", dataset{24, 32 << 20}.measureEpochs},
		{"half", measureHalf},
		{"sparse", measureSparse},
		{"resume-dir", func() { measureResume(openSlowDirectory()) }},
		{"resume-s3", func() { measureResume(openSlowS3()) }},
		{"excess-dir", func() { measureExcess(openSlowDirectory()) }},
		{"excess-s3", func() { measureExcess(openSlowS3()) }},
		{"drain-light", writers{light, ranks}.measurePauses},
		{"drain-saturating", writers{saturating, ranks}.measurePauses},
		{"drain-mounts", writers{light, max(scale(50), ranks)}.measurePauses},
		{"drain-save", measureSave},
		{"drain-overwrite", measureOverwrite},
		{"drain-requests", measureRequests},
		{"drain-append-dir", measureAppendToDirectory},
		{"drain-append-s3", measureAppendToS3},
	} {
		if must(regexp.MatchString(*parts, part.name)) {
			matched = true
			part.measure()
		}
	}
	if !matched {
		check(fmt.Errorf("-parts %q matches no part; see -help", *parts))
	}
}

func scale(n int) int { return max(n**percent/100, 1) }

var names = map[string]string{attached: "attach", staged: "stage-in", rclone: "rclone"}

func withPeer(systems ...string) []string {
	if *peer {
		return append(systems, rclone)
	}
	return systems
}

func measureFirstBatch() {
	fmt.Printf("\nSeconds from the start until each rank has read %d random files of 128 KiB\n", batchFiles)
	fmt.Printf("%-10s %8s %10s %24s\n", "system", "files", "by name", "after listing all files")
	for _, system := range withPeer(attached) {
		for _, files := range []int{1000, 200000} {
			measure := func(verb string) float64 {
				j := startJob(dataset{files, 128 << 10}, *bandwidth, system, "")
				defer j.close()
				j.step(verb, 0)
				return time.Since(j.started).Seconds()
			}
			fmt.Printf("%-10s %8d %10.2f %24.2f\n", names[system], files, measure("batch"), measure("scan"))
		}
	}
}

// measureEpochs lets the systems take turns at the later epochs, since the machine's speed drifts.
func (d dataset) measureEpochs() {
	const epochs = 10
	type result struct {
		*job
		start, first, fetched float64
		later                 []float64
	}
	systems := withPeer(attached, staged)
	results := map[string]*result{}
	for _, system := range systems {
		j := startJob(d, *bandwidth, system, "")
		defer j.close()
		results[system] = &result{job: j, start: time.Since(j.started).Seconds(), first: j.step("epoch", 1)}
	}
	for epoch := 2; epoch <= epochs; epoch++ {
		for _, r := range results {
			r.later = append(r.later, r.coldEpoch(epoch))
			if epoch == 3 {
				r.fetched = float64(r.sent.Load()) / d.bytes()
			}
		}
	}
	fmt.Printf("\nShuffled epochs over %d files of %d KiB; 'later' is the median of epochs 2 to %d\n",
		d.files, d.fileBytes>>10, epochs)
	fmt.Printf("%-10s %9s %11s %14s %9s %19s %9s\n",
		"system", "start, s", "epoch 1, s", "of the source", "later, s", "fetched in 3 epochs", "requests")
	for _, system := range systems {
		r := results[system]
		share := "-"
		if system != staged {
			share = fmt.Sprintf("%.0f%%", 100*d.bytes()/r.first/float64(*bandwidth<<20))
		}
		fmt.Printf("%-10s %9.2f %11.2f %14s %9.2f %18.3fx %9d\n",
			names[system], r.start, r.first, share, bench.Median(r.later), r.fetched, r.countRequest(0))
	}
}

// measureHalf takes the hit rate from the source's counter. It does not depend on the bandwidth.
func measureHalf() {
	d := dataset{2 * ranks << 10, 1 << 20}
	fmt.Printf("\nHit rate in epochs 2 and 3 over %d files of 1 MiB, with 1 GiB on each host\n", d.files)
	for _, system := range withPeer(attached) {
		j := startJob(d, 1000, system,
			"BENCHFS_STORAGE_MAX_STORAGE_GB=1 RCLONE_VFS_CACHE_MAX_SIZE=1G RCLONE_VFS_CACHE_POLL_INTERVAL=1s")
		j.step("epoch", 1)
		j.sent.Store(0)
		j.coldEpoch(2)
		j.coldEpoch(3)
		fmt.Printf("%-10s %.1f%%\n", names[system], 100*(1-float64(j.sent.Load())/2/d.bytes()))
		j.close()
	}
}

// measureSparse also reads files from start to end, which must not pay for the small requests of sparse reads.
func measureSparse() {
	const flags = attached + " --attach-fill none"
	fmt.Printf("\nWithout a fill; the target for the random reads is at most 32 MiB\n")
	fmt.Printf("%-38s %12s %9s %8s\n", "reads", "fetched, MiB", "requests", "seconds")
	for _, row := range []struct {
		title, verb string
		dataset
	}{
		{fmt.Sprint(sparseReads, " of 4 KiB at random in 4 GiB"), "sparse", dataset{4, 1 << 30}},
		{"3 files of 64 MiB from start to end", "epoch", dataset{3, 64 << 20}},
	} {
		j := startJob(row.dataset, *bandwidth, flags, "")
		took := j.step(row.verb, 1)
		fmt.Printf("%-38s %12.1f %9d %8.2f\n", row.title, float64(j.sent.Load())/(1<<20), j.downloads.Load(), took)
		j.close()
	}
}
