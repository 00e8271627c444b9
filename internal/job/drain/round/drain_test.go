package round

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
	"github.com/benchfs/benchfs/test/support/tier"
)

// mutate makes random calls in /out, /other and /undrained, of which many fail.
func (f *fixture) mutate(r *rand.Rand, calls int) {
	names := []string{"a", "b", ".benchfs", "\xff"}
	if strings.HasPrefix(f.dir, store.S3Scheme) {
		names[3] = "ü +%"
	}
	pick := func() string {
		name := []string{"/out", "/out", "/out", "/other", "/undrained"}[r.IntN(5)]
		for range 1 + r.IntN(4)/2 + r.IntN(8)/7 {
			name = path.Join(name, names[r.IntN(len(names))])
		}
		return name
	}

	for range calls {
		time.Sleep(time.Millisecond)
		name := pick()
		switch r.IntN(16) {
		case 0, 1:
			_ = f.job.Mkdir(name, 0o750)
		case 2, 3:
			_ = f.write(name, os.O_TRUNC, 0, newData(r.IntN(3)*r.IntN(4*chunkBytes)))
		case 4, 5, 6:
			_ = f.write(name, 0, r.Int64N(8*chunkBytes), newData(100))
		case 7:
			_ = f.job.Truncate(name, r.Int64N(8*chunkBytes))
		case 8, 9, 10:
			_ = f.job.Rename(name, pick())
		case 11:
			_ = f.job.Link(name, pick())
		case 12:
			_ = f.job.Symlink("/no/where", name)
			_ = f.job.Mkfifo(pick()+"fifo", 0o600)
		case 13:
			_ = f.job.Chmod(name, 0o700|fs.FileMode(r.IntN(0o100)))
		case 14:
			_ = f.job.Lchtimes(name, time.Time{}, time.Unix(r.Int64N(1e9), 1))
		default:
			_ = f.job.RemoveAll(name)
		}
	}
}

// The job keeps changing its files during each round. Rounds end at every step, and engines are replaced.
func TestDestinationsShowCommittedInstants(t *testing.T) {
	withFixture(t, 1, func(f *fixture) { f.runHistory(40) })
}

func TestDestinationsFollowLongHistory(t *testing.T) {
	tier.Require(t, tier.Long)
	withFixture(t, 1, func(f *fixture) { f.runHistory(500) })
}

func TestBucketsFollowHistory(t *testing.T) {
	withBucket(t, func(f *fixture) {
		f.runHistory(40)

		good := f.describe("/restored")
		f.do("/restored/\xff=1 /restored/new=1")
		f.checkRefused("only UTF-8")
		f.checkState("dst", good)
	})
}

func (f *fixture) runHistory(rounds int) {
	const locations = "+dst:/out +dst2:/other"
	ctx := f.t.Context()
	random := rand.New(rand.NewPCG(tier.Seed(f.t), 0))
	describe := func() [2]string { return [2]string{f.describe("/out"), f.describe("/other")} }
	f.do("/out/a/b=first /undrained/")
	f.start("job", locations)
	f.must(f.runRound())
	shown := describe()

	for range rounds {
		f.mutate(random, 8)
		expected := describe()
		r := f.takeSnapshot()
		f.mutate(random, 8)

		action := random.IntN(10)
		switch {
		case action < 6:
			f.must(r.Commit(ctx))
			shown = expected
		case random.IntN(2) == 0:
			f.must(r.Stage(ctx))
		}
		r.Close(ctx)

		if action == 8 {
			f.succeed(locations)
		}
		f.checkState("dst", shown[0])
		f.checkState("dst2", shown[1])
	}

	f.must(f.finish().Err())
	f.close()
	f.checkState("dst2", f.describe("/other"))
	f.start("next", "+dst:/restored")
	f.checkState("/restored", f.describe("/out"))
	if !f.takeSnapshot().IsEmpty() || f.warnings != nil {
		f.t.Errorf("the restored state needs publishing, or there are warnings: %q", f.warnings)
	}
}

