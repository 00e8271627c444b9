package monitor

import (
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/metrics/store"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/node/monitor/storeproc"
)

func newTestReplica(t *testing.T) *replica {
	r := newReplica(&Config{Self: placement.Node{ID: "a", Boot: 1}, DataDir: t.TempDir(), Log: zap.NewNop()})
	r.supervisor = storeproc.NewSupervisor(storeproc.Config{Registry: prometheus.NewRegistry()})
	return r
}

func TestOnlyReleasedContentIsDeleted(t *testing.T) {
	since := func(version uint64) []placement.Store { return []placement.Store{{Node: "a", Since: version}} }
	for name, tt := range map[string]struct {
		next            placement.Stores
		kept, unclaimed bool
	}{
		"still a member":     {placement.Stores{ID: 1, Version: 6, Members: since(5)}, true, false},
		"released":           {placement.Stores{ID: 1, Version: 6}, false, false},
		"released and added": {placement.Stores{ID: 1, Version: 7, Members: since(7)}, false, false},
		"map from a backup":  {placement.Stores{ID: 1, Version: 4}, true, true},
		"rebuilt map":        {placement.Stores{ID: 2, Version: 9}, true, true},
		"in a rebuilt map":   {placement.Stores{ID: 2, Version: 9, Members: since(9)}, true, false},
	} {
		r := newTestReplica(t)
		block, snapshots := filepath.Join(r.dir, "block"), filepath.Join(r.dir, snapshotDir)
		_, err := r.apply(t.Context(), &placement.Stores{ID: 1, Version: 5, Members: since(5)})
		if err := errors.Join(err, os.Mkdir(block, 0o700), os.Mkdir(snapshots, 0o700)); err != nil {
			t.Fatal(err)
		}
		unclaimed, err := r.apply(t.Context(), &tt.next)
		if kept := os.Remove(block) == nil; err != nil || kept != tt.kept || unclaimed != tt.unclaimed {
			t.Errorf("%s: kept %v, unclaimed %v, %v; want %v, %v", name, kept, unclaimed, err, tt.kept, tt.unclaimed)
		}
		if _, err := os.Stat(snapshots); err != nil {
			t.Errorf("%s: %v", name, err)
		}
		if held := r.claim.Load(); (held != nil) != (tt.next.Members != nil) {
			t.Errorf("%s: claim %v with members %v", name, held, tt.next.Members)
		}
	}
}

func TestTopology(t *testing.T) {
	r := newTestReplica(t)
	p := &pipeline{cfg: r.cfg, replica: r}
	m := &placement.Map{Nodes: []placement.Node{{ID: "a"}, {ID: "b", HTTPAddr: "b"}, {ID: "c", HTTPAddr: "c"}}}
	m.Stores.Members = []placement.Store{{Node: "a", Complete: true}, {Node: "b"}, {Node: "c", Leaving: true}}
	if got := p.topology(m, true); !got.Unjoined || !got.ReadOnly {
		t.Errorf("with a map from before the restart: %+v", got)
	}
	m.Nodes[0] = r.cfg.Self
	got, want := p.topology(m, true), store.Topology{
		Peers: []string{"http://b", "http://c"}, Replicas: []string{"http://b" + writePath},
		RuleStores: []string{"", "http://b"}, Complete: true, Current: true, Leaving: []string{"http://c"},
	}
	slices.Sort(got.Peers)
	slices.Sort(got.RuleStores)
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
	if p.topology(m, false).Current {
		t.Error("current without a leader")
	}
	m.Stores.Members[0].Leaving = true
	if !p.topology(m, true).ReadOnly {
		t.Error("a leaving store takes writes")
	}
}
