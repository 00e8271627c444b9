package wire

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/report"
)

// Repair states of an [Outage].
const (
	RepairScheduled = "scheduled" // starts when the targets are marked out
	RepairRunning   = "running"
	RepairDone      = "done"
	RepairUnneeded  = "unneeded"  // no placement group lacks a replica because of the node
	RepairNoSource  = "no_source" // the affected groups have no other replica
	RepairNoSpare   = "no_spare"  // the remaining targets are too few for the replication factor
)

// Outage describes a node that has offline targets. It is zero for other nodes.
type Outage struct {
	Since    uint32 // Unix time at which the first target went offline; 0 if unknown
	Repair   string // one of the repair states; empty if there is no leader
	RepairIn uint32 // seconds until a scheduled repair starts
	Groups   int    // placement groups in the pools that hold data
	placement.Impact
}

// Code implements [codec.Message].
func (m *Outage) Code(c *codec.Coder) {
	codec.Uint(c, &m.Since)
	c.String(&m.Repair)
	codec.Uint(c, &m.RepairIn)
	codec.Int(c, &m.Groups)
	codec.Int(c, &m.Unavailable)
	codec.Int(c, &m.Degraded)
	codec.Int(c, &m.Repairable)
}

func (m *Outage) report() (r report.Outage) {
	if m.Since != 0 {
		r.Since = time.Unix(int64(m.Since), 0).UTC()
	}
	if m.Repair == "" {
		return r
	}
	r.Groups = m.Groups
	r.Unavailable = m.Unavailable
	r.Degraded = m.Degraded
	r.Repair = m.Repair
	r.RepairIn = int64(m.RepairIn)
	r.DataSummary = m.describeData()
	r.RepairSummary = m.describeRepair()
	return r
}

func (m *Outage) describeData() string {
	// The worst effect decides the level. Without a leader, nothing is known about the data, so that case comes
	// first.
	switch {
	case m.Unavailable > 0:
		return fmt.Sprintf("unavailable in %d of %d placement groups, which have no other up-to-date replica",
			m.Unavailable, m.Groups)
	case m.Degraded > 0:
		return fmt.Sprintf("available; %d of %d placement groups lack a replica", m.Degraded, m.Groups)
	case m.Repair == RepairNoSpare:
		return "available, with fewer replicas than configured"
	}
	return "available"
}

func (m *Outage) describeRepair() string {
	switch m.Repair {
	case RepairScheduled:
		return fmt.Sprintf("starts in %v unless the node recovers (cluster.out_after)",
			time.Duration(m.RepairIn)*time.Second)
	case RepairRunning:
		return fmt.Sprintf("running; %d placement groups to go", m.Repairable)
	case RepairDone:
		return "finished; other targets hold its replicas"
	case RepairNoSource:
		return "impossible without a replica to copy from; restore the node, " +
			"or give up its data with 'benchfs cluster remove --force'"
	case RepairNoSpare:
		return "impossible without a spare target; restore the node or add one"
	}
	return "not needed"
}

// reportHealth states the cluster's faults, and then their effect on the data.
func (m *ClusterStatusReply) reportHealth() report.Health {
	level := "warn"
	clauses := m.listFaults()
	repair := m.summarizeRepair()
	switch {
	case m.Leader == "":
		level = "error"
		clauses = append(clauses, "there is no metadata leader, so the file system is blocked")
	case m.Chains.Unavailable > 0:
		level = "error"
		clauses = append(clauses, "some data is unavailable")
	// Until the map reflects a node's failure, its chains still look healthy. Claiming that all data is available
	// could be wrong, so say nothing about it.
	case slices.ContainsFunc(m.Nodes, func(n NodeStatus) bool { return n.awaitsFailover() }):
	// Degraded compares a chain with its goal, which shrinks when too few targets remain. The lost redundancy then
	// shows only as RepairNoSpare.
	case m.Chains.Degraded > 0 || m.hasRepair(RepairNoSpare):
		clauses = append(clauses, "all data is available, with reduced redundancy")
	case len(clauses) > 0:
		clauses = append(clauses, "all data is available")
	default:
		level = "ok"
		clauses = []string{"The cluster is healthy"}
	}
	if repair != "" {
		clauses = append(clauses, repair)
	}

	// The sentence may begin with a node's name, which must keep its case, so only our own opening words are
	// capitalized.
	text := strings.Join(clauses, "; ") + "."
	for _, word := range []string{"all ", "some ", "there "} {
		if strings.HasPrefix(text, word) {
			text = strings.ToUpper(text[:1]) + text[1:]
		}
	}
	return report.Health{Level: level, Summary: text}
}

// awaitsFailover reports whether the node is down, but the cluster map does not say so yet.
func (m *NodeStatus) awaitsFailover() bool {
	return m.State != "up" && slices.ContainsFunc(m.Targets, func(t TargetStatus) bool { return t.State.Online() })
}

// listFaults returns one clause for each kind of fault.
func (m *ClusterStatusReply) listFaults() (clauses []string) {
	// The summary is one sentence. Each node therefore appears once, under its most serious fault, which is often
	// the cause of the others.
	var down, failed, impaired, full, stores []string
	for _, n := range m.Nodes {
		name := cmp.Or(string(n.Node.ID), n.Node.Addr)
		switch {
		case n.State != "up":
			down = append(down, name)
		case m.Leader == "": // every node reports that as its problem
		// A node reports a target's fault before the map takes that target offline.
		case slices.ContainsFunc(n.Targets, func(t TargetStatus) bool { return !t.State.Online() || t.Fault != "" }):
			failed = append(failed, name)
		case n.Problem != "":
			impaired = append(impaired, name)
		case slices.ContainsFunc(n.Targets, func(t TargetStatus) bool { return t.NearFull }):
			full = append(full, name)
		case n.Store.Problem != "":
			stores = append(stores, name)
		}
	}

	// Name up to three nodes and only count more, so that the sentence stays short in a large cluster.
	add := func(names []string, one, many string) {
		switch last := len(names) - 1; {
		case last == 0:
			clauses = append(clauses, names[0]+" "+one)
		case last > 2:
			clauses = append(clauses, fmt.Sprintf("%d nodes %s", len(names), many))
		case last > 0:
			clauses = append(clauses, strings.Join(names[:last], ", ")+" and "+names[last]+" "+many)
		}
	}
	add(down, "is down", "are down")
	add(failed, "has an offline target", "have offline targets")
	add(impaired, "reports a problem", "report problems")
	add(full, "is nearly full", "are nearly full")
	if len(down) == 0 { // stores also report that they cannot copy from a node that is down
		add(stores, "reports a problem with the metrics store", "report problems with the metrics store")
	}
	return clauses
}

func (m *ClusterStatusReply) hasRepair(state string) bool {
	return slices.ContainsFunc(m.Nodes, func(n NodeStatus) bool { return n.Outage.Repair == state })
}

// summarizeRepair returns a clause about the most advanced repair, or "".
func (m *ClusterStatusReply) summarizeRepair() string {
	var waits []uint32
	for _, n := range m.Nodes {
		if n.Outage.Repair == RepairScheduled {
			waits = append(waits, n.Outage.RepairIn)
		}
	}
	switch {
	case m.Leader == "":
	case m.hasRepair(RepairRunning), m.Chains.Degraded > 0 && m.Chains.Syncing > 0:
		return "repair is running"
	case len(waits) > 0:
		return fmt.Sprint("repair starts in ", time.Duration(slices.Min(waits))*time.Second)
	case m.hasRepair(RepairNoSpare):
		return "repair needs another target"
	}
	return ""
}