func TestRoundsCopyOnlyChanges(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		ctx := f.t.Context()
		f.do("dst/d/small=data")
		f.must(f.write("dst/d/large", 0, 0, newData(20*chunkBytes)))
		f.start("job", "+dst:/out")

		check := func(what string, want int64, err error) {
			f.t.Helper()
			before := f.engine.Copied()
			r := f.takeSnapshot()
			planned := r.Remaining()
			f.must(err, r.Commit(ctx))
			if got := f.engine.Copied() - before; got != want || planned != want || r.Remaining() != 0 {
				f.t.Errorf("%s: %d bytes planned and %d copied, want %d", what, planned, got, want)
			}
			f.checkState("dst", f.describe("/out"))
		}
		check("append after a restore", 100, f.write("/out/d/large", 0, 20*chunkBytes, newData(100)))
		check("update", chunkBytes, f.write("/out/d/large", 0, 5*chunkBytes+1, newData(100)))
		check("rename", 0, f.job.Rename("/out/d", "/out/e"))
		check("link", 0, f.job.Link("/out/e/large", "/out/link"))
		check("chmod", 0, f.job.Chmod("/out/link", 0o600))
		check("truncate", 0, f.job.Truncate("/out/link", 10*chunkBytes))

		f.do("/out/new=data")
		f.must(f.takeSnapshot().Stage(ctx))
		f.succeed("+dst:/out")
		f.must(f.job.Rename("/out/new", "/out/e/new"))
		check("renames after a takeover", 0, f.job.Rename("/out/e", "/out/f"))
		check("update after a takeover", chunkBytes, f.write("/out/link", 0, 0, newData(100)))

		f.do("src/input=12345")
		f.stageIn("src:/out")
		check("stage-in", 5, nil)
	})
}

func TestLaterEnginesPatchFiles(t *testing.T) {
	withFixture(t, 1, func(f *fixture) { f.patchAcrossEngines(chunkBytes) })
}

func TestLaterEnginesPatchObjects(t *testing.T) {
	withBucket(t, func(f *fixture) {
		f.patchAcrossEngines(8 << 20)
	})
}

// patchAcrossEngines changes a file that another engine has copied. unit is the size of the smallest patch.
func (f *fixture) patchAcrossEngines(unit int64) {
	f.do("/first/")
	f.must(f.write("/first/large", 0, 0, newData(int(3*unit))))
	f.start("first", "+dst:/first")
	f.must(f.finish().Err())
	check := func(what, dir string) {
		f.t.Helper()
		f.must(f.finish().Err())
		if got := f.engine.Copied(); got != unit {
			f.t.Errorf("%s: %d bytes were copied, want %d", what, got, unit)
		}
		f.checkState("dst", f.describe(dir))
	}

	f.must(f.write("/first/large", 0, 0, newData(100)), f.job.Rename("/first/large", "/first/moved"))
	f.succeed("+dst:/first")
	check("takeover", "/first")

	f.start("second", "+dst:/second")
	f.must(f.write("/second/moved", 0, unit, newData(100)))
	check("restore", "/second")

	f.start("third", "+dst:/third")
	f.must(f.write("/third/moved", 0, 2*unit, newData(100)))
	f.succeed("+dst:/third")
	check("takeover before the first round", "/third")
}

func TestUnchangedFilesCostNoRequests(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.start("job", "+dst:/out")
		measure := func() float64 {
			f.must(f.runRound())
			f.do("/out/state=1")
			before := f.countRequests()
			f.must(f.runRound())
			return f.countRequests() - before
		}

		alone := measure()
		for i := range 100 {
			f.do(fmt.Sprintf("/out/%d/f=data", i))
		}
		if crowded := measure(); alone == 0 || crowded > alone+2 { // the session may be renewed meanwhile
			f.t.Errorf("a round takes %v requests, and %v beside unchanged files", alone, crowded)
		}
	})
}

