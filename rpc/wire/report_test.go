package wire

import (
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/report"
)

func TestHealthSummary(t *testing.T) {
	node := func(id, state string, target TargetStatus, o Outage) NodeStatus {
		return NodeStatus{
			Node: placement.Node{ID: placement.NodeID(id)}, State: state, Targets: []TargetStatus{target}, Outage: o,
		}
	}
	up, down := TargetStatus{State: placement.Up}, TargetStatus{State: placement.Down}
	dead := node("b", "down", down, Outage{})
	for _, tt := range []struct {
		nodes       []NodeStatus
		chains      placement.Health
		level, want string
	}{
		{
			[]NodeStatus{node("a", "up", up, Outage{})},
			placement.Health{Misplaced: 1, Syncing: 1},
			"ok",
			"The cluster is healthy.",
		},
		{[]NodeStatus{node("a", "down", up, Outage{})}, placement.Health{}, "warn", "a is down."},
		{
			[]NodeStatus{node("a", "up", TargetStatus{NearFull: true}, Outage{})},
			placement.Health{},
			"warn",
			"a is nearly full; all data is available.",
		},
		{
			nil,
			placement.Health{Degraded: 1, Syncing: 1},
			"warn",
			"All data is available, with reduced redundancy; repair is running.",
		},
		{
			[]NodeStatus{node("a", "up", down, Outage{Repair: RepairScheduled, RepairIn: 90})},
			placement.Health{Degraded: 1},
			"warn", "a has an offline target; all data is available, with reduced redundancy; repair starts in 1m30s.",
		},
		{
			[]NodeStatus{node("a", "down", TargetStatus{State: placement.Out}, Outage{Repair: RepairNoSpare})},
			placement.Health{},
			"warn", "a is down; all data is available, with reduced redundancy; repair needs another target.",
		},
		{
			[]NodeStatus{dead, dead, dead, dead},
			placement.Health{Unavailable: 1},
			"error",
			"4 nodes are down; some data is unavailable.",
		},
	} {
		reply := ClusterStatusReply{Leader: "leader", Nodes: tt.nodes, Chains: tt.chains}
		if got := reply.Report().Health; got != (report.Health{Level: tt.level, Summary: tt.want}) {
			t.Errorf("health = %v, want %s: %s", got, tt.level, tt.want)
		}
	}
}

// Commands that a client sends on its own have empty credentials, which must not be taken for root's.
func TestSubjectOfCommands(t *testing.T) {
	op := command.Op{Cmd: &command.Unlink{At: command.At{Dir: 5, Path: "name"}}}
	op.Cred.UID = 1000
	for _, tt := range []struct {
		cmd  command.Command
		want Subject
	}{
		{op.Cmd, Subject{UserOf(0), command.At{Dir: 5, Path: "name"}}},
		{&command.Batch{Ops: []command.Op{op}}, Subject{UserOf(1000), command.At{Dir: 5, Path: "name"}}},
		{&command.Batch{}, Subject{}},
		{&command.Delegate{Dir: 5}, Subject{File: command.At{Dir: 5}}},
		{&command.ReportWrites{}, Subject{}},
	} {
		if got := FindSubject(&command.Entry{Cmd: tt.cmd}); got != tt.want {
			t.Errorf("subject of %T = %+v, want %+v", tt.cmd, got, tt.want)
		}
	}
}
