package cluster

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// SettingsChecker finds the settings of this node that are not in effect, and logs each once. It
// runs apart from the heartbeats, which must not wait for the metadata's lock.
type SettingsChecker struct {
	self   placement.Node
	config func() *config.Config
	meta   controlReader
	log    *zap.Logger

	latest    atomic.Pointer[checkedSettings]
	conflicts atomic.Pointer[[]string] // from the last heartbeat response

	mu       sync.Mutex // serializes Check
	logged   []string
	compared struct {
		config   *config.Config
		actual   config.ClusterState
		warnings []string
	}
}

type controlReader interface {
	Map() *placement.Map
	Control() (*wire.Control, error)
	Durability() string
}

// checkedSettings is the immutable result of a check.
type checkedSettings struct {
	config   *config.Config
	shared   wire.Settings
	local    []string // the warnings that depend only on config
	warnings []string // all but conflicts with other nodes
}

// NewSettingsChecker returns a checker of the configuration that current returns.
func NewSettingsChecker(self placement.Node, current func() *config.Config, meta controlReader, log *zap.Logger,
) *SettingsChecker {
	s := &SettingsChecker{self: self, config: current, meta: meta, log: log}
	s.latest.Store(&checkedSettings{})
	s.conflicts.Store(new([]string))
	return s
}

// Run checks the settings every second until ctx is canceled.
func (s *SettingsChecker) Run(ctx context.Context) error {
	for s.Check(); backoff.Sleep(ctx, periodic.Until(time.Second)); {
		s.Check()
	}
	return nil
}

// Check updates the warnings and logs the new ones.
func (s *SettingsChecker) Check() {
	s.mu.Lock()
	defer s.mu.Unlock()
	next := *s.latest.Load()
	if cfg := s.config(); cfg != next.config {
		next = checkedSettings{config: cfg, shared: cfg.SharedSettings(), local: cfg.Warnings()}
	}
	next.warnings = slices.Concat(next.local, s.compareWithCluster(next.config))
	s.latest.Store(&next)
	all := s.Warnings()
	for _, w := range all {
		if !slices.Contains(s.logged, w) {
			s.log.Warn("a setting is not in effect", zap.String("warning", w))
		}
	}
	s.logged = all
}

func (s *SettingsChecker) compareWithCluster(cfg *config.Config) []string {
	m := s.meta.Map()
	if node, _ := m.Node(s.self.ID); node.Boot != s.self.Boot {
		return nil // the replica is out of date until the node has joined
	}
	c, err := s.meta.Control()
	if err != nil {
		return nil // the node is stopping
	}
	actual := config.ClusterState{
		Durability: s.meta.Durability(), Default: c.Default, RootLayout: c.RootLayout, RootUID: c.RootUID,
		RootGID: c.RootGID, RootMode: c.RootMode,
	}
	if cfg != s.compared.config || actual != s.compared.actual { // too expensive to repeat on an idle node
		s.compared.config = cfg
		s.compared.actual = actual
		s.compared.warnings = cfg.CheckCluster(actual)
	}

	// Clip makes the append below copy the slice, which is cached and has been returned to earlier callers.
	warnings := slices.Clip(s.compared.warnings)
	// Configured peers may be about to join.
	if nodes, want := max(len(m.Nodes), len(cfg.Network.Peers)), actual.RootLayout.Replicas; nodes < int(want) {
		warnings = append(warnings, fmt.Sprintf("storage.replicas: %d replicas need as many nodes, "+
			"but the cluster has %d; add nodes", want, nodes))
	}
	return warnings
}

// Warnings describes the settings that are not in effect or that differ from another node's.
func (s *SettingsChecker) Warnings() []string {
	return slices.Concat(s.latest.Load().warnings, *s.conflicts.Load())
}

// findConflicts compares a node's shared settings with the leader's. A key that does not apply to the
// leader is compared with the first node to which it does. d.mu must be held.
func (d *failureDetector) findConflicts(own wire.Settings, leader placement.NodeID, m *placement.Map,
) (conflicts []string) {
	for _, key := range slices.Sorted(maps.Keys(own)) {
		other := leader
		for i := 0; d.members[other].settings[key] == "" && i < len(m.Nodes); i++ {
			other = m.Nodes[i].ID
		}
		if value := d.members[other].settings[key]; value != "" && value != own[key] {
			conflicts = append(conflicts, fmt.Sprintf("%s: %s differs from %s on node %s; "+
				"use the same value on all nodes", key, own[key], value, other))
		}
	}
	return conflicts
}
