package publish

import (
	"errors"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// stageOutResult publishes one file as a job's plain stage-out does. The job has last changed the file at changed.
func (j *job) stageOutResult(contents string, changed, mtime time.Time, keep string) {
	j.site.t.Helper()
	j.versions["result"] = Any
	tx := j.diff(parseModel("result="+contents), nil)
	tx.SparesNewer = true
	tx.Keep = keep
	tx.Files[0].Changed = posix.TimeOf(changed)
	tx.Files[0].Mtime = posix.TimeOf(mtime)

	_, err := Commit(j.ctx, tx)
	must(j.site.t, err, j.Close(j.ctx, false))
}

func TestStageOutSparesNewerResults(t *testing.T) {
	testNewerResults(t, local)
	testSuspendedStageOut(t, false)
	testSuspendedStageOut(t, true)
}

func testNewerResults(t *testing.T, k kind) {
	now := time.Now()
	early := now.Add(-2 * time.Hour)
	late := now.Add(-time.Hour)
	soon := now.Add(time.Hour)
	future := now.Add(24 * time.Hour)

	for _, tt := range []struct {
		name                       string
		firstChanged, firstMtime   time.Time
		secondChanged, secondMtime time.Time
		second, want               string
	}{
		{"in order", early, early, late, late, "2", "result=2"},
		{"out of order", late, late, early, early, "2", "result=1 result~=2"},
		{"equal contents", late, late, early, early, "1", "result=1"},
		{"the second has set an old mtime", early, early, late, early.Add(-time.Hour), "2", "result=2"},
		{"the first has set a future mtime", early, future, soon, soon, "2", "result=2"},
		{"the older has set a future mtime", late, late, early, future, "2", "result=1 result~=2"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			s := newSite(t, k)
			s.open(Options{Job: "first"}).stageOutResult("1", tt.firstChanged, tt.firstMtime, "")
			s.open(Options{Job: "second"}).stageOutResult(tt.second, tt.secondChanged, tt.secondMtime, "")
			s.expectFiles(tt.want)
		})
	}

	t.Run("at once after a future mtime", func(t *testing.T) {
		s := newSite(t, k)
		s.open(Options{Job: "first"}).stageOutResult("1", time.Now(), future, "")
		s.open(Options{Job: "second"}).stageOutResult("2", time.Now(), future, "")
		s.expectFiles("result=2")
	})

	// The undo of a failed job must not go back at a path that this job has not changed.
	t.Run("undo", func(t *testing.T) {
		s := newSite(t, k)
		s.open(Options{Job: "newer"}).stageOutResult("new", late, late, "")
		s.open(Options{Job: "failed"}).stageOutResult("old", early, early, "set")
		s.open(Options{Job: "newest"}).stageOutResult("newest", soon, soon, "")

		_, err := Undo(s.bind(&actor{}), s.location, "set")
		if !errors.Is(err, ErrNotKept) {
			must(t, err)
		}
		s.expectFiles("result=newest result~=old")
	})
}

// A stage-out is suspended before each of its operations in turn, and a newer job publishes meanwhile.
func testSuspendedStageOut(t *testing.T, hasEarlierResult bool) {
	now := time.Now()
	for point, wasSuspended := 0, true; wasSuspended; point++ {
		s := newSite(t, local)
		if hasEarlierResult {
			s.open(Options{Job: "earlier"}).stageOutResult("earlier", now.Add(-3*time.Hour), now.Add(-3*time.Hour), "")
		}

		old := s.open(Options{Job: "old"})
		wasSuspended = false
		isUnguarded := false
		old.actor.interrupt(point, func(op operation) error {
			wasSuspended = true

			// No portable system call replaces a file only if it is still the one that the step has just examined.
			isUnguarded = hasEarlierResult && op.to == "result"
			s.open(Options{Job: "new"}).stageOutResult("new", now.Add(-time.Hour), now.Add(-time.Hour), "")
			return nil
		})
		old.stageOutResult("old", now.Add(-2*time.Hour), now.Add(-2*time.Hour), "")

		if got := string(s.read()["result"].data); wasSuspended && !isUnguarded && got != "new" {
			t.Errorf("suspended at operation %d: the result is %q", point, got)
		}
	}
}
