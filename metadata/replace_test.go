package metadata

import (
	"bytes"
	"errors"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/metadata/state"
)

// TestReplace loads one cluster's metadata into another and checks that all members have it, before
// and after a restart.
func TestReplace(t *testing.T) {
	from := newCluster(t, 1, smallFiles)
	for _, name := range []string{"a", "b"} {
		from.create(name)
	}
	var dump bytes.Buffer
	err := from.nodes[0].View(testContext(t), Linearizable, func(s *state.State) error {
		_, err := s.Freeze().WriteTo(&dump)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	replace := func(l *testNode, force bool) error {
		s, err := state.Read(bytes.NewReader(dump.Bytes()))
		if err != nil {
			t.Fatal(err)
		}
		return l.Replace(testContext(t), s, &state.Holders{}, force)
	}

	c := newCluster(t, 3, smallFiles)
	c.waitVoters()
	cluster := c.leader().ClusterID()
	if err := replace(c.leader(), false); err != nil {
		t.Fatal(err)
	}
	c.create("c")
	check := func() {
		t.Helper()
		for _, n := range c.nodes {
			c.wait("all files at "+string(n.cfg.Node.ID), func() bool {
				lost, err := n.missingFiles(Local, "a", "b", "c")
				return err == nil && len(lost) == 0
			})
		}
	}
	check()
	if err := replace(c.leader(), false); !errors.Is(err, syscall.ENOTEMPTY) {
		t.Errorf("Replace in a non-empty cluster = %v, want ENOTEMPTY", err)
	}
	for _, n := range c.nodes {
		n.restart()
	}
	check()
	for _, n := range c.nodes {
		if id := n.ClusterID(); id != cluster {
			t.Errorf("%s belongs to cluster %q", n.cfg.Node.ID, id)
		}
	}
	if err := replace(c.leader(), true); err != nil {
		t.Fatal(err)
	}
	if lost, err := c.leader().missingFiles(Linearizable, "a", "b", "c"); err != nil || len(lost) != 1 {
		t.Errorf("missing after a forced Replace: %q, %v; want only c", lost, err)
	}
}
