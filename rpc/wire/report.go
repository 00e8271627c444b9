package wire

import (
	"fmt"
	"time"

	"github.com/benchfs/benchfs/internal/model/report"
)

// Event is a cluster event observed by one node.
type Event struct {
	Seq   uint64    `json:"seq"` // resets when the node restarts
	Time  time.Time `json:"time"`
	Level string    `json:"level"` // info, warn, error
	Text  string    `json:"text"`
	Names string    `json:"-"` // continues Text for those who may see the names of files
}

// Report converts the status to its JSON representation and computes the totals.
func (m *ClusterStatusReply) Report() *report.Status {
	// Nodes starts out empty and not nil, so that JSON consumers always get a list.
	r := &report.Status{
		ClusterID: m.ClusterID, Durability: m.Durability, Leader: string(m.Leader), Epoch: uint64(m.Epoch),
		Nodes: []report.Node{},
	}
	r.Health = m.reportHealth()
	r.FeatureVersion = uint32(m.FeatureVersion)
	r.Groups = report.GroupHealth{
		Moving: m.Chains.Misplaced, Degraded: m.Chains.Degraded, Unavailable: m.Chains.Unavailable,
		Resyncing: m.Chains.Syncing, Stuck: m.Chains.Stuck,
	}

	// Targets resync in parallel, so their bytes add up, but the remaining time is that of the slowest.
	for i := range m.Nodes {
		r.Nodes = append(r.Nodes, m.Nodes[i].report())
		for _, t := range m.Nodes[i].Targets {
			r.Resync.Done += t.SyncDone
			r.Resync.Total += t.SyncTotal
			r.Resync.Left = max(r.Resync.Left, t.SyncLeft)
		}
	}
	if c := r.Groups; c.Resyncing > 0 {
		// A target's estimate covers only the groups that it is copying now. Extrapolate to those that are still
		// queued.
		r.Resync.Left = r.Resync.Left * int64(c.Moving) / int64(c.Resyncing)
	}

	// Without a leader, the replication factors are unknown and are left out.
	if m.DefaultReplicas > 0 {
		r.Replication = m.reportReplication()
	}
	return r
}

func (m *ClusterStatusReply) reportReplication() report.Replication {
	// A file cannot have more replicas than there are nodes. Report the redundancy that it has, not the one
	// requested.
	nodes := max(m.StorageNodes, 1)
	r := report.Replication{Default: min(int(m.DefaultReplicas), nodes)}
	for i, files := range m.Files {
		r.Files[min(i, nodes-1)] += files
	}
	r.Summary = "new files get " + describeReplicas(r.Default)
	if r.Default < int(m.DefaultReplicas) {
		r.Wanted = int(m.DefaultReplicas)
		r.Summary += fmt.Sprintf(", because there are too few nodes for %d", m.DefaultReplicas)
	}
	for i, files := range r.Files {
		if files == 1 {
			r.Summary += "; 1 file has " + describeReplicas(i+1)
		} else if files > 0 {
			r.Summary += fmt.Sprintf("; %d files have %s", files, describeReplicas(i+1))
		}
	}
	return r
}

func describeReplicas(n int) string {
	if n == 1 {
		return "1 replica (no redundancy)"
	}
	return fmt.Sprint(n, " replicas")
}

func (m *NodeStatus) report() report.Node {
	r := report.Node{
		ID: string(m.Node.ID), Addr: m.Node.Addr, HTTPAddr: m.Node.HTTPAddr, State: m.State, Role: m.Role,
		Problem: m.Problem, Warnings: m.Warnings, Targets: []report.Target{},
		Outage:       m.Outage.report(),
		MetricsStore: report.MetricsStore(m.Store), MaxFeatureVersion: uint32(m.Node.Features.Max),
	}
	for _, t := range m.Targets {
		if t.Fault == "" {
			r.Capacity += t.TargetUsage.Bytes
			r.Used += t.Used
		}
		r.Chunks += t.Chunks
		r.Targets = append(r.Targets, report.Target{
			ID: uint32(t.Target), Dir: t.Path, Domain: t.Domain, State: t.State.String(), Fault: t.Fault,
			Weight: t.Weight, Capacity: t.TargetUsage.Bytes, Used: t.Used, Chunks: t.Chunks,
		})
	}
	return r
}
