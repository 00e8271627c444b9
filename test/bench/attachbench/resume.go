package main

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"
)

// checkpoint is the shape of a directory with a shard for each rank and some small files.
type checkpoint struct{ shardBytes int }

const (
	checkpointFiles = 10
	smallFileBytes  = 4096
)

func (c checkpoint) bytes() float64 {
	return float64(ranks*c.shardBytes + (checkpointFiles-ranks)*smallFileBytes)
}

// runCheckpoint saves or loads a rank's part of some checkpoints, below the working directory. They have the names and
// contents of a dataset's directories. Its arguments are VERB RANK FIRST LAST SHARD_BYTES.
func runCheckpoint(args []string) error {
	var verb string
	var rank, first, last, shardBytes int
	if _, err := fmt.Sscan(strings.Join(args, " "), &verb, &rank, &first, &last, &shardBytes); err != nil {
		return err
	}

	for step := first; step <= last; step++ {
		for i := range checkpointFiles {
			size := smallFileBytes
			if i < ranks {
				size = shardBytes
			}

			// All ranks load the small files.
			file := step*filesPerDir + i
			switch {
			case verb == "save" && i%ranks == rank:
				saveFile(file, size)
			case verb == "load" && (i == rank || i >= ranks):
				check(dataset{fileBytes: size}.verify(file, make([]byte, min(size, mib)), make([]byte, min(size, mib))))
			}
		}
	}
	return nil
}

func saveFile(file, size int) {
	name := "data/" + formatName(file)
	check(os.MkdirAll(filepath.Dir(name), 0o755))
	data := must(io.ReadAll(io.NewSectionReader(contents(file), 0, int64(size))))
	check(os.WriteFile(name, data, 0o644))
}

// useCheckpoints returns the seconds until all ranks have run runCheckpoint in dir.
func (j *job) useCheckpoints(c checkpoint, verb, dir string, first, last int) float64 {
	start := time.Now()
	j.runOnAll(func(rank int) string {
		return fmt.Sprintln("cd", dir, "&&", j.site.Self(), "checkpoint", verb, rank, first, last, c.shardBytes)
	})
	return time.Since(start).Seconds()
}

const mountPoint = "$TMPDIR/fs"

func (s *slowStore) formatDrain(name string) string {
	return "--drain " + s.address + "/" + name + ":/data"
}

func measureResume(s *slowStore) {
	defer s.close()
	const count = 50
	c := checkpoint{scale(2) * mib}
	fmt.Printf("\nResuming from %s with %d checkpoints of %d files and %.0f MiB; the targets are 3 s and 1.2\n",
		s.kind, count, checkpointFiles, c.bytes()/mib)
	fmt.Printf("%-14s %9s %9s %12s %11s %8s %20s\n",
		"left by", "start, s", "requests", "round trips", "imports, s", "load, s", "checkpoints fetched")

	measure := func(author, name string, imports time.Duration) {
		syscall.Sync()
		time.Sleep(attrCacheTime)
		s.switchOn()
		start := time.Now()
		s.launch(s.setup, s.formatDrain(name))
		fmt.Printf("%-14s %9.2f %9d %12.0f",
			author, time.Since(start).Seconds(), s.requests.Load(), s.countRoundTrips())

		time.Sleep(imports)
		s.run(1, fmt.Sprintf("[ $(ls %s/data | wc -l) = %d ]", mountPoint, count))
		load := s.useCheckpoints(c, "load", mountPoint, count, count)
		fmt.Printf(" %11.0f %8.2f %20.2f\n", imports.Seconds(), load, float64(s.throttle.sent.Load())/c.bytes())
		s.switchOff()
		s.finish()
	}

	s.launch(s.setup, s.formatDrain("drained"))
	s.useCheckpoints(c, "save", mountPoint, 1, count)
	s.awaitDrain()
	for _, h := range s.site.Hosts[:ranks] {
		check(h.PowerOff())
	}
	for _, h := range s.site.Hosts[:ranks] {
		check(h.Reset())
	}
	measure("a killed job", "drained", 0)
	measure("a job's end", "drained", 5*time.Second)

	s.useCheckpoints(c, "save", "$SHARED", 1, count)
	s.run(0, s.setup+"rclone move $SHARED/data "+s.rcloneName+"/copied")
	measure("its owner", "copied", 0)
}

// measureExcess saves checkpoints without a pause, and waits for the drain only after the last.
func measureExcess(s *slowStore) {
	defer s.close()
	const factor = 5
	diskBytes := scale(32) * mib
	c := checkpoint{diskBytes / *shards}
	count := factor * diskBytes / c.shardBytes
	total := float64(count) * c.bytes()

	s.switchOn()
	limit := fmt.Sprintf("export BENCHFS_STORAGE_MAX_STORAGE_GB=%f; ", float64(diskBytes)/(1<<30))
	s.launch(s.setup+limit, s.formatDrain("data"))
	start := time.Now()
	writing := s.useCheckpoints(c, "save", mountPoint, 1, count)

	// Up to a fifth of the data is still only on the disks, and must not count as copied.
	s.awaitDrain()
	seconds := time.Since(start).Seconds()
	requests := s.requests.Load()
	passed := float64(s.passed.Load())
	read := float64(s.throttle.sent.Load())
	if passed-read < total {
		check(fmt.Errorf("only %.0f of %.0f bytes have passed the throttle", passed-read, total))
	}

	s.switchOff()
	s.useCheckpoints(c, "load", mountPoint, 1, count)
	s.finish()
	s.run(0, s.setup+"rclone copy "+s.rcloneName+"/data $SHARED/data")
	s.useCheckpoints(c, "load", "$SHARED", 1, count)

	// The destination's own rate is that of a plain parallel copy of as many checkpoints as the disks hold.
	s.run(0, "mkdir $SHARED/plain")
	s.useCheckpoints(c, "save", "$SHARED/plain", 1, count/factor)
	s.switchOn()
	start = time.Now()
	s.run(0, s.setup+"rclone copy --transfers 16 --ignore-checksum $SHARED/plain "+s.rcloneName+"/plain")
	plainRate := float64(count/factor) * c.bytes() / time.Since(start).Seconds()

	fmt.Printf("\nA job with %d disks of %d MiB has written %.1f times that, with a drain to %s\n",
		ranks, diskBytes/mib, total/float64(ranks*diskBytes), s.kind)
	fmt.Printf("written after %.1f s and drained after %.1f s, at %.1f MiB/s with %d requests; all files are intact\n",
		writing, seconds, total/mib/seconds, requests)
	fmt.Printf("the traffic was %.2f times the data, of which %.2f was read\n", passed/total, read/total)
	fmt.Printf("%.0f%% of the bandwidth, and %.0f%% of the %.1f MiB/s of rclone; the target is 70%%\n",
		100*total/seconds/float64(*bandwidth*mib), 100*total/seconds/plainRate, plainRate/mib)
}
