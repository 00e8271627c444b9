package publish

import (
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/job/manifest"
)

// expectManifest checks that the manifest describes exactly this state.
func (j *job) expectManifest(t testing.TB, state model) manifest.Manifest {
	t.Helper()
	m, err := j.ReadManifest(j.ctx)
	if err != nil {
		t.Fatal(err)
	}

	if got := slices.Sorted(maps.Keys(m)); !slices.Equal(got, state.listPaths()) {
		t.Fatalf("the manifest has %q, want %q", got, state.listPaths())
	}
	for name, n := range state {
		if e := m[name]; e.Mode.Type() != n.mode.Type() || e.Mtime != n.mtime {
			t.Fatalf("the manifest has %+v, want mode %v and mtime %d", e, n.mode, n.mtime)
		}
	}
	return m
}

func testRefusedMarkers(t *testing.T) {
	j := newSite(t, inS3).drain("job")
	j.actor.setHook(func(op operation) error {
		if op.call == http.MethodPut && strings.HasSuffix("/"+op.path, "/") {
			return statusError(http.StatusBadRequest)
		}
		return nil
	})

	state := parseModel("d/f=1")
	j.publish(state, "")
	if e := j.expectManifest(t, state)["d"]; e.Version != manifest.NoMarker {
		t.Errorf("the directory is recorded as %+v", e)
	}
}

// A restore may take the link group of one name from the manifest, and that of another from its object.
func testLinksAfterUndo(t *testing.T) {
	s := newSite(t, inS3)
	j := s.drain("job")
	state := parseModel("a=1")
	state["b"] = state["a"]
	j.publish(state, "")
	j.publish(parseModel("a=2"), "set")

	m := s.undo("set").expectManifest(t, state)
	s.expect(state)
	objects := s.read()
	for _, name := range []string{"a", "b"} {
		if got, want := m[name].LinkGroup, objects[name].id; got != want {
			t.Errorf("%s has the link group %q in the manifest, but %q in its object", name, got, want)
		}
	}
}

// The drain is suspended during the undo, which would otherwise be refused.
func TestUndoOfStageOutLeavesManifestOfDrain(t *testing.T) {
	defer func(old time.Duration) { treeWatchPeriod = old }(treeWatchPeriod)
	treeWatchPeriod = time.Millisecond

	s := newSite(t, local)
	j := s.drain("suspended")
	j.publish(parseModel("a=1"), "")
	s.open(Options{Job: "out"}).publish(parseModel("b=2"), "set")
	_, err := Undo(j.ctx, s.location, "set")
	must(t, err)

	j.publish(parseModel("c=3"), "")
	j.expectManifest(t, j.state)
}
