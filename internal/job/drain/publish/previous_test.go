package publish

import (
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/manifest"
)

// A reader has a log open while a job that appends to it is killed before each operation.
func TestAppendsReachOpenFile(t *testing.T) {
	for _, c := range []struct {
		kind       kind
		name, tail string
	}{
		{local, "log", "1"}, {linkless, "log", "2"}, {network, "rotated", "1"},
	} {
		for point, more := 0, true; more; point++ {
			s := newSite(t, c.kind)
			j := s.drain("first")
			j.publish(parseModel("log=0"), "")
			f, err := os.Open(s.join("log"))
			must(t, err)

			next := parseModel("log=0" + c.tail)
			next[c.name] = next["log"]
			if c.name != "log" {
				delete(next, "log")
			}
			crashAfterRecord(j.actor, 1+point)
			_, err = commitAll(next, "set", j)
			more = err != nil

			j = s.drain("second")
			j.restore(next)
			j.publish(model{".": next["."], c.name: {id: "log", mode: 0o644, data: []byte("0" + c.tail + "3")}}, "")

			data, err := io.ReadAll(f)
			must(t, err, f.Close())
			if string(data) != "0"+c.tail+"3" {
				t.Fatalf("%v at %d: the reader has got %q", c, point, data)
			}
		}
	}
}

// fail runs a failing job for each state but the first. Their sets are named by the indexes of the states.
func (s *site) fail(states ...string) (last *job) {
	s.drain("success").publish(parseModel(states[0]), "")
	for i := 1; i < len(states); i++ {
		last = s.drain(fmt.Sprint(i))
		last.restore(parseModel(states[i-1]))
		last.publish(parseModel(states[i]), fmt.Sprint(i))
		must(s.t, last.Expire(last.ctx, false))
	}
	return last
}

func (s *site) listKept() (ids string, bytes int64) {
	kept, err := ListKept(s.bind(&actor{}), s.location)
	must(s.t, err)
	for _, k := range kept {
		ids += k.ID
		bytes += k.Bytes
	}
	return ids, bytes
}

func TestRetention(t *testing.T) {
	for _, c := range []struct{ name, states, want string }{
		{"preemptions", "c=0, c=1, c=2, c=3, c=4", "14"},
		{"rotation", "c0=x, c1=x, c2=x, c3=x, c4=x", "14"},
		{"first adds", "c=ok, c=ok s=1, c= s=2, c= s=3, c= s=4, c= s=5", "25"},
		{"first replaces another", "c=ok s=0, c=ok s=1, c=x2 s=2, c=x3 s=3, c=x4 s=4, c=x5 s=5", "125"},
		{"late ruin", "c=0 s=0, c=1 s=1, c=2 s=2, c= s=3, c= s=4, c= s=5", "135"},
		{"all differ", "a=1, b=1, c=123, d=1, e=12, f=1, g=1", "1356"},
	} {
		s := newSite(t, local)
		s.fail(strings.Split(c.states, ",")...)
		if ids, _ := s.listKept(); ids != c.want {
			t.Errorf("%s: the sets are %s, want %s", c.name, ids, c.want)
		}

		j := s.drain("success")
		must(t, j.Expire(j.ctx, true), j.Close(j.ctx, false))
		s.expectNoArea()
	}
}

func TestAppendsAreNotKept(t *testing.T) { testAppendsAreNotKept(t, local) }

func testAppendsAreNotKept(t *testing.T, k kind) {
	s := newSite(t, k)
	s.fail("a=0 b=0", "a=01 b=02")
	if _, bytes := s.listKept(); bytes != 0 {
		t.Errorf("%d bytes are kept", bytes)
	}
	s.undo("1")
	s.expectFiles("a=0 b=0")
}

func TestEditsDoNotReachOldVersions(t *testing.T) {
	s := newSite(t, local)
	j := s.drain("job")
	j.publish(parseModel("a=1"), "")
	j.publish(model{".": j.state["."], "b": j.state["a"]}, "set")

	// First the renamed file is edited, and then the one that the undo has brought back.
	for _, name := range []string{"b", "a"} {
		must(t, s.write(name, "edit", true))
		_, err := Undo(j.ctx, s.location, "set")
		must(t, err)
		if got := string(s.read()["a"].data); got != "1" {
			t.Errorf("after an edit of %s, the old version is %q", name, got)
		}
	}
}

func TestUndoNamesWhatItCannotBringBack(t *testing.T) {
	s := newSite(t, local)
	j := s.drain("job")
	j.publish(parseModel("log=1 purged=1"), "")
	must(t, os.Remove(s.join("purged")))
	j.publish(parseModel("log=13 purged=3"), "set")
	j.publish(parseModel("log=555 purged=3"), "")

	undone, err := Undo(j.ctx, s.location, "set")
	if err != nil || fmt.Sprint(undone.Lost) != "[log purged]" {
		t.Errorf("Undo returned %+v, %v", undone, err)
	}
	s.expectFiles("log=555 purged=3")
}

func TestOldVersionsGiveWayAtTheStart(t *testing.T) {
	s := newSite(t, local)
	s.fail("c=0", "c=1", "c=2")

	a := &actor{hook: func(op operation) error {
		if ids, _ := s.listKept(); op.call == "create" && len(ids) > 1 {
			return unix.EDQUOT
		}
		return nil
	}}
	var said string
	_, err := s.openAs(a, Options{Job: "next", Exclusive: true, Warn: func(line string) { said = line }})
	if ids, _ := s.listKept(); err != nil || ids != "1" || !strings.Contains(said, "kept as 2") {
		t.Errorf("Open returned %v, said %q, and left the sets %s", err, said, ids)
	}
}

func TestSurvivorsAreBoundedAndGiveWayFirst(t *testing.T) { testSurvivorsGiveWay(t, local) }

func testSurvivorsGiveWay(t *testing.T, k kind) {
	s := newSite(t, k)
	j := s.fail("c=0", "c=1")
	for i := range maxSurvivors + 1 {
		files := j.diff(parseModel("locked/f=1"), nil).Files
		must(t, j.Announce(j.ctx, files, []Dir{{Path: "locked"}}))
		j = s.drain(fmt.Sprint("killed", i))
	}
	if r := j.Recovery(); len(r.Survivors) != maxSurvivors || !slices.Contains(r.Survivors, r.Saved[0]) {
		t.Errorf("the survivors are %q, and the newest is %q", r.Survivors, r.Saved)
	}

	j.MakeRoom(j.ctx, maxSurvivors)
	s.undo("1")
	s.expectFiles("c=0")
}

func TestOutdatedLinkGroupIsNotUndone(t *testing.T) {
	recorded := manifest.Entry{Path: "changed", LinkGroup: "group", Size: 1, Mtime: 1}
	kept := &oldFile{Entry: recorded, Recorded: &recorded, Copy: Name{Path: "copy"}}
	s := newSet(item{})
	s.addOtherLinks([]*oldFile{kept}, manifest.Manifest{
		"link":      {LinkGroup: "group", Size: 1, Mtime: 1},
		"longer":    {LinkGroup: "group", Size: 2, Mtime: 1},
		"rewritten": {LinkGroup: "group", Size: 1, Mtime: 2},
	})
	if len(s.Files) != 1 || s.Files["link"] == nil {
		t.Errorf("an undo would replace %v, want only the link", s.Files)
	}
}
