package metadata

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/vfs/memfs"
)

// TestMembership grows a cluster from one node to five and shrinks it again. Small snapshots make the later nodes start
// from one.
func TestMembership(t *testing.T) {
	c := newCluster(t, 1, small)
	file := 0
	more := func() {
		for range 100 {
			file++
			c.create(fmt.Sprint(file))
		}
	}
	c.wait("log that lacks its beginning", func() bool {
		more()
		first, err := c.leader().logs.FirstIndex()
		return first > 1 && err == nil
	})
	for len(c.nodes) < 5 {
		n := c.start(memfs.New())
		c.join(n)
		if first, err := n.logs.FirstIndex(); err != nil || first == 1 {
			t.Errorf("%s has the whole log (%v): it did not start from a snapshot", n.cfg.Node.ID, err)
		}
		more()
	}
	for _, n := range c.nodes {
		c.wait("copy", func() bool {
			lost, err := n.missing(Local, "1", fmt.Sprint(file))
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
		gone := c.nodes[i]
		if err := l.RemoveMember(deadline(t), gone.cfg.Node.ID); err != nil {
			t.Fatal(err)
		}
		c.drop(gone)
		if err := gone.Close(); err != nil {
			t.Error(err)
		}
		c.waitVoters()
		more()
	}
	if ms := c.leader().Members(); len(ms) != 1 || !ms[0].Voter {
		t.Errorf("members at the end: %v", ms)
	}
}

// TestNextVoter gives members as letters: V votes, v votes but is gone, n has all of the log, - does not, L leads.
func TestNextVoter(t *testing.T) {
	for _, tt := range []struct{ members, want string }{
		{"L", ""},
		{"L-", ""},
		{"Ln", "give 1"},
		{"LV", ""},
		{"Lv", ""},
		{"LVn", "give 2"},
		{"LVVn", ""},
		{"LVV-", ""},
		{"LVvn", "give 3"},
		{"LVvV", "take 2"},
		{"LVVV", "take 1"},
		{"LVVnn", "give 3"},
		{"LVVVV", ""},
		{"LVVVVn", ""},
		{"LVVVvn", "give 5"},
		{"LVVVvV", "take 4"},
		{"LVv-", ""},
		{"VL", ""},
		{"VLVV", "take 0"},
	} {
		t.Run(tt.members, func(t *testing.T) {
			var all []standing
			for i, m := range tt.members {
				s := standing{Server: raft.Server{ID: raft.ServerID(fmt.Sprint(i))}, self: m == 'L', alive: m != 'v', ready: m == 'n'}
				if !strings.ContainsRune("LVv", m) {
					s.Suffrage = raft.Nonvoter
				}
				all = append(all, s)
			}
			got := ""
			if m, ok := nextVoter(all); ok {
				got = map[bool]string{true: "take ", false: "give "}[m.votes()] + string(m.ID)
			}
			if got != tt.want {
				t.Errorf("nextVoter(%s) = %q, want %q", tt.members, got, tt.want)
			}
		})
	}
}

// TestEmptiedMember lets a voter lose its disk while another one lacks what the first had acknowledged. Together they are two of
// three, and must not agree on anything.
func TestEmptiedMember(t *testing.T) {
	c := newCluster(t, 3, nil)
	leader := c.leader()
	others := slices.DeleteFunc(slices.Clone(c.nodes), func(n *testNode) bool { return n == leader })
	emptied, behind := others[0], others[1]
	c.create("1")
	c.wait("copy", func() bool { lost, err := behind.missing(Local, "1"); return lost == nil && err == nil })
	c.isolate(behind, true)
	for i := range 20 {
		c.create(fmt.Sprint(i + 2))
	}
	leader.kill(0)
	emptied.kill(0)
	emptied.disk = memfs.New()
	emptied.restart()
	c.isolate(behind, false)
	for end := time.Now().Add(10 * emptied.cfg.Heartbeat); time.Now().Before(end); time.Sleep(10 * time.Millisecond) {
		if id, _ := behind.Leader(); id == behind.cfg.Node.ID {
			t.Fatalf("%s leads with the vote of one that has lost its metadata", id)
		}
	}
	leader.restart()
	c.checkFiles("%d", 21)

	// Made a member anew, it counts again.
	l := c.leader()
	if err := l.AddMember(deadline(t), emptied.cfg.Node, false); err != nil { // the test's nodes are in no cluster map
		t.Fatal(err)
	}
	if err := emptied.Admit(l.ClusterID(), l.Term()); err != nil {
		t.Fatal(err)
	}
	c.waitVoters()
	behind.kill(0)
	c.create("22")
	c.checkFiles("%d", 22)
}
