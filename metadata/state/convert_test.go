package state

import (
	"bytes"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// beginTestConversion returns a client, a closed file with data that is being converted to two replicas,
// and the command that would complete that.
func beginTestConversion(t *testing.T) (*client, posix.Ino, *command.CommitConversion) {
	m := newMachine()
	for _, id := range []placement.NodeID{"a", "b", "c"} {
		m.do(command.Header{}, joinCommand(placement.Node{ID: id}, 1))
	}
	c := newClient(t, m)
	ino := c.must(&command.Create{At: root("f"), Mode: 0o644, Write: true}).Attr.Ino
	begin := &command.BeginConversion{Inos: []posix.Ino{ino}, Replicas: 2}
	c.must(begin)
	if m.FileStatus(ino).ConvertingTo != 0 {
		t.Fatal("a file with a writer is being converted")
	}
	a := c.report(command.WriteReport{Ino: ino, Modified: true, End: 4096, Blocks: 8, Closes: 1})
	c.must(begin)
	restored, err := Read(bytes.NewReader(encode(t, m.Freeze())))
	if err != nil {
		t.Fatal(err)
	}
	m.State = restored
	return c, ino, &command.CommitConversion{
		Files: []command.CopiedFile{{Ino: ino, DataVersion: a.DataVersion}}, Replicas: 2, Epoch: m.Map().Epoch,
	}
}

func TestConversionCommits(t *testing.T) {
	c, ino, commit := beginTestConversion(t)
	before := c.m.FileStatus(ino)
	c.must(commit)
	after := c.m.FileStatus(ino)
	if after.Data.Layout.Replicas != 2 || after.Fence == nil || !after.AwaitsEpoch ||
		after.Attr.Generation <= before.Attr.Generation || after.Attr.Ctime != before.Attr.Ctime {
		t.Errorf("after the commit: %+v", after)
	}
	if m := c.m.Map(); !m.ChangedSince(before.Data, commit.Epoch) || !m.ChangedSince(after.Data, commit.Epoch) {
		t.Error("the old and new chains were not fenced")
	}
	if r := c.must(&command.OpenWrite{At: root("f")}); r.Grant.ID != 0 {
		t.Error("a writer got a delegation before the fence finished")
	}
	if problem := checkInvariants(c.m.State); problem != "" {
		t.Error(problem)
	}
}

func TestOutdatedConversionDoesNotCommit(t *testing.T) {
	for name, cmd := range map[string]command.Command{
		"open for writing": &command.OpenWrite{At: root("f")},
		"extension":        &command.SetAttr{At: root("f"), Mask: command.SetSize, Size: 9000},
		"truncation":       &command.SetAttr{At: root("f"), Mask: command.SetSize},
		"another factor":   &command.BeginConversion{Inos: []posix.Ino{2}, Replicas: 3},
		"cancellation":     &command.BeginConversion{Inos: []posix.Ino{2}},
	} {
		c, ino, commit := beginTestConversion(t)
		if r := c.must(cmd); r.Grant.ID != 0 {
			t.Errorf("%s: a writer got a delegation while copies may be under way", name)
		}
		commit.Epoch = c.m.Map().Epoch
		c.must(commit)
		if c.m.FileStatus(ino).Data.Layout.Replicas != 1 {
			t.Errorf("committed after %s", name)
		}
	}
	c, _, commit := beginTestConversion(t)
	c.must(&command.SetTargets{Targets: []placement.TargetID{1}, State: placement.Down})
	if r := c.do(commit); r.Errno != syscall.EAGAIN {
		t.Errorf("commit under another cluster map = %v", r.Errno)
	}
}
