package publish

import (
	"os"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
)

// denySpace returns a hook that leaves no room for new files whose paths contain part, for as long as the work area
// has something that matches the pattern culprit.
func (s *site) denySpace(part, culprit string) func(operation) error {
	return func(op operation) error {
		matches, _ := filepath.Glob(s.join(store.WorkDir + "/" + culprit))
		if op.call == "create" && strings.Contains(op.path, part) && len(matches) > 0 {
			return unix.EDQUOT
		}
		return nil
	}
}

func (s *site) expectKept(want string) {
	s.t.Helper()
	if ids, _ := s.listKept(); ids != want {
		s.t.Errorf("the sets are %q, want %q", ids, want)
	}
}

// The undo is also killed before each of its operations, so that the next job meets the lack of space.
func TestUndoWithoutRoomChangesNothing(t *testing.T) {
	for point, isKilled := 1, true; isKilled; point++ {
		s := newSite(t, local)
		s.fail("d/log=0", "d/log=01")
		must(t, os.Chmod(s.join("d"), 0o555))
		before := s.read()

		full := s.denySpace(setPrefix+reversePrefix, "*")
		killer := &actor{}
		crashAfterRecord(killer, point)
		_, err := Undo(s.bind(&actor{hook: func(op operation) error {
			isKilled = killer.hook(op) != nil
			if isKilled {
				return errCrashed
			}
			return full(op)
		}}), s.location, "1")
		if !isKilled && !store.IsFull(err) {
			t.Errorf("Undo returned %v", err)
		}

		_, err = s.openAs(&actor{hook: full}, Options{Job: "next", Exclusive: true})
		must(t, err)
		s.expect(before)
		s.expectKept("1")
	}
}

func TestUnfinishedUndoKeepsItsSources(t *testing.T) {
	s := newSite(t, local)
	s.fail("a=0 b=0", "a=1 b=0", "a=1 b=2")
	a := &actor{}
	crashAfterRecord(a, 1)
	_, _ = Undo(s.bind(a), s.location, "1")

	_, err := s.openAs(&actor{hook: s.denySpace("", "*")}, Options{Job: "next", Exclusive: true})
	expectError(t, err, unix.EDQUOT)
	s.expectKept("12")
}

func TestFullAncestorCostsNoSets(t *testing.T) {
	outer := newSite(t, local)
	s := &site{t: t, kind: local, location: store.Location{Path: store.RawString(outer.join("inner"))}}
	s.fail("c=0", "c=1")
	outer.drain("outer")

	_, err := s.openAs(&actor{hook: s.denySpace(roleQuestion+".", "*")}, Options{Job: "next", Exclusive: true})
	expectError(t, err, unix.EDQUOT)
	s.expectKept("1")
}

func TestFirstVersionsGiveWayLast(t *testing.T) {
	s := newSite(t, local)
	j := s.fail("c=ok s=0", "c=ok s=1", "c=x2 s=2", "c=x3 s=3")
	j.MakeRoom(j.ctx, 1)
	s.expectKept("12")

	j.setHook(s.denySpace(setPrefix+"4", "previous.2.*"))
	j.publish(parseModel("c=x4 s=4"), "4")
	s.expectKept("12")
}

func TestStagedFilesGiveWayAtTheStart(t *testing.T) {
	s := newSite(t, local)
	killed := s.fail("c=0", "c=1")
	killed.stage(node{mode: 0o644, data: []byte("large")})

	full := &actor{hook: s.denySpace("", "stage.*/*")}
	_, err := s.openAs(full, Options{Job: "next", Exclusive: true})
	must(t, err)
	expectError(t, killed.CheckOwner(killed.ctx), ErrSuperseded)
	s.expectKept("1")

	// A plain stage-out may be running, so only the user can remove its files.
	out := s.open(Options{Job: "out"})
	out.stage(node{mode: 0o644, data: []byte("large")})
	_, err = s.openAs(full, Options{Job: "last", Exclusive: true})
	if !store.IsFull(err) || !strings.Contains(err.Error(), out.StagingDir()) {
		t.Errorf("Open returned %v", err)
	}
}

func TestRemovalsMakeRoomForTheManifest(t *testing.T) {
	s := newSite(t, network)
	j := s.fail("a=0 b=0", "a=1 b=0")
	j.setHook(s.denySpace(manifest.FilePrefix, "tx.*/old-*"))
	j.publish(parseModel("a=1"), "")
	j.expectManifest(t, j.state)
	s.expectKept("1")
}

func TestUndoSaysThatItsSetHasBegunAgain(t *testing.T) {
	s := newSite(t, local)
	j := s.fail("c=0", "c=1")
	j.MakeRoom(j.ctx, 1)
	j.publish(parseModel("c=2"), "1")

	if u, err := Undo(j.ctx, s.location, "1"); err != nil || !u.IsPartial {
		t.Errorf("Undo returned %+v, %v", u, err)
	}
	s.expectFiles("c=1")
}

func TestFailedRemovalOfSetIsReported(t *testing.T) {
	s := newSite(t, local)
	j := s.fail("c=0", "c=1")
	var said string
	j.warn = func(line string) { said += line }
	j.setHook(func(op operation) error {
		if op.call == "unlink" && path.Base(op.path) == "c" {
			return unix.EBUSY
		}
		return nil
	})
	if j.MakeRoom(j.ctx, 1) || !strings.Contains(said, "tried to remove the old versions that were kept as 1") {
		t.Errorf("the job said %q", said)
	}
}

func TestSurvivorsOfStageOutStayIfNothingWouldHelp(t *testing.T) {
	s := newSite(t, local)
	killed := s.open(Options{Job: "out"})
	must(t, killed.Announce(killed.ctx, killed.diff(parseModel("f=1"), nil).Files, nil))
	s.recover()

	j := s.drain("next")
	if j.MakeRoomForFiles(j.ctx, 1<<60) {
		t.Error("the survivors gave way to files that no disk has room for")
	}
	if !j.MakeRoom(j.ctx, 1) {
		t.Error("the survivors did not give way to a small file")
	}
}
