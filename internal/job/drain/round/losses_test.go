package round

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

func (f *fixture) checkRefused(want string) {
	f.t.Helper()
	err := f.runRound()
	if _, ok := errors.AsType[*LossError](err); !ok || !strings.Contains(err.Error(), want) {
		f.t.Fatalf("the round returned %v, want a loss with %q", err, want)
	}
}

// failFlush makes a new mount discard an append to a file, and ends that mount.
func (f *fixture) failFlush(name string) {
	mount := f.ClientOn("failing")
	defer mount.Close()
	volume.Unwrap(mount).EnableWriteBack()
	volume.Unwrap(mount).EnableLeases(func(posix.Ino, string) func() { return nil }, false)
	time.Sleep(time.Minute) // until it may buffer

	data, err := f.job.ReadFile(name)
	f.must(err)
	file, err := mount.OpenFile(name, os.O_WRONLY|os.O_APPEND, 0)
	f.must(err)
	defer file.Close()
	_, err = file.Write([]byte("lost"))
	f.must(err)

	// The buffer cannot resume after another client's change.
	f.Net.Isolate("failing")
	f.must(f.job.Truncate(name, int64(len(data))))
	f.Net.Heal()
	if file.Sync() == nil {
		f.t.Fatal("the write was not discarded")
	}
}

func TestMountLossesOutliveMounts(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/f=good /scratch=half")
		f.start("job", "+dst:/out")
		f.failFlush("/scratch")
		f.must(f.runRound())

		f.do("/out/f=half")
		f.failFlush("/out/f")
		f.checkRefused("dst/f': incomplete")
		f.succeed("+dst:/out")
		f.checkRefused("dst/f': incomplete")
		f.checkFiles("dst", "f=good")
		f.do("/out/f=whole")
		f.must(f.runRound())

		f.failFlush("/out/f")
		f.checkRefused("dst/f': incomplete")
		f.must(f.engine.AcceptLosses(f.t.Context()), f.runRound())
		f.succeed("+dst:/out")
		f.must(f.runRound())
		f.failFlush("/out/f")
		f.checkRefused("dst/f': incomplete")
		f.do("-/out/f")
		f.must(f.runRound())
	})
}

func TestLossOutsideTheSnapshot(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/f=good /out/f=half")
		if r := f.stageOut("dst:/out", FinishOptions{Losses: []string{"unmounted"}}); r.Err() == nil {
			f.t.Errorf("%+v", r)
		}
		f.checkFiles("dst", "f=good ~partial/f=half")
	})
}

func TestVanishedFilesJoinTheSurvivors(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/f=good")
		f.start("job", "+dst:/out")
		f.do("/out/purged=1 /out/old=2 /out/stays=3")
		f.must(f.runRound())

		f.do("-dst/purged -dst/old /out/f=half")
		f.must(f.job.Rename("/out/old", "/out/renamed"))
		f.failFlush("/out/f")
		if r := f.finish(); len(r.Specs[0].Missing) != 1 || r.Salvageable {
			f.t.Errorf("%+v", r)
		}
		f.checkFiles("dst", "f=good stays=3 ~partial/f=half ~partial/purged=1 ~partial/renamed=2")
	})
}

func TestLossOutsideTheSnapshotOutlivesItsCoordinator(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		// The absent source makes the job salvageable.
		const specs = "+dst:/out dst2:/absent"
		f.do("dst/f=good")
		f.start("job", specs)
		f.do("/out/f=half")
		if r := f.engine.Finish(f.t.Context(), FinishOptions{Losses: []string{"unmounted"}}); !r.Salvageable {
			f.t.Fatalf("%+v", r)
		}

		f.close()
		f.succeed(specs)
		if err := f.finish().Specs[0].Failure; err == nil || !strings.Contains(err.Error(), "unmounted") {
			f.t.Errorf("the salvage run returned %v, want the loss", err)
		}
	})
}

func TestFailedFlushBehindLinks(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/soft=good /work/f=half /out/soft>../work/f /out/done=1")
		f.must(f.job.Link("/work/f", "/out/hard"))
		f.must(snapshot.TrackLosses(f.t.Context(), volume.Unwrap(f.own)))
		f.failFlush("/work/f")
		if r := f.stageOut("dst:/out", FinishOptions{}); len(r.Specs[0].Missing) != 2 || r.Salvageable {
			f.t.Errorf("%+v", r)
		}
		f.checkFiles("dst", "soft=good ~partial/done=1 ~partial/hard=half ~partial/soft=half")
	})
}

