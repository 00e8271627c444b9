package metadata

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/rpc/wire"
)

// TestMembership grows a cluster from one node to five and shrinks it again. The log is compacted
// first, so that new members must install a snapshot.
func TestMembership(t *testing.T) {
	c := newCluster(t, 1, smallFiles)
	file := 0
	createFiles := func() {
		for range 100 {
			file++
			c.create(fmt.Sprint(file))
		}
	}
	c.wait("log compaction", func() bool {
		createFiles()
		first, err := c.leader().Disk.store.FirstIndex()
		return first > 1 && err == nil
	})
	for len(c.nodes) < 5 {
		n := c.start(memfs.New())
		c.join(n)
		if first, err := n.Disk.store.FirstIndex(); err != nil || first == 1 {
			t.Errorf("%s has the whole log (%v): it did not start from a snapshot", n.cfg.Node.ID, err)
		}
		createFiles()
	}
	for _, n := range c.nodes {
		c.wait("replication", func() bool {
			lost, err := n.missingFiles(Local, "1", fmt.Sprint(file))
			return lost == nil && err == nil
		})
		if n.ClusterID() != c.leader().ClusterID() {
			t.Errorf("%s belongs to cluster %q", n.cfg.Node.ID, n.ClusterID())
		}
	}
	for len(c.nodes) > 1 {
		l := c.leader()
		i := 0
		for c.nodes[i] == l {
			i++
		}
		removed := c.nodes[i]
		if err := l.Membership.RemoveMember(testContext(t), removed.cfg.Node.ID); err != nil {
			t.Fatal(err)
		}
		c.drop(removed)
		if err := removed.Close(); err != nil {
			t.Error(err)
		}
		c.waitVoters()
		createFiles()
	}
	if ms := c.leader().Members(); len(ms) != 1 || !ms[0].Voter {
		t.Errorf("members at the end: %v", ms)
	}
}

// TestNextVoterChange encodes members as letters: L is the leader, V a voter, v an unresponsive
// voter, n a nonvoter that has caught up, - a lagging nonvoter, and x an unresponsive one.
func TestNextVoterChange(t *testing.T) {
	for _, tt := range []struct{ members, want string }{
		{"L", ""},
		{"L-", ""},
		{"Ln", "promote 1"},
		{"LV", ""},
		{"Lv", ""},
		{"LVn", "promote 2"},
		{"LVVn", ""},
		{"LVV-", ""},
		{"LVvn", "promote 3"},
		{"LVvV", "demote 2"},
		{"LVVV", "demote 1"},
		{"LVVnn", "promote 3"},
		{"LVVVV", ""},
		{"LVVVVn", "remove 5"},
		{"LVVVV-", ""},
		{"LVVVVnx", "remove 6"},
		{"LVVx", ""},
		{"LVVVvn", "promote 5"},
		{"LVVVvV", "demote 4"},
		{"LVv-", ""},
		{"VL", ""},
		{"VLVV", "demote 0"},
	} {
		t.Run(tt.members, func(t *testing.T) {
			var all []memberStatus
			for i, m := range tt.members {
				s := memberStatus{
					ID: raft.ServerID(fmt.Sprint(i)), self: m == 'L', alive: m != 'v' && m != 'x',
					caughtUp: m == 'n',
				}
				if !strings.ContainsRune("LVv", m) {
					s.Suffrage = raft.Nonvoter
				}
				all = append(all, s)
			}
			got := ""
			if m, ok := nextVoterChange(all, 5); ok {
				got = map[bool]string{true: "demote ", false: "promote "}[m.isVoter()] + string(m.ID)
			} else if m, ok := findSpareMember(all, 5); ok {
				got = "remove " + string(m.ID)
			}
			if got != tt.want {
				t.Errorf("nextVoter(%s) = %q, want %q", tt.members, got, tt.want)
			}
		})
	}
}

// TestWipedMember wipes one voter's disk while a second voter lacks entries that the first had
// acknowledged. Although they are two of three voters, they must not form a quorum.
func TestWipedMember(t *testing.T) {
	c := newCluster(t, 3, nil)
	leader := c.leader()
	others := slices.DeleteFunc(slices.Clone(c.nodes), func(n *testNode) bool { return n == leader })
	wiped, lagging := others[0], others[1]
	c.create("1")
	c.wait("replication", func() bool {
		lost, err := lagging.missingFiles(Local, "1")
		return lost == nil && err == nil
	})
	c.isolate(lagging, true)
	for i := range 20 {
		c.create(fmt.Sprint(i + 2))
	}
	term, index := leader.Raft.Term(), leader.Raft.AppliedIndex()
	leader.kill(0)
	wiped.kill(0)
	wiped.disk = memfs.New()
	wiped.restart()
	c.isolate(lagging, false)
	for _, when := range []string{"before", "after"} {
		for end := time.Now().Add(8 * wiped.cfg.Heartbeat); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
			if id, _ := lagging.Leader(); id == lagging.cfg.Node.ID {
				t.Fatalf("%s was elected with the vote of a wiped member %s its admission", id, when)
			}
		}
		// As if the leader had died right after it admitted the node.
		if err := wiped.Raft.Admit(lagging.ClusterID(), term, index); err != nil {
			t.Fatal(err)
		}
	}
	leader.restart()
	c.checkFiles("%d", 21)

	// Once readmitted, the wiped node counts toward the quorum again.
	l := c.leader()
	// test nodes are not in the cluster map
	if _, err := l.Membership.AddMember(testContext(t), &wire.JoinRequest{Node: wiped.cfg.Node}); err != nil {
		t.Fatal(err)
	}
	if err := wiped.Raft.Admit(l.ClusterID(), l.Raft.Term(), 0); err != nil {
		t.Fatal(err)
	}
	c.waitVoters()
	lagging.kill(0)
	c.create("22")
	c.checkFiles("%d", 22)
}