func TestFullDestinationFailsRounds(t *testing.T) {
	if !failpoint.Enabled {
		t.Skip("needs the failpoints build tag")
	}

	for _, point := range []string{"stage.write.before", "publish.record.before"} {
		withFixture(t, 1, func(f *fixture) {
			f.do("dst/f=0")
			f.start("job", "+dst:/out")
			f.do("/out/f=1")
			f.must(f.takeSnapshot().Commit(f.t.Context()), failpoint.Set(point, "error(ENOSPC)"))
			defer failpoint.Set(point, "")

			f.do("/out/f=2")
			err := f.takeSnapshot().Commit(f.t.Context())
			if errors.Is(err, ErrRetry) || !strings.Contains(fmt.Sprint(err), "no space") {
				f.t.Errorf("%s: %v", point, err)
			}
			if r := f.finish(); r.Err() == nil || !r.Salvageable {
				f.t.Errorf("%s: %+v", point, r)
			}
			f.checkFiles("dst", "f=1")

			f.must(failpoint.Set(point, ""), f.finish().Err())
			f.checkFiles("dst", "f=2")
		})
	}
}

// The file is larger than any disk, but has so little data that the space of the old version may suffice.
func TestOldVersionsGiveWayToSparseFile(t *testing.T) {
	if !failpoint.Enabled {
		t.Skip("needs the failpoints build tag")
	}

	withFixture(t, 1, func(f *fixture) {
		f.do("dst/f=good")
		f.start("failed", "+dst:/out")
		f.do("/out/f=bad")
		f.must(f.engine.Finish(f.t.Context(), FinishOptions{Failed: true}).Err())

		f.start("next", "+dst:/out")
		f.must(f.write("/out/sparse", 0, 8<<40, []byte("data")), failpoint.Set("stage.write.before", "error(ENOSPC)"))
		defer failpoint.Set("stage.write.before", "")
		if err := f.takeSnapshot().Stage(f.t.Context()); !errors.Is(err, ErrRetry) {
			f.t.Errorf("got %v, want a retry after making room", err)
		}
	})
}

// All files have been copied, so none is named as missing, and not even the survivors can be saved.
func TestFullDestinationSaysThatNothingWasPublished(t *testing.T) {
	if !failpoint.Enabled {
		t.Skip("needs the failpoints build tag")
	}

	for _, spec := range []string{"dst:/out", "+dst:/out"} {
		withFixture(t, 1, func(f *fixture) {
			f.start("job", spec)
			f.do("/out/f=1")
			f.must(failpoint.Set("publish.record.before", "error(ENOSPC)"))
			defer failpoint.Set("publish.record.before", "")

			r := f.finish()
			said := fmt.Sprint(r.Err(), r.Specs[0].Notices)
			if !r.Salvageable || !strings.Contains(said, "nothing was published") {
				f.t.Errorf("%s: salvageable: %v; said: %s", spec, r.Salvageable, said)
			}
		})
	}
}

func TestSuccessorFindsInaccessibleFiles(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.start("job", "+dst:/out")
		f.do("/out/d/kept=1 /out/d/removed=2")
		f.must(f.job.Chmod("/out/d/kept", 0), f.job.Chmod("/out/d", 0), f.runRound())
		f.succeed("+dst:/out")
		if info, err := os.Stat(f.local("dst/d")); err != nil || info.Mode() != fs.ModeDir {
			f.t.Errorf("after the survey: %v, %v", info, err)
		}

		f.must(f.job.Chmod("/out/d", 0o700), f.job.Chmod("/out/d/kept", 0o600), f.job.Remove("/out/d/removed"))
		f.must(f.finish().Err())
		f.checkState("dst", f.describe("/out"))
	})
}

func TestUnfinishedRestoreIsNotDrained(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/a=1 dst/b=2")
		f.must(f.open("+dst:/out", Options{Job: "job"}))
		f.do("/out/a=1")

		if err := f.open("+dst:/out", Options{Job: "job", Successor: true}); !errors.Is(err, errNotRestored) {
			f.t.Errorf("the successor got %v, want %v", err, errNotRestored)
		}
		f.must(f.engine.CheckOwner(f.t.Context()))
	})
}

