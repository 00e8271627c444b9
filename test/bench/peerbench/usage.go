package main

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/prometheus/procfs"

	"github.com/benchfs/benchfs/test/support/proctree"
)

// sample is one measurement of a row. CPU and RSS cover servers, mounts and their child processes,
// but not the workload.
type sample struct {
	Value      float64            `json:"value"`
	Ops        int                `json:"ops"`
	CPUSeconds float64            `json:"cpu_seconds"`
	PeakRSSMiB float64            `json:"peak_rss_mib"`         // of the host that has the most
	SentBytes  uint64             `json:"sent_bytes,omitempty"` // between hosts
	RPCs       map[string]float64 `json:"rpcs,omitempty"`       // served by all BenchFS nodes, by method

	// Only seeded rows have these.
	Seed           uint64  `json:"seed,omitempty"`
	Bytes          int     `json:"bytes,omitempty"`
	RankCPUSeconds float64 `json:"rank_cpu_seconds,omitempty"` // unknown for real programs
	Commits        float64 `json:"commits,omitempty"`          // entries of BenchFS's Raft log

	// Only [pausedSystem] has these.
	FUSE           map[string]float64 `json:"fuse,omitempty"`            // requests to all mounts, by operation
	WaitingSeconds float64            `json:"waiting_seconds,omitempty"` // of the host that has the most
}

// totalCPU includes the workload. It is 0 if that is unknown.
func (s sample) totalCPU() float64 {
	if s.RankCPUSeconds == 0 {
		return 0
	}
	return s.CPUSeconds + s.RankCPUSeconds
}

func newSample(value float64, before, after usage) sample {
	s := sample{Value: value, PeakRSSMiB: after.peakRSSMiB}
	s.CPUSeconds = after.cpuSeconds - before.cpuSeconds
	s.SentBytes = after.sentBytes - before.sentBytes
	s.RPCs = subtractCounts(after.rpcs, before.rpcs)
	s.FUSE = subtractCounts(after.fuse, before.fuse)
	s.Commits = after.raftIndex - before.raftIndex
	for host, waiting := range after.waiting {
		s.WaitingSeconds = max(s.WaitingSeconds, (waiting - before.waiting[host]).Seconds())
	}
	return s
}

func subtractCounts(after, before map[string]float64) map[string]float64 {
	grown := map[string]float64{}
	for name, n := range after {
		if n > before[name] {
			grown[name] = n - before[name]
		}
	}
	return grown
}

func (s sample) commitsPerOp() float64 { return s.Commits / float64(s.Ops) }

func (s sample) fusePerOp() (sum float64) {
	for _, n := range s.FUSE {
		sum += n
	}
	return sum / float64(s.Ops)
}

// rpcsPerOp counts metadata and data requests. The others, such as heartbeats, depend on the
// elapsed time rather than on the work.
func (s sample) rpcsPerOp() (sum float64) {
	for method, n := range s.RPCs {
		if strings.HasPrefix(method, "chunk.") || strings.HasPrefix(method, "meta.") && method != "meta.keepalive" {
			sum += n
		}
	}
	return sum / float64(s.Ops)
}

// usage is the total resource use of a system's processes.
type usage struct {
	cpuSeconds float64
	peakRSSMiB float64 // since the previous reading
	sentBytes  uint64
	counters
}

// counters is what BenchFS reports about itself.
type counters struct {
	rpcs, fuse map[string]float64
	raftIndex  float64
	waiting    [siteHosts]time.Duration
}

// addHost adds the processes of one host, and resets their peak RSS.
func (u *usage) addHost(pids []int) error {
	rssMiB := 0.0
	for _, pid := range pids {
		p, err := procfs.NewProc(pid)
		if err != nil {
			return err
		}
		stat, statErr := p.Stat()
		status, err := p.NewStatus()
		resetErr := os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", pid), []byte("5"), 0)
		if err := errors.Join(statErr, err, resetErr); err != nil {
			return err
		}
		u.cpuSeconds += proctree.CPUSeconds([]procfs.ProcStat{stat})
		rssMiB += float64(status.VmHWM) / mib
	}
	u.peakRSSMiB = max(u.peakRSSMiB, rssMiB)
	return nil
}