// killWriter leaves a file open on a client that never responds again.
func (f *fixture) killWriter(name string) {
	doomed := f.ClientOn("doomed")
	file, err := doomed.Create(name)
	f.must(err)
	_, err = file.Write([]byte("half"))
	f.must(err, file.Sync())
	f.Net.Isolate("doomed")
	volume.Unwrap(doomed).Abort()
	_ = doomed.Close()
}

func TestDeadMountKeepsLastWholeState(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/shard=good")
		f.start("job", "+dst:/out dst2:/markers")
		f.killWriter("/out/shard")
		f.do("/markers/done=1")
		if r := f.finish(); r.Specs[0].Failure == nil || r.Specs[1].Failure == nil || len(r.Specs[0].Missing) != 1 {
			f.t.Errorf("%+v", r)
		}
		f.checkFiles("dst", "shard=good ~partial/shard=half")
		f.checkFiles("dst2", "~partial/done=1")

		f.close()
		f.start("next", "+dst:/next")
		f.checkFiles("/next", "shard=good")
	})
}

// stuckWorker waits for a node that is gone.
type stuckWorker struct{ onTask func() }

func (w stuckWorker) Do(ctx context.Context, _ transfer.Task) (transfer.Result, error) {
	w.onTask()
	<-ctx.Done()
	return transfer.Result{}, ctx.Err()
}

func TestUnusableClusterEndsCopiesAndKeepsLastState(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/shard=good")
		f.start("job", "+dst:/out")
		f.do("/out/shard=newer")
		for i := range 300 { // fewer would not be worth the workers
			f.do(fmt.Sprintf("/out/%d=x", i))
		}

		errGone := errors.New("no quorum")
		usable, giveUp := context.WithCancelCause(f.t.Context())
		defer giveUp(nil)
		f.engine.options.Usable = usable
		o := f.engine.outputs[0]
		o.exporter.Close()
		o.exporter = nil
		f.engine.options.Workers = func() []transfer.Worker {
			return []transfer.Worker{stuckWorker{func() { giveUp(errGone) }}}
		}
		f.must(f.engine.openDestination(f.t.Context(), o, false))

		if r := f.finish(); !errors.Is(r.Specs[0].Failure, errGone) || !r.Salvageable {
			f.t.Errorf("%+v", r)
		}
		f.checkFiles("dst", "shard=good")
	})
}

// unnoticedContext has a cause once it is canceled, but wakes no goroutine. A call then fails before the cancellation
// has reached it, which is otherwise a matter of chance.
type unnoticedContext struct{ context.Context }

func (unnoticedContext) Done() <-chan struct{} { return nil }

// The calls of an aborted client fail with "file already closed", which would tell the user nothing.
func TestAbortedClientReportsWhyClusterWasGivenUp(t *testing.T) {
	for _, moment := range []string{"before the snapshot", "after the snapshot"} {
		t.Run(moment, func(t *testing.T) {
			withFixture(t, 1, func(f *fixture) {
				f.do("dst/shard=good")
				f.start("job", "+dst:/out")
				f.do("/out/shard=newer")

				errGone := errors.New("no quorum")
				usable, giveUp := context.WithCancelCause(f.t.Context())
				defer giveUp(nil)
				f.engine.options.Usable = unnoticedContext{usable}
				abort := func() {
					giveUp(errGone)
					volume.Unwrap(f.own).Abort()
				}

				options := FinishOptions{Finalized: true}
				if moment == "before the snapshot" {
					abort()
				} else {
					// A missing file provides a callback between the snapshot and the commit.
					options.Losses = []string{"a mount has died"}
					options.Unstored = MissingError{{Path: "/out/unstored", Err: errors.New("lost")}}
					options.OnMissing = func(MissingError) { abort() }
				}

				r := f.engine.Finish(f.t.Context(), options)
				if !errors.Is(r.Specs[0].Failure, errGone) || !r.Salvageable {
					f.t.Errorf("%+v", r)
				}
				f.checkFiles("dst", "shard=good")
			})
		})
	}
}

