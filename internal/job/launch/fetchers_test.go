package launch

import (
	"testing"
	"testing/synctest"

	"github.com/benchfs/benchfs/internal/job/attach"
)

// The command runs while the nodes are probed for a drain's destination, and the coordinator may be killed then.
func TestSilentNodeDelaysNoOtherFetcher(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		silent, healthy := &fakeAgent{}, &fakeAgent{}
		g := attachFakes(t, silent, healthy)
		silent.down.Store(true)

		s := &fetcherSet{source: &attach.Attachment{}, nodes: g.nodes, maxShare: 64}
		done := make(chan error)
		go func() { done <- s.recruit(t.Context(), 2, 64) }()
		synctest.Wait()
		if !healthy.fetches.Load() {
			t.Error("the healthy node does not fetch while the other is being probed")
		}

		if err := <-done; err != nil || len(s.members) != 1 || s.getShare(64, g.nodes[1]) != 64 {
			t.Errorf("recruit returned %v with %d members, want the healthy node with the whole limit",
				err, len(s.members))
		}
	})
}
