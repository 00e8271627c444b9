package metadata

import (
	"bytes"
	"io"
	"strings"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// TestFeatureVersion joins nodes to a replica whose own build supports versions up to 3.
func TestFeatureVersion(t *testing.T) {
	var failed error
	m, index := newTestFSM(t, &failed), uint64(1)
	m.features = version.Features{Min: 1, Max: 3}
	apply := func(c command.Command) {
		if join, ok := c.(*command.Join); ok {
			join.Plan.Base = m.clusterMap.Load().PlanEpoch
		}
		index++
		m.Apply(&raft.Log{Index: index, Data: encodeEntry(1, &command.Entry{Cmd: c})})
	}
	join := func(id placement.NodeID, newest version.Feature) command.Command {
		node := placement.Node{ID: id, Features: version.Features{Min: 1, Max: newest}}
		return &command.Join{Nodes: []command.JoiningNode{{Node: node}}}
	}
	for _, step := range []struct {
		name string
		cmd  command.Command
		want version.Feature
	}{
		{"first node", join("a", 1), 1},
		{"newer node", join("b", 3), 1},
		{"second old node", join("c", 1), 1},
		{"one upgraded", join("a", 2), 1},
		{"last old node removed", &command.RemoveNode{Node: "c"}, 2},
		{"all upgraded", join("a", 4), 3},
		{"one downgraded", join("b", 1), 3},
	} {
		apply(step.cmd)
		if m.clusterMap.Load().FeatureVersion != step.want || failed != nil {
			t.Fatalf("%s: version %d, %v, want %d", step.name, m.clusterMap.Load().FeatureVersion, failed, step.want)
		}
	}
	var image bytes.Buffer
	if _, err := m.current.Load().snapshot().WriteTo(&image); err != nil {
		t.Fatal(err)
	}
	apply(join("b", 4))
	if failed == nil || !strings.Contains(failed.Error(), "too old") {
		t.Errorf("log entry that activates version 4: %v, want a refusal", failed)
	}
	for want, supported := range map[string]version.Features{"too old": {Min: 1, Max: 2}, "too new": {Min: 4, Max: 5}} {
		m = newTestFSM(t, &failed)
		m.features = supported
		if err := m.Restore(io.NopCloser(bytes.NewReader(image.Bytes()))); err == nil ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("snapshot at version 3, build with %v: %v, want %q", supported, err, want)
		}
	}
}
