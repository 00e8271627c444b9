package monitor

import (
	"context"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/value"
	"github.com/prometheus/prometheus/prompb"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// lookback is how long PromQL keeps returning the last sample of a series.
	lookback = timing.Lookback

	// Each batch of dead nodes delays a report by the timeout, and every candidate sends one batch.
	probeTimeout = timing.InspectTimeout
	probeBatch   = 4 // nodes probed at a time in the search for another reporter
)

// livenessReporter writes the series up, one per member, and benchfs_cluster_has_leader. Every node
// runs one, but only the leader reports or, if there is none, the first candidate that is running.
// See docs/decisions/0026-series-budget-and-liveness.md.
type livenessReporter struct {
	cfg      *Config
	pipeline *pipeline
	// lastMember is when each node was last in the map. All nodes keep it, so that a new leader
	// can end the series of a node that the previous one removed.
	lastMember map[placement.NodeID]time.Time
	lastReport time.Time // the time of the previous call of report
}

// reportLiveness reports once per push interval until ctx is canceled.
func (m *Monitor) reportLiveness(ctx context.Context) error {
	r := &livenessReporter{cfg: &m.cfg, pipeline: m.pipeline, lastMember: map[placement.NodeID]time.Time{}}
	interval := min(time.Duration(m.cfg.Settings().PushInterval), lookback/5) // a few lost reports leave no gap
	for {
		now := m.cfg.Now()
		next := now.Truncate(interval).Add(interval) // the same timestamps on all nodes
		if !backoff.Sleep(ctx, next.Sub(now)) {
			return nil
		}
		r.report(ctx, next)
	}
}

func (r *livenessReporter) report(ctx context.Context, at time.Time) {
	// Every node does this, whether it reports or not. After the lookback, a removed node's series has ended
	// anyway.
	nodes := r.cfg.Meta.Map().Nodes
	for _, n := range nodes {
		r.lastMember[n.ID] = at
	}
	maps.DeleteFunc(r.lastMember, func(_ placement.NodeID, last time.Time) bool { return at.Sub(last) > lookback })

	ms := at.UnixMilli()

	// Only the leader receives heartbeats, so this fails on every other node.
	up, err := r.cfg.Liveness()
	isLeader := err == nil
	if !isLeader {
		// A partitioned node cannot tell that there is a leader elsewhere. Its samples are stamped
		// earlier, so that queries return the leader's once the stores are merged again.
		up = r.pollMembers(ctx, nodes)
		ms--
	}
	previous := r.lastReport
	r.lastReport = at
	if len(up) == 0 { // another node reports
		r.endSeries(ctx, previous, ms)
		return
	}

	// A node that has left the map gets a staleness marker, or its last value would keep an alert firing for the
	// whole lookback. A member whose state is not known yet gets no sample.
	series := []prompb.TimeSeries{newSeries("benchfs_cluster_has_leader", "", ms, boolToFloat(isLeader))}
	for id, last := range r.lastMember {
		if isUp, known := up[id]; known {
			series = append(series, newSeries("up", id, ms, boolToFloat(isUp)))
		} else if !last.Equal(at) {
			series = append(series, newSeries("up", id, ms, math.Float64frombits(value.StaleNaN)))
		}
	}

	// Bypass the spool. A partitioned node would otherwise deliver, much later, its view that all others were down.
	r.pipeline.pusher.SendOnce(ctx, r.pipeline.pushURLs(), series)
}

// endSeries sends a staleness marker for each node that was last in the map at the given report. The reporter does so
// too, but one that has just restarted may never have seen that node.
func (r *livenessReporter) endSeries(ctx context.Context, report time.Time, ms int64) {
	var series []prompb.TimeSeries
	for id, last := range r.lastMember {
		if last.Equal(report) {
			series = append(series, newSeries("up", id, ms, math.Float64frombits(value.StaleNaN)))
		}
	}
	if len(series) > 0 {
		r.pipeline.pusher.SendOnce(ctx, r.pipeline.pushURLs(), series)
	}
}

// listCandidates returns the nodes that may report while there is no leader: those with a metadata replica or a
// metrics store. They must be few. Under overload no node responds in time, so each candidate connects to all nodes.
func listCandidates(nodes []placement.Node, members []wire.Member, stores []placement.Store) []placement.Node {
	return slices.DeleteFunc(slices.Clone(nodes), func(n placement.Node) bool {
		hasReplica := slices.ContainsFunc(members, func(m wire.Member) bool { return m.ID == n.ID })
		hasStore := slices.ContainsFunc(stores, func(s placement.Store) bool { return s.Node == n.ID })
		return !hasReplica && !hasStore
	})
}

// pollMembers returns which nodes respond. It returns nil if another node is the reporter. Each candidate
// searches backwards from itself and stops at the first response.
func (r *livenessReporter) pollMembers(ctx context.Context, nodes []placement.Node) map[placement.NodeID]bool {
	candidates := listCandidates(nodes, r.cfg.Meta.Members(), r.cfg.Meta.Map().Stores.Members)
	self := slices.IndexFunc(candidates, func(n placement.Node) bool { return n.ID == r.cfg.Self.ID })
	if _, leader := r.cfg.Meta.Leader(); leader != "" || self < 0 {
		return nil
	}
	// A node that restarted without a quorum may have no map, and then cannot report.
	canReport := func(m *wire.ClusterMapReply) bool { return m != nil && len(m.Map.Nodes) > 0 }
	for end := self; end > 0; end -= probeBatch {
		if slices.ContainsFunc(r.fetchMaps(ctx, candidates[max(end-probeBatch, 0):end]), canReport) {
			return nil
		}
	}
	up := map[placement.NodeID]bool{}
	for i, reply := range r.fetchMaps(ctx, nodes) {
		if reply != nil && reply.Leader != "" {
			return nil // this node is cut off from the leader, or was removed
		}
		up[nodes[i].ID] = reply != nil || nodes[i].ID == r.cfg.Self.ID
	}
	return up
}

// fetchMaps asks nodes for their cluster maps. The reply of a node that does not respond is nil.
func (r *livenessReporter) fetchMaps(ctx context.Context, nodes []placement.Node) []*wire.ClusterMapReply {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	replies := make([]*wire.ClusterMapReply, len(nodes))
	var wg sync.WaitGroup
	for i, n := range nodes {
		wg.Go(func() {
			if reply, err := rpc.Call(ctx, r.cfg.RPC, n.Addr, wire.ClusterMap, &wire.ClusterMapRequest{}); err == nil {
				replies[i] = reply
			}
		})
	}
	wg.Wait()
	return replies
}

// newSeries returns a series with one sample. node is empty for a series of the whole cluster.
func newSeries(name string, node placement.NodeID, ms int64, v float64) prompb.TimeSeries {
	labels := []prompb.Label{
		{Name: "__name__", Value: name}, {Name: "instance", Value: string(node)}, {Name: "job", Value: "benchfs"},
	}
	labels = slices.DeleteFunc(labels, func(l prompb.Label) bool { return l.Value == "" })
	return prompb.TimeSeries{Labels: labels, Samples: []prompb.Sample{{Timestamp: ms, Value: v}}}
}

func boolToFloat(b bool) float64 {
	if b {
		return 1
	}
	return 0
}
