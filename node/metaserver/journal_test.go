package metaserver

import (
	"testing"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

func TestJournalReportsMissingChanges(t *testing.T) {
	var table watchTable
	change := []state.Modification{{Ino: posix.RootIno}}
	table.record(nil, change)
	if table.journal.end() != 0 {
		t.Error("a change was recorded without a watch")
	}

	w, err := table.open(&wire.WatchRequest{}, "")
	if err != nil {
		t.Fatal(err)
	}
	for i, step := range []struct {
		what     []state.Modification
		times    int
		complete bool
	}{
		{change, 3, true},
		{change, maxJournalChanges + 1, false},
		{change, 3, true},
		{[]state.Modification{{Repaired: true}}, 1, false},
		{change, 3, true},
	} {
		for range step.times {
			table.record(nil, step.what)
		}
		table.prune(func(wire.WatchID) bool { return false })
		_, changes, complete := table.beginObservation(w, uint64(i+1))
		if complete != step.complete || complete && len(changes) != step.times {
			t.Errorf("step %d: %d changes, complete %v", i, len(changes), complete)
		}
	}

	table.prune(func(wire.WatchID) bool { return true })
	table.record(nil, change)
	if table.journal.changes != nil {
		t.Error("the journal has outlived the last watch")
	}
}