func TestOnlyRestorablePathsAreDrained(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		dir := strings.Repeat("/"+strings.Repeat("d", 250), 16)[:maxRestoredPath-len("/out/f")]
		f.start("job", "+dst:/out")
		f.do("/out" + dir + "/f=1")
		f.must(f.runRound())
		good := f.describe("/out")

		f.do("/out" + dir + "/ff=1")
		f.checkRefused(errUnrestorable.Error())
		f.do("/out/" + strings.Repeat("p", 250) + "/")
		f.must(f.job.Rename("/out"+dir[:251], "/out/"+strings.Repeat("p", 250)+dir[:251]))
		if r := f.finish(); r.Err() == nil || !r.Salvageable || r.Specs[0].Survivors == "" {
			f.t.Errorf("%+v", r)
		}

		f.start("next", "+dst:/new")
		f.checkState("/new", good)
	})
}

func TestLimitsAreLearnedOnceThereIsSpace(t *testing.T) {
	for _, isLastRound := range []bool{false, true} {
		withFixture(t, 1, func(f *fixture) {
			checkErr := error(syscall.ENOSPC)
			ctx := publish.WithChecker(f.t.Context(), func(context.Context, string) (store.Limits, error) {
				if checkErr != nil {
					return 0, checkErr
				}
				return store.NoSymlinks, nil
			})
			warn := func(text string) { f.warnings = append(f.warnings, text) }
			e, err := Open(ctx, f.own, f.parse("+dst:/out"), Options{Job: "job", Warn: warn})
			f.must(err)
			defer e.Close(ctx)

			// This round is planned while the destination is still full.
			f.do("/out/a=1 /out/link>a")
			f.must(e.Prime(ctx))
			r, err := e.TakeSnapshot(ctx)
			f.must(err)
			r.Close(ctx)

			checkErr = nil
			if isLastRound {
				f.must(e.Finish(ctx, FinishOptions{Finalized: true}).Err())
			} else {
				r, err := e.TakeSnapshot(ctx)
				f.must(err)
				f.must(r.Commit(ctx))
				r.Close(ctx)
			}
			f.checkFiles("dst", "a=1")
			if strings.Count(fmt.Sprint(f.warnings), "does not keep: symbolic links") != 1 {
				f.t.Errorf("the warnings are %q", f.warnings)
			}
		})
	}
}

func TestMovedDestination(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.start("job", "+dst:/out")
		f.do("/out/a=1")
		f.must(os.Rename(f.local("dst"), f.local("moved")))
		f.checkRefused(errMoved.Error())
		f.do("dst/")
		f.checkRefused(errMoved.Error())

		f.do("-dst")
		f.must(os.Rename(f.local("moved"), f.local("dst")), f.runRound())
		f.checkState("dst", f.describe("/out"))

		f.do("/out/b=2")
		f.must(os.Rename(f.local("dst"), f.local("moved")))
		notices := fmt.Sprint(f.finish().Specs[0].Notices)
		saved, _ := filepath.Glob(f.local("moved/benchfs-partial-*"))
		if len(saved) != 1 || !strings.Contains(notices, "'"+path.Base(saved[0])+"' in the directory that has been") {
			f.t.Errorf("the survivors are in %q, and the job says %s", saved, notices)
		}
	})
}

func TestOwnersEditsAreKept(t *testing.T) {
	for _, isSuccessor := range []bool{false, true} {
		withFixture(t, 1, func(f *fixture) {
			f.do("dst/both=old dst/theirs=old dst/moved=old dst/deleted=old dst/d/ours=old dst/gone/f=old")
			f.start("job", "+dst:/out")
			f.fetchAll("/out")
			f.do("dst/both=you dst/theirs=you dst/moved=you -dst/deleted dst/d/note=you -dst/gone/f -dst/gone")
			f.do("/out/both=job -/out/d/ours -/out/d /out/gone/f=job")
			f.must(f.job.Rename("/out/moved", "/out/m"), f.job.Rename("/out/deleted", "/out/n"))
			if isSuccessor {
				f.succeed("+dst:/out")
			}

			f.must(f.finish().Err())
			f.checkFiles("dst",
				".d~conflict/note=you both=job both~conflict=you gone/f=job m=old moved~conflict=you n=old theirs=you")
			if !strings.Contains(fmt.Sprint(f.warnings), "both.benchfs-conflict-") {
				f.t.Errorf("warnings: %q", f.warnings)
			}
		})
	}
}

