package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/vfs/faultfs"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/simulate"
)

// machines is the nemesis of a simulated cluster.
type machines struct {
	t       testing.TB
	c       *simulate.Cluster
	l       *load
	r       *rand.Rand
	spec    Spec
	figures *Figures
	peers   *rpc.Client
	clients []*client.FS
}

type harm struct {
	name string
	do   func(*machines)
}

var harms = []harm{
	{"power of a node cut", (*machines).cutOne},
	{"power of all nodes cut", (*machines).cutAll},
	{"node cut off", func(m *machines) { m.c.Net.Isolate(m.any().Name) }},
	{"two nodes cut off from each other", (*machines).part},
	{"one way cut", (*machines).oneWay},
	{"clock jumps", (*machines).jump},
	{"frames lost", func(m *machines) { m.c.Disturb(0.01, 0) }},
	{"frames late", func(m *machines) { m.c.Disturb(0, time.Duration(m.r.Int64N(int64(time.Second)))) }},
	{"leader stopped in order", func(m *machines) { m.leader().Stop() }},
	{"disk emptied", (*machines).wipe},
	{"disk fails", (*machines).fail},
	{"bits of file data turned", (*machines).rot},
	{"node added, or drained and removed", (*machines).exchange},
}

// run does every kind of harm in turn, and heals the cluster after each, until the time is over.
func (m *machines) run(end time.Time) {
	harms := slices.DeleteFunc(slices.Clone(harms), func(h harm) bool { return !strings.Contains(h.name, m.spec.Only) })
	for order := m.r.Perm(len(harms)); len(harms) > 0; order = m.r.Perm(len(harms)) {
		for _, i := range order {
			if time.Now().After(end) {
				return
			}
			m.t.Logf("%8.2fs %s", m.l.now().Seconds(), harms[i].name)
			harms[i].do(m)
			m.figures.Faults[harms[i].name]++
			m.rest(12 * time.Second)
			m.heal()
			m.rest(2 * time.Second)
		}
	}
}

func (m *machines) rest(most time.Duration) { time.Sleep(time.Duration(m.r.Int64N(int64(most)))) }

func (m *machines) any() *simulate.Node { return m.c.Nodes[m.r.IntN(len(m.c.Nodes))] }

// admin calls fn with the tools of an operator until it succeeds.
func (m *machines) admin(what string, fn func(context.Context, *admin.Client) error) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	for last := error(nil); ; time.Sleep(100 * time.Millisecond) {
		err := fn(ctx, admin.New(m.clients[0]))
		if err == nil {
			return
		}
		if ctx.Err() != nil {
			m.t.Fatalf("%s: %v; before that: %v", what, err, last)
		}
		last = err
	}
}

// leader returns the node that leads the metadata.
func (m *machines) leader() (leader *simulate.Node) {
	m.admin("find the leader", func(ctx context.Context, v *admin.Client) error {
		s, err := v.Status(ctx)
		if err != nil {
			return err
		}
		i := slices.IndexFunc(m.c.Nodes, func(n *simulate.Node) bool { return n.Name == s.Leader })
		if i < 0 {
			return fmt.Errorf("the leader is %q", s.Leader)
		}
		leader = m.c.Nodes[i]
		return nil
	})
	return leader
}

func (m *machines) cutOne() { m.any().Cut(m.r.Uint64()) }

// cutAll takes the power of all nodes at once, while names are changed. File data survives that when it was synced.
func (m *machines) cutAll() {
	m.l.still.Store(true)
	defer m.l.still.Store(false)
	for m.l.busy.Load() > 0 {
		time.Sleep(time.Millisecond)
	}
	for _, f := range m.clients {
		if err := f.Sync(); err != nil {
			m.t.Errorf("sync: %v", err)
		}
	}
	m.rest(time.Second)
	m.l.dark.Store(true)
	for _, n := range m.c.Nodes {
		n.Cut(m.r.Uint64())
	}
	m.heal()
}

func (m *machines) pair() (a, b string) {
	order := m.r.Perm(len(m.c.Nodes))
	return m.c.Nodes[order[0]].Name, m.c.Nodes[order[1]].Name
}

func (m *machines) part() {
	a, b := m.pair()
	m.c.Net.Cut(a, b)
	m.c.Net.Cut(b, a)
}

func (m *machines) oneWay() { m.c.Net.Cut(m.pair()) }

// jump sets one clock wrong, and leaves it so.
func (m *machines) jump() { m.any().Skew.Store(int64(skew(m.r))) }

// wipe empties a node's disk. The cluster does not take it back before an operator has told it to forget the old one.
func (m *machines) wipe() {
	n := m.any()
	n.Wipe()
	m.rest(12 * time.Second)
	n.Start()
	if err := n.Ended(); err == nil || !strings.Contains(err.Error(), "is a member already") {
		m.t.Errorf("%s with an empty disk ended with: %v", n.Name, err)
	}
	m.remove(n.Name)
	n.Start()
}