func TestRecordedLossStopsRoundsOfSuccessor(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/shard=good")
		f.start("job", "+dst:/out")
		f.do("/out/shard=half")
		f.must(f.engine.RecordLoss(f.t.Context(), "its mount has died"))
		f.succeed("+dst:/out")
		if _, err := f.engine.TakeSnapshot(f.t.Context()); err == nil ||
			!strings.Contains(err.Error(), "its mount has died") {
			f.t.Errorf("TakeSnapshot = %v", err)
		}
		f.checkFiles("dst", "shard=good")
	})
}

func TestSlowMountIsNoLoss(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.start("job", "+dst:/out")
		file, err := f.job.Create("/out/f")
		f.must(err)
		defer file.Close()
		_, err = file.Write([]byte("data"))
		f.must(err)

		f.Net.Isolate("job")
		options := FinishOptions{Finalized: true, OnMissing: func(MissingError) { f.Net.Heal() }}
		f.must(f.engine.Finish(f.t.Context(), options).Err())
		f.checkFiles("dst", "f=data")
	})
}

func TestUnsealedStageOutAwaitsSlowMount(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("/out/")
		file, err := f.job.Create("/out/f")
		f.must(err)
		defer file.Close()
		_, err = file.Write([]byte("data"))
		f.must(err)

		f.Net.Isolate("job")
		time.AfterFunc(2*nodeGrace, f.Net.Heal)
		f.must(f.stageOut("dst:/out", FinishOptions{}).Err())
		f.checkFiles("dst", "f=data")
	})
}

func TestAcceptedLossOfMount(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.start("job", "+dst:/out")
		f.killWriter("/out/shard")
		_, err := f.engine.TakeSnapshot(f.t.Context())
		if _, ok := errors.AsType[*snapshot.BusyError](err); !ok {
			f.t.Fatalf("TakeSnapshot = %v", err)
		}

		f.must(f.engine.AcceptLosses(f.t.Context()), f.runRound())
		f.do("/out/next=1")
		f.must(f.runRound())
		time.Sleep(2 * time.Minute) // the end of its session is no second loss
		f.must(f.runRound())
		f.checkFiles("dst", "next=1 shard=half")
	})
}

func TestDeadNodeLeavesSurvivors(t *testing.T) {
	for _, location := range []string{"+dst:/out", "dst:/out"} {
		withFixture(t, 3, func(f *fixture) {
			const files = 30
			f.do("dst/d/0=old")
			f.start("job", location)
			for i := range files {
				f.do(fmt.Sprintf("/out/d/%d=new", i))
			}
			f.must(f.job.Sync())
			f.Nodes[2].CutPower(0)
			time.Sleep(15 * time.Second)

			var early MissingError
			start := time.Now()
			options := FinishOptions{Finalized: true, OnMissing: func(m MissingError) { early = m }}
			r := f.engine.Finish(f.t.Context(), options)
			s := r.Specs[0]
			saved, _ := os.ReadDir(s.Survivors + "/d")
			list, _ := os.ReadFile(path.Join(s.Survivors, publish.MissingList))
			if len(saved) == 0 || len(saved)+len(early) != files || len(s.Missing) != len(early) || !r.Salvageable ||
				strings.Count(string(list), snapshot.ErrOffline.Error()) != len(early) ||
				time.Since(start) > 2*nodeGrace {
				f.t.Fatalf("after %v, %d saved and %d named early: %+v", time.Since(start), len(saved), len(early), r)
			}
			f.checkFiles("dst/d", "0=old")

			// The salvage run starts before the node is back.
			f.close()
			f.succeed(location)
			time.AfterFunc(time.Second, f.Nodes[2].Start)
			r = f.finish()
			f.must(r.Err())
			f.checkState("dst/d", f.describe("/out/d"))
			if r.Specs[0].SkippedFiles != int64(len(saved)) {
				f.t.Errorf("the survivors were copied again: %+v", r)
			}
		})
	}
}

