package launch

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/job/launch/control"
)

func TestTakeoverNeedsMostNodesAndOneRefusal(t *testing.T) {
	// Each letter is a node, which serves this coordinator (s), is lost (l), or is taken by another coordinator (t).
	for nodes, want := range map[string]bool{
		"sss":   false,
		"stt":   true,
		"stl":   true,  // the successor may have won the lost node
		"sll":   false, // nothing shows that there is a successor
		"sst":   false, // a candidate has won too few
		"sstt":  false, // half is no majority
		"sttl":  true,
		"ssttl": true,
	} {
		g := &group{}
		for _, state := range nodes {
			n := &node{taken: state == 't'}
			if state == 's' {
				n.contact = t.Context()
			}
			g.nodes = append(g.nodes, n)
		}
		if got := g.isReplaced(); got != want {
			t.Errorf("%s: isReplaced() = %v, want %v", nodes, got, want)
		}
	}
}

func TestOnlyFormerAgentsCountAsTaken(t *testing.T) {
	loyal := &node{}
	loyal.markTaken()
	if loyal.isTaken() {
		t.Error("an agent that has never served this coordinator counts as taken from it")
	}

	former := &node{}
	former.markReached(control.PingReply{})
	former.markTaken()
	if !former.isTaken() || !former.isLost() {
		t.Errorf("an agent that has left: taken %t, lost %t; want both", former.isTaken(), former.isLost())
	}
}

func TestResignedCoordinatorOnlyWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		own, silent := &fakeAgent{}, &fakeAgent{}
		g := attachFakes(t, own, silent)
		g.nodes[0].relaunch = func(context.Context) error {
			t.Error("an agent that the successor has stopped was launched again")
			return nil
		}
		silent.down.Store(true)
		time.AfterFunc(time.Hour, func() { own.exited.Store(true) })

		start := time.Now()
		g.resign()
		g.awaitAgents(t.Context())
		if waited := time.Since(start); waited < time.Hour || waited > time.Hour+time.Minute {
			t.Errorf("waited %v for an agent that has exited after an hour", waited)
		}
	})
}
