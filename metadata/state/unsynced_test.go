package state

import (
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// restart joins a node again with a new daemon, in the given boot of its machine.
func (m *machine) restart(node string, machineBoot uint64, down ...placement.TargetID) {
	join := joinCommand(placement.Node{ID: placement.NodeID(node), Boot: machineBoot<<32 | m.data().version}, 100)
	join.Down = down
	m.do(command.Header{}, join)
}

func TestLossEpoch(t *testing.T) {
	const a, b = 1, 2
	for _, tt := range []struct {
		name   string
		events func(*machine)
		want   bool // chains of two replicas may have lost unsynced data
	}{
		{"both daemons restart", func(m *machine) {
			m.restart("a", 0, b)
			m.restart("b", 0)
		}, false},
		{"one loses power", func(m *machine) { m.restart("a", 1) }, false},
		{"second power loss before resync", func(m *machine) {
			m.restart("a", 1)
			m.restart("b", 1)
		}, true},
		{"both lose power, one returns", func(m *machine) { m.restart("a", 1, b) }, true},
		{"only replica left loses power", func(m *machine) {
			m.setTargets(placement.Down, a)
			m.restart("b", 1)
		}, true},
		{"offline replica loses power", func(m *machine) {
			m.setTargets(placement.Down, a)
			m.restart("a", 1)
		}, false},
	} {
		m := newMachine()
		m.join(t, "a", "")
		m.join(t, "b", "")
		m.fillPools(t)
		before := m.Map().Epoch
		tt.events(m)
		if c := m.Map().Pools[1][7]; (c.LossEpoch > before) != tt.want || c.Epoch < c.LossEpoch {
			t.Errorf("%s: chain = %+v after epoch %d, want loss = %t", tt.name, c, before, tt.want)
		}
	}
}

func TestMarkDurable(t *testing.T) {
	m := newMachine()
	target := m.join(t, "a", "")
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Write: true}).Attr
	early := m.data().version
	c.report(command.WriteReport{Ino: f.Ino, Modified: true, End: 9, Closes: 1, Unsynced: []command.Range{{End: 9}}})
	for _, version := range []uint64{early, m.FlushVersion()} {
		cmd := &command.MarkDurable{Targets: []command.TargetFlush{{Target: target, Version: version}}}
		needed := m.NeedsMarkDurable(cmd)
		m.do(command.Header{}, cmd)
		if needed != (version > early) || needed != (m.FlushVersion() == 0) {
			t.Errorf("flush at %d of a report after %d: needed = %t, FlushVersion = %d",
				version, early, needed, m.FlushVersion())
		}
	}
	m.restart("a", 1)
	if m.FileStatus(f.Ino).Fence != nil {
		t.Error("a durable file is verified after a power failure")
	}
}

// An async create may be committed only after its data has been lost.
func TestLossBeforeAsyncCreate(t *testing.T) {
	for name, lose := range map[string]func(*machine){
		"power failure": func(m *machine) { m.restart("a", 1) },
		"forced removal": func(m *machine) {
			m.join(t, "b", "")
			m.do(command.Header{},
				&command.SetTargets{Targets: []placement.TargetID{1}, State: placement.Out, Force: true})
		},
	} {
		m := newMachine()
		m.join(t, "a", "")
		c := newClient(t, m)
		c.must(&command.Delegate{Dir: posix.RootIno})
		ino := c.must(&command.ReserveInos{}).FirstIno
		create := newCreateOp(posix.RootIno, "f", ino)
		create.Epoch = m.Map().Epoch
		lose(m)
		if !m.MayBeLost(placement.Span{Ino: ino, Layout: testLayout, End: 9}) {
			t.Errorf("%s: a replica without the create trusts the chunk", name)
		}
		c.must(&command.Batch{Ops: []command.Op{create}})
		c.must(&command.ReportWrites{
			Files: []command.WriteReport{
				{Ino: ino, Modified: true, End: 9, Closes: 1, Unsynced: []command.Range{{End: 9}}},
			},
		})
		st := m.FileStatus(ino)
		holes := []command.Holes{{Groups: st.Verify.Groups, Ranges: []command.Range{{Off: 4, End: st.Verify.End}}}}
		m.do(command.Header{},
			&command.FinishFence{Ino: ino, Generation: st.Attr.Generation, Epoch: m.Map().Epoch, End: 4, Holes: holes})
		if off, found := m.FindLoss(ino, 0, 9); off != 4 || !found || m.stat(t, ino).Size != 9 {
			t.Errorf("%s: FindLoss = %d, %t in %+v", name, off, found, m.stat(t, ino))
		}
	}
}

// New writes could hide what a power failure has destroyed, so a writer must first report all earlier ones.
func TestLostWriterReportsBeforeResuming(t *testing.T) {
	m := newMachine()
	m.join(t, "a", "")
	c := newClient(t, m)
	ino := c.must(&command.Create{At: root("f"), Write: true}).Attr.Ino
	c.must(&command.AcquireWrite{Ino: ino, End: 9})
	m.restart("a", 1)
	acquire := func() command.Result {
		st := m.FileStatus(ino)
		holes := []command.Holes{{Groups: st.Verify.Groups, Ranges: []command.Range{{End: st.Verify.End}}}}
		m.do(command.Header{},
			&command.FinishFence{Ino: ino, Generation: st.Attr.Generation, Epoch: m.Map().Epoch, Holes: holes})
		return c.must(&command.AcquireWrite{Ino: ino, End: 20})
	}

	refusal := acquire()
	if refusal.LostGrant == 0 || refusal.Grant.ID != 0 {
		t.Fatalf("AcquireWrite before any report = %+v, want a refusal", refusal)
	}
	c.report(command.WriteReport{Ino: ino, Unsynced: []command.Range{{End: 4}}})
	if r := acquire(); r.LostGrant == 0 || r.Grant.ID != 0 {
		t.Fatalf("AcquireWrite before the last report = %+v, want a refusal", r)
	}
	c.report(command.WriteReport{Ino: ino, Unsynced: []command.Range{{Off: 4, End: 9}}, Abandon: refusal.LostGrant})
	if r := acquire(); r.LostGrant != 0 || r.Grant.ID == 0 {
		t.Errorf("AcquireWrite after the last report = %+v, want a delegation", r)
	}
	if off, found := m.FindLoss(ino, 8, 20); off != 8 || !found {
		t.Errorf("FindLoss = %d, %t, want the last byte that was written", off, found)
	}
}
