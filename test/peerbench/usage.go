package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"github.com/prometheus/procfs"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/test/proctree"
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
}

func newSample(value float64, ops int, before, after usage) sample {
	s := sample{Value: value, Ops: ops, PeakRSSMiB: after.peakRSSMiB, RPCs: map[string]float64{}}
	s.CPUSeconds = after.cpuSeconds - before.cpuSeconds
	s.SentBytes = after.sentBytes - before.sentBytes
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
	sentBytes  uint64
	rpcs       map[string]float64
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

// printJobRPCs prints the result of countRPCs as JSON. It runs on a host, with the environment of the job.
func printJobRPCs() error {
	out, err := exec.Command("benchfs", "cluster", "status", "--json").Output()
	var status admin.Status
	if err := errors.Join(err, json.Unmarshal(out, &status)); err != nil {
		return fmt.Errorf("get cluster status: %w", err)
	}
	var addrs []string
	for _, n := range status.Nodes {
		addrs = append(addrs, n.HTTPAddr)
	}
	credentials, err := auth.Open(auth.FromEnv())
	if err != nil {
		return err
	}
	rpcs, err := countRPCs(credentials, addrs)
	return errors.Join(err, json.NewEncoder(os.Stdout).Encode(rpcs))
}

// countRPCs returns the requests that the nodes have served, by method. credentials may be nil.
func countRPCs(credentials *auth.Credentials, httpAddrs []string) (map[string]float64, error) {
	via := &http.Transport{TLSClientConfig: credentials.TLSConfig(), DisableKeepAlives: true}
	client := &http.Client{Transport: via, Timeout: time.Minute}
	rpcs := map[string]float64{}
	for _, addr := range httpAddrs {
		if err := addRPCs(rpcs, client, credentials.URL(addr)+"/metrics"); err != nil {
			return nil, fmt.Errorf("scrape %s: %w", addr, err)
		}
	}
	return rpcs, nil
}

func addRPCs(rpcs map[string]float64, client *http.Client, url string) error {
	resp, err := client.Get(url)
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
				rpcs[label.GetValue()] += m.GetCounter().GetValue()
			}
		}
	}
	return nil
}