func (m *machines) remove(node string) {
	m.admin("remove "+node, func(ctx context.Context, v *admin.Client) error {
		err := v.Remove(ctx, admin.Member{Node: node}, false)
		if errors.Is(err, syscall.ENOENT) {
			return nil // an attempt without an answer has done it
		}
		return err
	})
}

// fail breaks a disk for chunks, for the metadata, or for all.
func (m *machines) fail() {
	m.any().Break(faultfs.Fault{
		Op:    []faultfs.Op{faultfs.Write, faultfs.Sync, faultfs.Read}[m.r.IntN(3)],
		Name:  []string{"chunks", "metadata", ""}[m.r.IntN(3)],
		After: m.r.IntN(100), Err: syscall.EIO,
	})
}

// rot damages much of one disk. Everything is found and replaced while the clients work, and a second look finds nothing.
func (m *machines) rot() {
	if err := m.any().Rot(m.r, m.r.Float64()); err != nil {
		m.t.Errorf("turn bits: %v", err)
	}
	m.figures.Damaged += m.scrub()
	if left := m.scrub(); left > 0 {
		m.t.Errorf("%d damaged chunks were not replaced", left)
	}
}

// scrub has all nodes check their chunks, and returns the number of damaged ones when all are replaced.
func (m *machines) scrub() (damaged int64) {
	r := admin.RunID(m.r.Uint64() | 1)
	m.admin("scrub", func(ctx context.Context, v *admin.Client) error {
		all, err := v.Scrub(ctx, r)
		damaged = 0
		for _, n := range all {
			if n.Running || n.Repairing > 0 || n.Unrecoverable > 0 || n.Error != "" {
				return fmt.Errorf("%+v", n)
			}
			damaged += n.Corrupt
		}
		return err
	})
	return damaged
}

// fsck fails when names, files and chunks do not agree.
func (m *machines) fsck() {
	run := admin.RunID(m.r.Uint64() | 1)
	m.admin("fsck", func(ctx context.Context, v *admin.Client) error {
		r, err := v.Fsck(ctx, run, false)
		if err != nil {
			return err
		}
		if r.Running {
			return errors.New("it is not over")
		}
		if len(r.Faults) > 0 || r.Error != "" {
			m.t.Errorf("fsck: %+v", r)
		}
		return nil
	})
}

// exchange changes the members: there are three to five.
func (m *machines) exchange() {
	if n := len(m.c.Nodes); n == nodes || n < nodes+2 && m.r.IntN(2) == 0 {
		m.c.Grow()
		return
	}
	n := m.any()
	m.admin("drain "+n.Name, func(ctx context.Context, v *admin.Client) error {
		return v.Drain(ctx, admin.Member{Node: n.Name}, false)
	})
	m.admin("drain "+n.Name, func(ctx context.Context, v *admin.Client) error {
		s, err := v.Status(ctx)
		if err == nil && s.Groups.Moving > 0 {
			err = fmt.Errorf("%+v", s.Groups)
		}
		return err
	})
	m.remove(n.Name)
	m.c.Drop(n)
}

// heal mends everything and returns when all copies are back: a write that nobody has synced is safe from the next loss of power from
// then on.
func (m *machines) heal() {
	m.c.Net.Heal()
	m.c.Disturb(0, 0)
	for _, n := range m.c.Nodes {
		n.Mend()
	}
	m.admin("wait for all copies", func(ctx context.Context, v *admin.Client) error {
		if err := m.whole(ctx); err != nil {
			return err
		}
		return m.votes(ctx, v)
	})
}

// whole returns nil when all nodes are members and every chain serves with all its targets.
func (m *machines) whole(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	boots := map[placement.NodeID]uint64{}
	for _, addr := range m.c.Addrs() {
		r, err := rpc.Call(ctx, m.peers, addr, wire.Hello, &wire.Empty{})
		if err != nil {
			return err
		}
		boots[r.Node.ID] = r.Node.Boot
	}
	for _, addr := range m.c.Addrs() {
		r, err := rpc.Call(ctx, m.peers, addr, wire.ClusterMap, &wire.ClusterMapRequest{})
		if err != nil {
			return err
		}
		for _, n := range r.Map.Nodes {
			if n.Boot != boots[n.ID] { // what it had not flushed may be gone, and nobody has noticed
				return fmt.Errorf("%s does not know that %s was started anew", addr, n.ID)
			}
		}
		if n := len(r.Map.Nodes); n != len(m.c.Nodes) {
			return fmt.Errorf("%d nodes are members", n)
		}
		for g, c := range r.Map.Pools[m.spec.Replicas-1] {
			if len(c.Serving) < m.spec.Replicas {
				return fmt.Errorf("group %d of epoch %d, as %s has it: %+v", g, r.Map.Epoch, addr, c)
			}
		}
	}
	return nil
}

// votes returns nil when the metadata survives the loss of a node.
func (m *machines) votes(ctx context.Context, v *admin.Client) error {
	s, err := v.Status(ctx)
	if err != nil {
		return err
	}
	have := 0
	for _, n := range s.Nodes {
		if n.Role != "follower" {
			have++
		}
	}
	if have < nodes {
		return fmt.Errorf("%d nodes have a vote", have)
	}
	return nil
}
