package replication

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
)

// TestSimulationMatchesMetadata checks the chain transitions of [simulation] against the real
// metadata state machine.
func TestSimulationMatchesMetadata(t *testing.T) {
	s, index := state.New(layout), uint64(0)
	do := func(h command.Header, c command.Command) command.Result {
		index++
		s.Plan(c, 0)
		r := s.Apply(index, &command.Entry{Header: h, Cmd: c})
		if r.Errno != 0 {
			t.Fatalf("%T: %v", c, r.Errno)
		}
		return r
	}
	for i := range uint64(3) {
		do(command.Header{}, &command.Join{Nodes: []command.JoiningNode{{
			Node: placement.Node{ID: placement.NodeID(fmt.Sprint(i)), Boot: 1},
			Dirs: []placement.Directory{{Instance: i + 1}},
		}}})
	}
	session := do(command.Header{}, &command.SessionOpen{}).Session
	do(command.Header{Session: session, Seq: 1},
		&command.Create{At: command.At{Dir: posix.RootIno, Path: "file"}, Write: true})

	sim := &simulation{cluster: s.Map()}
	r := rand.New(rand.NewPCG(1, 1))
	for range 50 {
		id := placement.TargetID(1 + r.IntN(3))
		chain := s.Map().Pools[2][group]
		target, _ := s.Map().Target(id)
		label := "in sync"
		switch {
		case r.IntN(2) == 0:
			do(command.Header{},
				&command.Synced{Reports: []command.SyncReport{
					{Target: id, Chains: []command.ChainRef{{Pool: 2, Group: group, Epoch: chain.Epoch}}},
				}})
			sim.updateChain(func(c *placement.Chain) {
				markSynced(c, id, c.Epoch)
				if len(c.Serving) == 3 {
					c.Serving = slices.Clone(chain.Goal) // the simulation's own goal is in the order of the IDs
				}
				// The metadata also drops a head that is down; the simulation has a separate step
				// for that.
				if head, _ := s.Map().Target(chain.Serving[0]); head.State == placement.Down {
					markDown(c, head.ID)
				}
			})
		case target.State == placement.Up:
			label = "down"
			do(command.Header{}, &command.SetTargets{Targets: []placement.TargetID{id}, State: placement.Down})
			sim.updateChain(func(c *placement.Chain) { markDown(c, id) })
		default:
			label = "up"
			do(command.Header{}, &command.SetTargets{Targets: []placement.TargetID{id}, State: placement.Up})
			sim.updateChain(func(c *placement.Chain) { markUp(c, id) })
		}
		if got, want := sim.cluster.Pools[2][group], s.Map().Pools[2][group]; !got.SameMembers(want) {
			t.Fatalf("target %d is %s: simulation has %+v, metadata has %+v", id, label, got, want)
		}
	}
}
