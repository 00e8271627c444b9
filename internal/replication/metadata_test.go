package replication

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
)

// TestWorldIsLikeTheMetadata holds what [world] does to chains to what the metadata does.
func TestWorldIsLikeTheMetadata(t *testing.T) {
	s, index := state.New(layout), uint64(0)
	do := func(h command.Header, c command.Command) command.Result {
		index++
		r := s.Apply(index, &command.Entry{Header: h, Cmd: c})
		if r.Errno != 0 {
			t.Fatalf("%T: %v", c, r.Errno)
		}
		return r
	}
	for i := range uint64(3) {
		do(command.Header{}, &command.Join{
			Node: placement.Node{ID: placement.NodeID(fmt.Sprint(i)), Boot: 1}, Dirs: []placement.Directory{{Instance: i + 1}},
		})
	}
	session := do(command.Header{}, &command.SessionOpen{}).Session
	do(command.Header{Session: session, Seq: 1}, &command.Create{At: command.At{Dir: posix.RootIno, Path: "file"}, Write: true})

	w := &world{cluster: s.Map()}
	r := rand.New(rand.NewPCG(1, 1))
	for range 50 {
		id := placement.TargetID(1 + r.IntN(3))
		chain := s.Map().Pools[2][group]
		target, _ := s.Map().Target(id)
		what := "in sync"
		switch {
		case r.IntN(2) == 0:
			do(command.Header{}, &command.Synced{Target: id, Chains: []command.Duty{{Pool: 2, Group: group, Epoch: chain.Epoch}}})
			w.change(func(c *placement.Chain) {
				synced(c, id, c.Epoch)
				if head, _ := s.Map().Target(chain.Serving[0]); head.State == placement.Down { // one step more, which the world can take too
					down(c, head.ID)
				}
			})
		case target.State == placement.Up:
			what = "down"
			do(command.Header{}, &command.SetTargets{Targets: []placement.TargetID{id}, State: placement.Down})
			w.change(func(c *placement.Chain) { down(c, id) })
		default:
			what = "up"
			do(command.Header{}, &command.SetTargets{Targets: []placement.TargetID{id}, State: placement.Up})
			w.change(func(c *placement.Chain) { up(c, id) })
		}
		if got, want := w.cluster.Pools[2][group], s.Map().Pools[2][group]; !got.Same(want) {
			t.Fatalf("%d is %s: the world has %+v, the metadata %+v", id, what, got, want)
		}
	}
}
