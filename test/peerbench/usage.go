package main

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/prometheus/procfs"

	"github.com/benchfs/benchfs/test/proctree"
)

// sample is one measurement of a row. CPU and RSS cover servers, mounts and their child processes,
// but not the workload.
type sample struct {
	Value      float64            `json:"value"`
	Ops        int                `json:"ops"`
	CPUSeconds float64            `json:"cpu_seconds"`
	PeakRSSMiB float64            `json:"peak_rss_mib"`
	RPCs       map[string]float64 `json:"rpcs,omitempty"` // served by all BenchFS nodes, by method
}

func newSample(value float64, ops int, before, after usage) sample {
	s := sample{value, ops, after.cpuSeconds - before.cpuSeconds, after.peakRSSMiB, map[string]float64{}}
	for method, n := range after.rpcs {
		if n > before.rpcs[method] {
			s.RPCs[method] = n - before.rpcs[method]
		}
	}
	return s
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
	rpcs       map[string]float64
}

func (t *trial) readUsage() (usage, error) {
	u := usage{rpcs: map[string]float64{}}
	for _, addr := range t.metricsAddrs {
		if err := u.addRPCs(addr); err != nil {
			return u, fmt.Errorf("scrape %s: %w", addr, err)
		}
	}
	var processes []procfs.ProcStat // JuiceFS serves its mount from a child process, and benchfsd its metrics
	for _, d := range slices.Concat(t.servers, t.mounts) {
		processes = append(processes, proctree.List(d.process.Pid)...)
	}
	u.cpuSeconds = proctree.CPUSeconds(processes)
	for _, stat := range processes {
		p, err := procfs.NewProc(stat.PID)
		if err != nil {
			return u, err
		}
		status, err := p.NewStatus()
		if err != nil {
			return u, err
		}
		u.peakRSSMiB += float64(status.VmHWM) / mib
		if err := os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", p.PID), []byte("5"), 0); err != nil {
			return u, fmt.Errorf("reset peak RSS: %w", err)
		}
	}
	return u, nil
}

func (u *usage) addRPCs(addr string) error {
	client := http.Client{Timeout: time.Minute}
	resp, err := client.Get("http://" + addr + "/metrics")
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	parser := expfmt.NewTextParser(model.UTF8Validation)
	families, err := parser.TextToMetricFamilies(resp.Body)
	if err != nil {
		return err
	}
	for _, m := range families["benchfs_rpc_requests_total"].GetMetric() {
		for _, label := range m.GetLabel() {
			if label.GetName() == "method" {
				u.rpcs[label.GetValue()] += m.GetCounter().GetValue()
			}
		}
	}
	return nil
}
