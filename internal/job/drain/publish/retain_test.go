package publish

import (
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/job/manifest"
)

// The oracle knows who has written each version of a checkpoint. The rule sees only the sets that it has kept.
func TestRetentionOfGeneratedHistories(t *testing.T) {
	for seed := range uint64(300) {
		random := rand.New(rand.NewPCG(seed, 0))
		current := manifest.Entry{Path: "c", Version: "start", Size: 100}
		isClean := true
		wanted := map[string]*set{}
		var sets []*set

		for step := range 40 {
			id := fmt.Sprint(step)
			next := manifest.Entry{Path: "c", Version: id, Size: 100 * random.Int64N(4)}
			event := []string{"repair", "undo", "fail", "ruin", "ruin"}[random.IntN(5)]
			if event == "repair" {
				current = next
				isClean = true
				continue
			}

			s := newSet(item{id: event + "-" + id})
			s.follow(sets)
			s.addFile(&oldFile{Path: "log" + id, Now: id})
			wanted["latest set"] = s
			if event != "fail" {
				s.addFile(&oldFile{Entry: current, Now: id, Copy: Name{Path: "copy"}})
				holds := map[string]bool{"first": wanted["first"] == nil, "latest clean": isClean, "latest": true}
				for role, isHeld := range holds {
					if isHeld && current.Size > 0 {
						wanted[role] = s
					}
				}
				current = next
				isClean = event == "undo"
			}

			sets = append(sets, s)
			ranked := rankSets(sets)
			sets = slices.DeleteFunc(sets, func(s *set) bool { return !slices.Contains(ranked, s) })
			if len(sets) > maxSets || len(s.Inherited) > maxSets+1 {
				t.Fatalf("seed %d, step %d: %d sets, which remember %v", seed, step, len(sets), s.Inherited)
			}
			for role, s := range wanted {
				if !slices.Contains(sets, s) {
					t.Fatalf("seed %d, step %d: %s (%s) is gone", seed, step, s.item.id, role)
				}
			}
		}
	}
}

func TestProgressOutlastsCrashLoop(t *testing.T) {
	s := newSite(t, local)
	j := s.fail("c=0", "c=1")
	j.publish(parseModel("c=good"), "")

	var said string
	for _, id := range []string{"2", "3", "4"} {
		state := j.state
		j = s.open(Options{Job: id, Exclusive: true, Warn: func(line string) { said += line }})
		j.restore(state)
		j.publish(parseModel("c="+id), id)
		must(t, j.Expire(j.ctx, false))
	}
	s.expectKept("124")
	if !strings.Contains(said, "kept as 3") {
		t.Errorf("the jobs said %q", said)
	}

	// No disk has this much room.
	j.MakeRoomForFiles(j.ctx, 1<<60)
	s.expectKept("12")
}

func TestUndoReportsGap(t *testing.T) {
	for id, want := range map[string]bool{"1": true, "3": false} {
		s := newSite(t, local)
		j := s.fail("c=0", "c=1", "c=2 new=2", "c=3 new=2")
		if u, err := Undo(j.ctx, s.location, id); err != nil || u.HasGap != want {
			t.Errorf("Undo returned %+v, %v", u, err)
		}
	}
}

func TestUndoReportsJobWithoutSet(t *testing.T) {
	s := newSite(t, local)
	s.fail("c=0", "c=1")
	killed := s.drain("killed")
	killed.restore(parseModel("c=1"))
	killed.publish(parseModel("c=1 new=2"), "")
	if u, err := Undo(killed.ctx, s.location, "1"); err != nil || !u.HasGap {
		t.Errorf("Undo returned %+v, %v", u, err)
	}
}

// Programs that give their output a fixed mtime can change a file without changing its version.
func TestUndoReportsChangeThatKeepsVersion(t *testing.T) {
	for state, want := range map[string]bool{"c=1 other=a": false, "c=1 other=b": true} {
		s := newSite(t, local)
		s.fail("c=0 other=a", "c=1 other=a")
		killed := s.drain("killed")
		killed.restore(parseModel("c=1 other=a"))
		killed.publish(parseModel(state), "")
		if u, err := Undo(killed.ctx, s.location, "1"); err != nil || u.HasGap != want {
			t.Errorf("after %s, Undo returned %+v, %v", state, u, err)
		}
	}
}

func TestCorruptSetStaysUntilSuccess(t *testing.T) {
	for _, index := range []string{"", "x"} {
		s := newSite(t, local)
		j := s.fail("c=0", "c=1")
		it := item{role: roleSet, job: j.lockFile.job, id: "1"}
		must(t, os.WriteFile(s.join(newSet(it).locateIndex()), []byte(index), 0o600))
		if _, err := Undo(j.ctx, s.location, ""); err == nil || !strings.Contains(err.Error(), it.dir()) {
			t.Errorf("Undo returned %v", err)
		}

		j = s.drain("next")
		must(t, j.Expire(j.ctx, false))
		s.expectKept("1")
		must(t, j.Expire(j.ctx, true))
		s.expectKept("")
	}
}