// A purge looks like an owner who frees space, so a removal lasts only as long as the nodes have the file.
func TestRemovalLastsUntilJobEnds(t *testing.T) {
	for _, locations := range []string{"+dst:/out", "+dst:/out plain:/other"} {
		for _, isSuccessor := range []bool{false, true} {
			withFixture(t, 1, func(f *fixture) {
				f.do("dst/same=0 dst/changed=0 dst/edited=0 /other/f=0")
				f.start("job", locations)
				f.fetchAll("/out")
				f.do("/out/d/result=1")
				f.must(f.runRound())
				f.do("-dst/same -dst/changed -dst/d/result -dst/d dst/edited=you /out/changed=1")
				f.must(f.runRound())
				f.checkFiles("dst", "changed=1 edited=you")

				if isSuccessor {
					f.succeed(locations)
				}
				f.must(f.finish().Err())
				f.checkFiles("dst", "changed=1 d/result=1 edited=you same=0")
				if !isSuccessor && !strings.Contains(fmt.Sprint(f.warnings), "copying 2 paths again") {
					f.t.Errorf("warnings: %q", f.warnings)
				}
			})
		}
	}
}

func TestFinalStatePrecedesVanishedFiles(t *testing.T) {
	if !failpoint.Enabled {
		t.Skip("needs the failpoints build tag")
	}

	withFixture(t, 1, func(f *fixture) {
		f.do("dst/purged=0")
		f.start("job", "+dst:/out")
		f.fetchAll("/out")
		f.do("-dst/purged /out/last=1")
		f.must(f.takeSnapshot().Stage(f.t.Context()), failpoint.Set("stage.write.before", "error(ENOSPC)"))
		defer failpoint.Set("stage.write.before", "")
		if r := f.finish(); !strings.Contains(fmt.Sprint(r.Err()), "purged") || !r.Salvageable {
			f.t.Errorf("%+v", r)
		}
		f.checkFiles("dst", "last=1")

		f.must(failpoint.Set("stage.write.before", ""), f.finish().Err())
		f.checkState("dst", f.describe("/out"))
	})
}

// countdown is a context that ends when it has been consulted often enough.
type countdown struct {
	context.Context
	cancel func()
	left   atomic.Int64
}

func (c *countdown) Err() error {
	if c.left.Add(-1) < 0 {
		c.cancel()
	}
	return c.Context.Err()
}

// After a commit was cut short, the engine or its successor must still know which files are the job's.
func TestInterruptedCommits(t *testing.T) { interruptCommits(t, 7) }

func TestCommitsInterruptedAtEachStep(t *testing.T) {
	tier.Require(t, tier.Long)
	interruptCommits(t, 1)
}

func interruptCommits(t *testing.T, stride int64) {
	for _, isSuccessor := range []bool{false, true} {
		withFixture(t, 1, func(f *fixture) {
			f.do("dst/f=0 dst/old=0")
			f.start("job", "+dst:/out")
			pending := 0
			for steps := int64(0); ; steps += stride {
				f.do("/out/f=1 /out/d/new=1 -/out/old")
				r := f.takeSnapshot()
				f.must(r.Stage(f.t.Context()))

				ctx := &countdown{}
				ctx.Context, ctx.cancel = context.WithCancel(f.t.Context())
				ctx.left.Store(steps)
				err := r.Commit(ctx)
				if f.engine.pending != nil {
					pending++
				}

				if isSuccessor {
					f.succeed("+dst:/out")
				}
				f.do("/out/f=2 -/out/d/new -/out/d /out/old=2")
				f.must(f.runRound())
				f.checkState("dst", f.describe("/out"))
				if err == nil {
					break
				}
			}
			if pending == 0 {
				f.t.Error("nothing was interrupted while it was published")
			}
		})
	}
}

