package publish

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/job/store"
)

func TestNestedDrainsNeverStopEachOther(t *testing.T) { testNested(t, local) }

// watch answers questions until the result is called.
func watch(t *testing.T, d *Dest) (stop func()) {
	ctx, cancel := context.WithCancel(t.Context())
	result := make(chan error, 1)
	go func() { result <- d.Watch(ctx) }()
	return func() {
		cancel()
		must(t, <-result)
	}
}

func testNested(t *testing.T, k kind) {
	for _, period := range []*time.Duration{&treeWatchPeriod, &bucketWatchPeriod} {
		defer func(old time.Duration) { *period = old }(*period)
		*period = 300 * time.Millisecond
	}
	outer := newSite(t, k)
	inner := *outer
	inner.location.Path += "/runs/1"

	first := outer.open(Options{Job: "first", Description: "job 17", Exclusive: true})
	stop := watch(t, first.Dest)
	_, err := inner.openAs(&actor{}, Options{Job: "refused", Exclusive: true})
	expectError(t, err, ErrNested)
	if !strings.Contains(fmt.Sprint(err), "job 17") {
		t.Errorf("%q does not name the running job", err)
	}
	inner.open(Options{Job: "out"})
	stop()

	// A silent job blocks nobody, delays only the first newcomer, and is not fenced.
	inner.drain("second")
	third := inner.open(Options{Job: "third", Exclusive: true, Warn: func(line string) { t.Error(line) }})
	must(t, first.CheckOwner(first.ctx))

	stop = watch(t, third.Dest)
	fourth := outer.drain("fourth")
	_, _, err = fourth.CheckInner(fourth.ctx, "runs/1")
	expectError(t, err, ErrNested)
	stop()

	for dir, want := range map[string]bool{"runs": false, "runs/1": true} {
		if _, hasArea, err := fourth.CheckInner(fourth.ctx, dir); hasArea != want || err != nil {
			t.Errorf("%s has a work area: %v, %v", dir, hasArea, err)
		}
	}
	must(t, third.CheckOwner(third.ctx))
}

func TestUndoIsRefusedIfItWouldChangeFilesOfRunningDrain(t *testing.T) {
	defer func(old time.Duration) { treeWatchPeriod = old }(treeWatchPeriod)
	treeWatchPeriod = 300 * time.Millisecond

	for _, tt := range []struct {
		name            string
		isDrain         bool
		undone, running string // destinations
		before, after   string
		want            error
	}{
		{"around", true, "", "/run", "run/a=1", "run/a=2", ErrInUse},
		{"inside", true, "/run", "", "a=1", "a=2", ErrInUse},
		{"stage-out around", false, "", "/run", "run/a=1", "run/a=2", ErrInUse},
		{"stage-out inside", false, "/run", "", "a=1", "a=2", ErrInUse},
		{"stage-out at the same place", false, "", "", "a=1", "a=2", ErrInUse},
		{"directory that was a file", true, "", "/d/later/run", "d=1", "d/a=2", ErrInUse},
		{"name of a removed file", true, "", "/run", "run=1", "a=2", ErrInUse},
		{"directory that stays in place", true, "", "/d/later/run", "a=1", "d/a=2", nil},
		{"elsewhere", false, "", "/run", "d/a=1", "d/a=2", nil},
	} {
		t.Run(tt.name, func(t *testing.T) {
			undone := newSite(t, local)
			running := *undone
			undone.location.Path += store.RawString(tt.undone)
			running.location.Path += store.RawString(tt.running)

			failed := undone.open(Options{Job: "failed", Exclusive: tt.isDrain})
			failed.publish(parseModel(tt.before), "")
			failed.publish(parseModel(tt.after), "set")
			must(t, failed.Close(failed.ctx, false))

			j := running.drain("running")
			stop := watch(t, j.Dest)
			_, err := Undo(j.ctx, undone.location, "")
			stop()
			expectError(t, err, tt.want)

			must(t, j.Close(j.ctx, false))
			_, err = Undo(j.ctx, undone.location, "set")
			must(t, err)
		})
	}
}

// The user edits a file while its commit is interrupted. Whichever destination the next job opens, it names the edit.
func TestConflictsOfOtherDestinationsAreNamed(t *testing.T) {
	defer func(old time.Duration) { treeWatchPeriod = old }(treeWatchPeriod)
	treeWatchPeriod = 300 * time.Millisecond

	for _, relation := range []string{"peer", "inner"} {
		first, edited := newSite(t, local), newSite(t, local)
		a := &actor{}
		var jobs []*job
		for _, s := range []*site{first, edited} {
			j, err := s.openAs(a, Options{Job: "killed", Exclusive: true})
			must(t, err)
			j.publish(parseModel("run/f=0"), "")
			jobs = append(jobs, j)
		}
		isCommitted := false
		a.setHook(func(op operation) error {
			isCommitted = isCommitted || op.path == "run/f"
			if isCommitted {
				return errCrashed
			}
			return nil
		})
		_, err := commitAll(parseModel("run/f=1"), "", jobs...)
		expectError(t, err, errCrashed)
		must(t, edited.write("run/f", "the user's edit", false))

		opened := first
		if relation == "inner" {
			opened = new(*edited)
			opened.location.Path += "/run"
		}
		var said string
		opened.open(Options{Job: "next", Exclusive: true, Warn: func(line string) { said += line }})
		if !strings.Contains(said, edited.join("run/f.benchfs-conflict-")) {
			t.Errorf("at the %s destination, the job said %q", relation, said)
		}
	}
}

func TestRecordCannotChooseDestinations(t *testing.T) {
	const server = "s3://other?endpoint=https://example.com"
	for _, tt := range []struct {
		at, recorded, named string
		isRefused           bool
	}{
		{"/run", "/logs", "", false},
		{"/run", "s3://other", "", false},
		{"/run", server, "", true},
		{"/run", server, server, false},
		{"s3://run", "/logs", "", true},
		{"s3://run", "s3://other", "", true},
		{"s3://run", "s3://other", "s3://third", true},
		{"s3://run", "s3://other", "s3://other", false},
	} {
		location, err := store.ParseAddress(tt.at)
		must(t, err)
		d := &Dest{location: location, peers: []string{tt.named}}
		forged := &txn{}
		forged.Peers = []peer{{ID: "1", Location: tt.recorded}}
		if err := d.checkPeers(forged); (err != nil) != tt.isRefused {
			t.Errorf("%+v: got %v", tt, err)
		}
	}
}