func TestLastRoundWaitsForRestartingNode(t *testing.T) {
	withFixture(t, 3, func(f *fixture) {
		f.start("job", "+dst:/out")
		for i := range 30 {
			f.do(fmt.Sprintf("/out/d/%d=new", i))
		}
		f.must(f.job.Sync())
		f.Nodes[2].CutPower(0)
		time.Sleep(15 * time.Second)

		// The node misses the first call, and returns in the middle of the second.
		time.AfterFunc(restartGrace*3/2, f.Nodes[2].Start)
		options := FinishOptions{Finalized: true, IsRestarting: func(placement.NodeID) bool { return true }}
		if r := f.engine.Finish(f.t.Context(), options); r.Err() == nil || !r.Salvageable {
			f.t.Fatalf("the wait has no limit: %+v", r)
		}
		f.must(f.engine.Finish(f.t.Context(), options).Err())
		f.checkState("dst/d", f.describe("/out/d"))
	})
}

func TestInterruptedStageOutLosesNoCopy(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.start("job", "+dst:/out")
		f.do("/out/copied=1")
		f.must(f.takeSnapshot().Stage(f.t.Context()))
		f.do("/out/slow=2")
		f.must(f.job.Truncate("/out/slow", 2*store.RangeBytes))

		// The exporter asks for workers just before it copies a large file.
		ctx, cancel := context.WithCancel(f.t.Context())
		defer cancel()
		f.must(f.open("+dst:/out", Options{Job: "job", Successor: true, Workers: func() []transfer.Worker {
			cancel()
			return nil
		}}))
		r := f.engine.Finish(ctx, FinishOptions{})
		if !errors.Is(r.Err(), context.Canceled) || len(r.Specs[0].Missing) != 1 || !r.Salvageable {
			f.t.Fatalf("%+v", r)
		}
		f.close()
		f.checkFiles("dst", "")

		_, err := publish.Recover(f.t.Context(), f.engine.outputs[0].location)
		f.must(err)
		f.checkFiles("dst", "~partial/copied=1")
	})
}

// A list of missing files can be partial after an interruption, so the user must also be told about the whole.
func TestInterruptedStageOutSaysWhatWasPublished(t *testing.T) {
	admission := regexp.MustCompile("nothing was published|publishing was interrupted|cannot be known")
	withFixture(t, 1, func(f *fixture) {
		f.do("/out/f=1 /out/d/e/g=2")
		for steps := int64(0); ; steps++ {
			f.start(fmt.Sprint("job", steps), fmt.Sprintf("dst%d:/out", steps))
			ctx := &countdown{}
			ctx.Context, ctx.cancel = context.WithCancel(f.t.Context())
			ctx.left.Store(steps)
			r := f.engine.Finish(ctx, FinishOptions{})
			f.close()
			if r.Err() == nil {
				return
			}
			if said := fmt.Sprint(r.Err(), r.Specs[0].Notices); !admission.MatchString(said) {
				f.t.Errorf("after %d steps: %s", steps, said)
			}
			if ctx.left.Load() >= 0 {
				f.t.Fatal(r.Err())
			}
		}
	})
}

func TestNodeReturnsWhileAnotherStaysAway(t *testing.T) {
	withFixture(t, 5, func(f *fixture) {
		f.must(f.job.SetLayout("/", client.Layout{ChunkBytes: chunkBytes, Replicas: 2}))
		f.start("job", "dst:/out")
		for i := range 60 {
			f.do(fmt.Sprintf("/out/d/%d=new", i))
		}
		f.must(f.job.Sync())

		// The second outage is short. After a long one, a metadata member can need more than nodeGrace to catch up.
		f.Nodes[3].Stop()
		time.Sleep(30 * time.Second)
		f.Nodes[4].Stop()
		for len(f.engine.listOffline()) < 2 {
			time.Sleep(100 * time.Millisecond)
			f.must(f.engine.volume.RenewMap(f.t.Context()))
		}

		wasMissing := false
		r := f.engine.Finish(f.t.Context(), FinishOptions{Finalized: true, OnMissing: func(MissingError) {
			wasMissing = true
			f.Nodes[4].Start()
		}})
		f.must(r.Err())
		if !wasMissing {
			f.t.Error("no file had its replicas on the two nodes")
		}
		f.checkState("dst/d", f.describe("/out/d"))
	})
}