func TestRoundsOutlastRestart(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/same=0 dst/removed=0")
		f.start("job", "+dst:/out")
		f.do("/out/f=1 -/out/removed")
		r := f.takeSnapshot()
		f.do("/out/f=2")
		f.Nodes[0].Stop()
		f.Nodes[0].Start()
		if err := r.Commit(f.t.Context()); !errors.Is(err, snapshot.ErrBroken) {
			f.t.Fatalf("Commit = %v, although the overwritten data is gone", err)
		}
		f.checkFiles("dst", "removed=0 same=0")

		f.must(f.finish().Err())
		f.checkState("dst", f.describe("/out"))
		if f.engine.Copied() != 1 {
			f.t.Errorf("%d bytes were copied after the full diff", f.engine.Copied())
		}
	})
}

func TestAbsentTopLeavesDestination(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/f=old /new/g=new /new/link>../scratch")
		f.start("job", "+dst:/out")
		f.must(f.job.RemoveAll("/out"))
		if _, err := f.engine.TakeSnapshot(f.t.Context()); !errors.Is(err, fs.ErrNotExist) {
			f.t.Errorf("TakeSnapshot = %v", err)
		}
		f.checkFiles("dst", "f=old")

		f.must(f.job.Rename("/new", "/out"), f.runRound())
		f.checkState("dst", f.describe("/out"))
		if len(f.warnings) != 2 || !strings.Contains(f.warnings[0], "no earlier job of yours") ||
			!strings.Contains(f.warnings[1], "/mnt/scratch") {
			f.t.Errorf("warnings: %q", f.warnings)
		}
	})
}

func TestPurgedStagingDirIsCreatedAgain(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.start("job", "+dst:/out")
		purge := "-dst/" + f.engine.outputs[0].dest.StagingDir()
		f.do(purge + " /out/a=1")
		f.must(f.runRound())
		f.do(purge + " /out/b=2")
		f.must(f.finish().Err())
		f.checkFiles("dst", "a=1 b=2")
	})
}

func TestRestoreTakesOverInnerDestination(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/in/a=0 dst/in/b=0")
		f.start("inner", "+dst/in:/out")
		f.do("/out/a=1 /out/b=1")

		// The commit is interrupted later and later, until it has its record.
		for steps := int64(0); ; steps++ {
			pending, err := publish.IsPending(f.t.Context(), f.engine.outputs[0].location)
			f.must(err)
			if pending {
				break
			}
			r := f.takeSnapshot()
			f.must(r.Stage(f.t.Context()))
			ctx := &countdown{}
			ctx.Context, ctx.cancel = context.WithCancel(f.t.Context())
			ctx.left.Store(steps)
			if r.Commit(ctx) == nil {
				f.t.Fatal("no commit was left pending")
			}
			r.Close(f.t.Context())
		}

		// The inner job has been silent since a question long ago.
		locks, err := filepath.Glob(f.local("dst/in/.benchfs/lock.*"))
		f.must(err)
		f.must(os.Rename(locks[0], strings.TrimSuffix(locks[0], filepath.Ext(locks[0]))+".01"))
		f.do("dst/in/.benchfs/ask.drain-0.02=0")
		f.start("outer", "+dst:/new")
		f.checkFiles("/new", "in/a=1 in/b=1")
		if _, err := f.engine.fsys.Stat("/new/in/.benchfs"); err == nil {
			f.t.Error("the inner work area was restored")
		}
		f.do("/new/in/a=2")
		f.must(f.finish().Err())

		f.start("later", "+dst/in:/later")
		f.checkFiles("/later", "a=2 b=1")
	})
}

