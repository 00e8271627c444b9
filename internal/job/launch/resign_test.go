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

func TestResignedCoordinatorAwaitsAgents(t *testing.T) {
	const outage, exit = 10 * time.Minute, time.Hour
	for name, tt := range map[string]struct{ silentFrom, silentUntil, want time.Duration }{
		"short outage":       {time.Minute, 5 * time.Minute, exit},
		"host vanishes":      {time.Minute, 2 * exit, time.Minute + outage},
		"has never returned": {0, 2 * exit, control.LostAfter},
	} {
		synctest.Test(t, func(t *testing.T) {
			a := &fakeAgent{}
			g := attachFakes(t, a)
			a.down.Store(tt.silentFrom == 0)
			time.AfterFunc(tt.silentFrom, func() { a.down.Store(true) })
			time.AfterFunc(tt.silentUntil, func() { a.down.Store(false) })
			time.AfterFunc(exit, func() { a.exited.Store(true) })

			start := time.Now()
			g.resign()
			g.awaitAgents(t.Context(), outage)
			if waited := time.Since(start); (waited - tt.want).Abs() > control.LostAfter {
				t.Errorf("%s: waited %v, want about %v", name, waited, tt.want)
			}
		})
	}
}

func TestReplacedCoordinatorLaunchesNoAgent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := &fakeAgent{}
		n := attachFakes(t, a).nodes[0]
		n.relaunch = func(context.Context) error {
			t.Error("an agent that the successor has stopped was launched again")
			return nil
		}
		n.markTaken()
		a.exited.Store(true)
		time.Sleep(time.Minute)
	})
}
