package monitor

import (
	"context"
	"fmt"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// relayTimeout bounds the wait for a hung node. It is less than a mount waits for its last announcement.
const relayTimeout = timing.ElectionWait * 2 / 3

// newLossCounters keeps the losses that are certain apart from those that are only possible, as when the session of a
// mount that has only read expires.
func newLossCounters(r prometheus.Registerer) (lostChanges, clientTimeouts prometheus.Counter) {
	lostChanges = prometheus.NewCounter(prometheus.CounterOpts{
		Name: "benchfs_cluster_lost_changes_total",
		Help: "Times that a client has dropped acknowledged changes. Each node counts all.",
	})
	clientTimeouts = prometheus.NewCounter(prometheus.CounterOpts{
		Name: "benchfs_cluster_client_timeouts_total",
		Help: "Sessions that have timed out while their clients could have had unstored changes. Each node counts all.",
	})
	r.MustRegister(lostChanges, clientTimeouts)
	return lostChanges, clientTimeouts
}

// RegisterRPC installs the methods by which mounts announce lost changes.
func (m *Monitor) RegisterRPC(s *rpc.Server) {
	rpc.Handle(s, wire.AnnounceLoss, m.announceLoss)
	rpc.Handle(s, wire.RelayLoss, func(_ context.Context, r *wire.LostChanges) (*wire.Empty, error) {
		m.recordLoss(r)
		return &wire.Empty{}, nil
	})
}

func (m *Monitor) announceLoss(ctx context.Context, r *wire.LostChanges) (*wire.Empty, error) {
	if !m.cfg.Meta.IsLeader() {
		_, leader := m.cfg.Meta.Leader()
		return nil, wire.NotLeader(leader)
	}
	if err := rpc.Park(ctx); err != nil {
		return nil, err
	}

	// Any client can send these, and all nodes keep them in memory, so their lengths are limited.
	r.Client = fmt.Sprintf("%.256s", r.Client)
	r.Path = fmt.Sprintf("%.1024s", r.Path)
	r.Reason = fmt.Sprintf("%.1024s", r.Reason)
	m.recordLoss(r)
	m.cfg.Log.Error("a mount has lost acknowledged changes; its log names the files", zap.String("peer", r.Client))
	m.relayLoss(ctx, r)
	return &wire.Empty{}, nil
}

// AnnounceExpiry reports a possible loss on behalf of one or more clients whose sessions have timed out.
func (m *Monitor) AnnounceExpiry(ctx context.Context, clients []string) {
	r := &wire.LostChanges{Client: fmt.Sprintf("%.256s", clients[0]), Count: uint32(len(clients))}
	m.recordLoss(r)
	m.cfg.Log.Warn("clients have timed out, and may have lost changes", zap.Strings("peers", clients))
	m.relayLoss(ctx, r)
}

func (m *Monitor) relayLoss(ctx context.Context, r *wire.LostChanges) {
	// Each node has its own list of events, and a user reads any one of them. A node that is down misses this event,
	// as it does all others.
	ctx, cancel := context.WithTimeout(ctx, relayTimeout)
	defer cancel()
	var relays sync.WaitGroup
	for _, n := range m.cfg.Meta.Map().Nodes {
		if n.ID != m.cfg.Self.ID {
			relays.Go(func() { _, _ = rpc.Call(ctx, m.cfg.RPC, n.Addr, wire.RelayLoss, r) })
		}
	}
	relays.Wait()
}

func (m *Monitor) recordLoss(r *wire.LostChanges) {
	if r.Reason == "" {
		m.clientTimeouts.Add(float64(r.Count))
		text := fmt.Sprintf("the client %q has timed out, and may have lost changes; check what it was writing",
			r.Client)
		if r.Count > 1 {
			text += ". The leader's log names further clients"
		}
		m.events.append(wire.Event{Time: m.cfg.Now().UTC(), Level: "error", Text: text})
		return
	}

	m.lostChanges.Add(float64(r.Count))

	// The quotes keep a client's control characters from an operator's terminal.
	names := fmt.Sprintf(" of %q: %q", r.Path, r.Reason)
	if r.Count > 1 {
		names += "; its log names any further files"
	}
	text := fmt.Sprintf("the mount %q has lost changes", r.Client)
	m.events.append(wire.Event{Time: m.cfg.Now().UTC(), Level: "error", Text: text, Names: names})
}