func TestNewerJobSupersedes(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.start("old", "+dst:/out")
		f.do("/out/f=1")
		r := f.takeSnapshot()
		f.start("new", "+dst:/new")
		for i, err := range []error{
			r.Commit(f.t.Context()),
			r.engine.CheckOwner(f.t.Context()),
			r.engine.Finish(f.t.Context(), FinishOptions{}).Err(),
			f.open("+dst:/out", Options{Job: "old", Successor: true}),
		} {
			if !errors.Is(err, publish.ErrSuperseded) {
				f.t.Errorf("call %d: %v", i, err)
			}
		}
		f.checkFiles("dst", "")

		f.do("elsewhere/g=2")
		f.must(f.open("+elsewhere:/out", Options{Job: "old", Successor: true}), f.finish().Err())
		f.checkFiles("elsewhere", "f=1 g=2")
	})
}

// undo runs the only undo that a result offers.
func (f *fixture) undo(result Result) {
	f.t.Helper()
	ids := result.Specs[0].Undo
	if len(ids) != 1 {
		f.t.Fatalf("the sets to undo are %q", ids)
	}
	_, err := publish.Undo(f.t.Context(), f.engine.outputs[0].location, ids[0])
	f.must(err)
}

func TestFailedJobCanBeUndone(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/a=old dst/b=good")
		f.start("job", "+dst:/out")

		// The last good checkpoint is still being copied when the job fails.
		f.do("/out/a=good")
		good := f.describe("/out")
		r := f.takeSnapshot()
		f.engine.MarkFailed()
		f.must(r.Commit(f.t.Context()))

		f.do("/out/a=half")
		f.must(f.runRound())
		f.do("-/out/b /out/c=new")
		result := f.finish()
		f.must(result.Err())
		f.close()
		f.checkState("dst", f.describe("/out"))

		f.undo(result)
		f.checkState("dst", good)
	})
}

func TestUndoLeavesRecopies(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/a=good dst/purged=1 dst/tree/sub/f=2 dst/tree/empty/f=3 -dst/tree/empty/f")
		f.start("job", "+dst:/out")
		f.fetchAll("/out")
		good := f.describe("/out/tree")

		// What the failed job has written is undone, even if that is recopied too.
		f.engine.MarkFailed()
		f.do("/out/a=half /out/added=4")
		f.must(f.runRound())
		f.do("-dst/a -dst/added -dst/purged")
		f.must(os.RemoveAll(f.local("dst/tree")))
		result := f.finish()
		f.must(result.Err())
		f.close()

		f.undo(result)
		f.checkState("dst/tree", good)
		f.must(os.RemoveAll(f.local("dst/tree")))
		f.checkFiles("dst", "a=good purged=1")
	})
}

func TestUndoIsOfferedForConflictAlone(t *testing.T) {
	for _, change := range []string{"/out/a=half", "-/out/a"} {
		withFixture(t, 1, func(f *fixture) {
			f.do("dst/a=old")
			f.start("job", "+dst:/out")
			f.do("dst/a=edited " + change)
			result := f.engine.Finish(f.t.Context(), FinishOptions{Failed: true})
			f.close()
			f.undo(result)
			f.checkFiles("dst", "a=edited")
		})
	}
}

// The good state has been replaced by a predecessor, and the last round only adds a file.
func TestFailedJobNamesEarlierSets(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/a=good")
		f.start("job", "+dst:/out")
		good := f.describe("/out")
		f.do("/out/a=half")
		f.engine.MarkFailed()
		f.must(f.runRound())
		f.succeed("+dst:/out")

		f.do("/out/b=new")
		result := f.engine.Finish(f.t.Context(), FinishOptions{Failed: true})
		f.must(result.Err())
		f.close()
		f.undo(result)
		f.checkState("dst", good)
	})
}

// The destinations take part in different rounds, and one of them only gains a file.
func TestUndoTakesAllDestinationsToOneInstant(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/a/f=0 dst/b/f=0 dst/c/f=0")
		f.start("job", "+dst/a:/a +dst/b:/b +dst/c:/c")
		f.do("/a/f=1")
		f.engine.MarkFailed()
		f.must(f.runRound())
		f.succeed("+dst/a:/a +dst/b:/b +dst/c:/c")
		f.do("/b/f=2 /c/done=2")
		result := f.engine.Finish(f.t.Context(), FinishOptions{Failed: true})
		f.must(result.Err())
		f.close()

		for state, want := range []string{"f=1", "f=0"} {
			for i, s := range result.Specs {
				if id := s.Undo[state]; id != "" {
					_, err := publish.Undo(f.t.Context(), f.engine.outputs[i].location, id)
					f.must(err)
				}
			}
			f.checkFiles("dst/a", want)
			f.checkFiles("dst/b", "f=0")
			f.checkFiles("dst/c", "f=0")
		}
	})
}

func TestStageOutsToOneDestinationShareTheirUndo(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/f=good /a/f=half /b/done=1")
		f.undo(f.stageOut("dst:/a dst:/b", FinishOptions{Failed: true}))
		f.checkFiles("dst", "f=good")
	})
}

// The files that an undo brings back are hard links to those of the set.
func TestJobAfterUndo(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		const size = 2 << 20 // enough for a patch in place
		f.do("dst/a=good dst/edited=good")
		f.must(f.write("dst/large", 0, size, []byte("end")), os.Link(f.local("dst/a"), f.local("dst/b")))
		f.start("job", "+dst:/out")
		good := f.describe("/out")
		f.do("/out/a=half -/out/edited -/out/large")
		result := f.engine.Finish(f.t.Context(), FinishOptions{Failed: true})
		f.close()
		f.undo(result)

		// Neither a patch nor a chmod may reach the set through those links.
		f.start("second", "+dst:/second")
		f.checkState("/second", good)
		f.must(f.write("/second/large", 0, size, []byte("more")), f.job.Chmod("/second/a", 0o600))
		f.must(f.engine.Finish(f.t.Context(), FinishOptions{Failed: true}).Err())
		f.close()
		f.checkState("dst", f.describe("/second"))
		f.undo(result)
		f.checkState("dst", good)

		f.start("third", "+dst:/third")
		f.do("dst/edited=you /third/edited=job -/third/large")
		f.must(f.finish().Err())
		f.checkFiles("dst", "a=good b=good edited=job edited~conflict=you")
	})
}

func TestAnnouncedRoundLeavesSurvivors(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.start("job", "+dst:/out")
		f.do("/out/f=1")
		r := f.takeSnapshot()
		r.Announce(f.t.Context())
		f.must(r.Stage(f.t.Context()))

		f.start("next", "+dst:/next")
		f.checkFiles("dst", "~partial/f=1")
	})
}

func TestStageOutLeavesNestedDrainsAlone(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.start("job", "+dst/same:/o/same +dst/other:/other dst:/o")
		f.do("/o/log=1 /o/same/f=2 /o/same/link>/mnt/o/log /other/f=3 /o/other/f=4")
		f.must(f.job.Link("/o/same/f", "/o/same/hard"))
		r := f.finish()
		f.must(r.Specs[0].Err(), r.Specs[1].Err(), r.Specs[2].Failure)
		f.close()

		f.checkState("dst/same", f.describe("/o/same"))
		f.must(os.RemoveAll(f.local("dst/same/.benchfs")), os.RemoveAll(f.local("dst/other/.benchfs")))
		f.checkFiles("dst", "log=1 other/f=3 other~conflict/f=4 same/f=2 same/hard=2 same/link>/mnt/o/log")
	})
}

func TestHoldsEndWithLastRead(t *testing.T) {
	h := holds{reads: map[posix.Ino]int{1: 1, 2: 2}}
	got := fmt.Sprint(h.finishRead(1, 1), h.finishRead(2, releaseBytes), h.finishRead(2, releaseBytes))
	if got != "[] [] [1 2]" {
		t.Errorf("released %s", got)
	}
}
