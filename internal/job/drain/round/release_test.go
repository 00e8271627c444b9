package round

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/volume/stub"
	"github.com/benchfs/benchfs/test/support/s3server"
	"github.com/benchfs/benchfs/test/support/tier"
)

// release releases all that can be, and notes the contents for checkStubs.
func (f *fixture) release() Released {
	f.t.Helper()
	files, err := f.engine.ListReleasable(f.t.Context())
	f.must(err)
	if len(files) > 0 {
		f.noteContents()
	}
	released, err := f.engine.Release(f.t.Context(), files)
	f.must(err)
	return released
}

func (f *fixture) noteContents() {
	fsys, top := f.locate("/")
	f.must(filetree.Walk(fsys, top, func(name string, i os.FileInfo, err error) error {
		if err == nil && i.Mode().IsRegular() && !filetree.Attr(i).Released {
			f.contents[filetree.Attr(i).Ino], err = f.job.ReadFile(name)
		}
		return err
	}))
}

// startReleased starts a job that makes changes, drains them, and releases all its files.
func (f *fixture) startReleased(locations, changes string) {
	f.t.Helper()
	f.start("job", locations)
	f.do(changes)
	f.must(f.runRound())
	if got, want := f.release().Files, strings.Count(changes, "="); got < want {
		f.t.Fatalf("%d files were released, want %d", got, want)
	}
}

// checkStubs reads what each live stub names, past the caches that would hide its loss. It counts the stashed ones.
func (f *fixture) checkStubs() (stashed int) {
	f.t.Helper()
	ctx := f.t.Context()
	for _, o := range f.engine.drains {
		files, err := stub.List(ctx, f.engine.volume, o.source)
		f.must(err)
		dst, err := access.Open(o.location)
		f.must(err)
		defer dst.Close()

		for _, file := range files {
			if file.Gone {
				continue
			}
			at := f.engine.stubs.Locate(file.Stub)
			entry, err := dst.Stat(ctx, at.Path)
			f.must(err)
			data, err := store.ReadAll(ctx, dst, at.Path)
			f.must(err)
			if entry.StableVersion() != at.Version || !bytes.Equal(data, f.contents[file.Attr.Ino]) {
				f.t.Fatalf("%q no longer has the data of inode %d", at.Path, file.Attr.Ino)
			}
			if publish.IsStashed(at.Path) {
				stashed++
			}
		}
	}
	return stashed
}

// checkStashed also checks that no file is stashed without a stub.
func (f *fixture) checkStashed(want int) {
	f.t.Helper()
	var all []string
	for _, o := range f.engine.drains {
		stashed, err := o.dest.ListStashed(f.t.Context())
		f.must(err)
		all = append(all, stashed...)
	}
	if named := f.checkStubs(); named != want || len(all) != want {
		f.t.Fatalf("%d stubs name the stashed files %q, want %d", named, all, want)
	}
}

func (f *fixture) interruptAfter(steps int64) context.Context {
	ctx := &countdown{}
	ctx.Context, ctx.cancel = context.WithCancel(f.t.Context())
	ctx.left.Store(steps)
	return ctx
}

func withBucket(t *testing.T, test func(*fixture)) {
	tier.Require(t, tier.Long)
	endpoint, _ := s3server.Start(t)
	t.Setenv("AWS_ENDPOINT_URL", endpoint)
	runFixture(t, 1, func(f *fixture) {
		f.dir = store.S3Scheme + s3server.Bucket
		test(f)
	})
}

func TestStubsOutlastHistory(t *testing.T) {
	withFixture(t, 1, func(f *fixture) { f.runReleasingHistory(40) })
}

func TestStubsOutlastLongHistory(t *testing.T) {
	tier.Require(t, tier.Long)
	withFixture(t, 1, func(f *fixture) { f.runReleasingHistory(500) })
}

func TestStubsOutlastHistoryInBuckets(t *testing.T) {
	withBucket(t, func(f *fixture) { f.runReleasingHistory(40) })
}

// runReleasingHistory releases files during and between rounds, which are cut short at random steps.
func (f *fixture) runReleasingHistory(rounds int) {
	const locations = "+dst:/out +dst2:/other"
	random := rand.New(rand.NewPCG(tier.Seed(f.t), 0))
	f.startReleased(locations, "/out/a/a=1 /out/a/b=2 /out/b=3 /other/a=4 /undrained/")

	for range rounds {
		open, openErr := f.job.Open("/out/b")
		f.mutate(random, 6)
		expected := [2]string{f.describe("/out"), f.describe("/other")}
		r := f.takeSnapshot()
		f.mutate(random, 2)
		f.release()

		ctx := f.t.Context()
		if random.IntN(3) == 0 {
			ctx = f.interruptAfter(random.Int64N(150))
		}
		err := r.Commit(ctx)
		r.Close(f.t.Context())
		f.release()
		f.engine.Tidy(f.t.Context())
		f.checkStubs()
		if ctx.Err() == nil {
			f.must(err)
			f.checkState("dst", expected[0])
			f.checkState("dst2", expected[1])
		}

		if random.IntN(5) == 0 {
			f.succeed(locations)
		}
		f.checkStubs()
		if openErr == nil {
			f.must(open.Close())
		}
	}

	f.must(f.finish().Err())
	f.checkStubs()
	f.checkState("dst", f.describe("/out"))
	f.checkState("dst2", f.describe("/other"))
	if text := fmt.Sprint(f.warnings); strings.Contains(text, "lost") || strings.Contains(text, "conflict") {
		f.t.Errorf("warnings: %s", text)
	}
}

func TestInterruptedStashing(t *testing.T) { interruptStashing(t, 11) }

func TestStashingInterruptedAtEachStep(t *testing.T) {
	tier.Require(t, tier.Long)
	interruptStashing(t, 1)
}

// interruptStashing rotates files of equal size and mtime through two drains and an undrained directory.
func interruptStashing(t *testing.T, stride int64) {
	const locations = "+dst:/out +dst2:/other"
	names := []string{"/temp", "/out/a", "/out/d/b", "/other/c", "/undrained", "/temp"}
	for _, isSuccessor := range []bool{false, true} {
		withFixture(t, 1, func(f *fixture) {
			f.do("/out/a=1 /out/d/b=2 /other/c=3 /out/x=4")
			for _, name := range []string{"/out/a", "/out/d/b", "/other/c", "/out/x"} {
				f.must(f.job.Chtimes(name, time.Unix(1, 0), time.Unix(1, 0)))
			}
			f.startReleased(locations, "")
			f.must(f.job.Rename("/out/x", "/undrained"))

			for steps := int64(0); ; steps += stride {
				for i := 1; i < len(names); i++ {
					f.must(f.job.Rename(names[i], names[i-1]))
				}
				r := f.takeSnapshot()
				f.must(r.Stage(f.t.Context()))
				ctx := f.interruptAfter(steps)
				err := r.Commit(ctx)
				r.Close(f.t.Context())
				f.checkStubs()

				if isSuccessor {
					f.succeed(locations)
				}
				f.must(f.runRound())
				f.checkStashed(1)
				f.checkState("dst", f.describe("/out"))
				f.checkState("dst2", f.describe("/other"))
				if ctx.Err() == nil {
					f.must(err)
					break
				}
			}
		})
	}
}

func TestReleasedFilesAreNotCopiedAgain(t *testing.T) {
	withFixture(t, 1, (*fixture).changeReleasedNames)
}

func TestReleasedObjectsAreNotCopiedAgain(t *testing.T) {
	withBucket(t, (*fixture).changeReleasedNames)
}

func (f *fixture) changeReleasedNames() {
	f.startReleased("+dst:/out", "/out/d/f=data /out/open=kept /out/closed=gone")
	copied := f.engine.Copied()
	check := func(stashed int, err error) {
		f.t.Helper()
		f.must(err)

		// Without root, an unreadable file turns out to be of no use as a base.
		if err := f.runRound(); errors.Is(err, ErrRetry) {
			f.must(f.runRound())
		} else {
			f.must(err)
		}
		f.checkStashed(stashed)
	}
	check(0, f.job.Rename("/out/d", "/out/e"))
	check(0, f.job.Link("/out/e/f", "/out/link"))
	check(0, f.job.Chtimes("/out/link", time.Now(), time.Now()))
	check(0, f.job.Remove("/out/link"))
	check(1, f.job.Chmod("/out/e/f", 0))
	check(0, f.job.Chmod("/out/e/f", 0o600))
	check(1, f.job.Chmod("/out/e", 0))
	check(0, f.job.Chmod("/out/e", 0o700))
	check(1, f.job.Rename("/out/e", "/away"))
	check(0, f.job.Rename("/away", "/out/back"))

	// The leader hears of a close with a delay, which the pause before a round covers.
	const pause = 2 * time.Second
	f.do("-/out/closed")
	time.Sleep(pause)
	f.must(f.engine.protectStubs(f.t.Context(), f.takeSnapshot().parts[0]))
	f.checkStashed(0)

	open, err := f.job.Open("/out/open")
	f.must(err)
	check(1, f.job.Remove("/out/open"))
	data, err := io.ReadAll(open)
	f.must(err, open.Close())
	if string(data) != "kept" || f.engine.Copied() != copied {
		f.t.Errorf("read %q, and copied %d bytes", data, f.engine.Copied()-copied)
	}
	time.Sleep(pause)
	f.engine.Tidy(f.t.Context())
	f.checkStashed(0)
	f.checkState("dst", f.describe("/out"))
}

// S3 copies an object of over 64 MiB in parts, and the copy then has another ETag.
func TestLargeObjectIsStashed(t *testing.T) {
	withBucket(t, func(f *fixture) {
		f.startReleased("+dst:/out", "/out/f="+strings.Repeat("1234567", 10<<20))
		f.must(f.job.Rename("/out/f", "/away"), f.runRound())
		f.checkStashed(1)
		f.must(f.job.Rename("/away", "/out/g"), f.runRound())
		f.checkStashed(0)
	})
}

func TestFetchedFilesArePatched(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.startReleased("+dst:/out", "/out/f="+strings.Repeat("x", 8*chunkBytes))
		for i := range int64(6) {
			f.must(f.write("/out/f", 0, i*chunkBytes, newData(100)))
			if i%3 == 2 {
				f.succeed("+dst:/out")
			}
			before := f.engine.Copied()
			f.must(f.runRound())
			if got := f.engine.Copied() - before; got != chunkBytes {
				f.t.Errorf("round %d has copied %d bytes", i, got)
			}
			f.checkState("dst", f.describe("/out"))

			// In the other rounds, the note is older than the copy.
			if i%2 == 1 && f.release().Files != 1 {
				f.t.Fatal("the file was not released")
			}
		}
	})
}

func TestStashedFileGetsModeInPlace(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.startReleased("+dst:/out", "/out/f="+strings.Repeat("x", 1<<20))
		before, err := os.Stat(f.local("dst/f"))
		f.must(err, f.job.Chmod("/out/f", 0o640), f.runRound())
		if after, err := os.Stat(f.local("dst/f")); err != nil || !os.SameFile(before, after) {
			f.t.Errorf("the file was copied: %v", err)
		}

		// A new mtime would make the stashed link look edited.
		f.must(f.job.Chtimes("/out/f", time.Now(), time.Unix(1, 0)), f.runRound())
		f.checkStashed(0)
		f.checkState("dst", f.describe("/out"))
	})
}

func TestStashedFilesGoWithTheirJob(t *testing.T) {
	for _, isKilled := range []bool{false, true} {
		withFixture(t, 1, func(f *fixture) {
			f.startReleased("+dst:/out", "/out/f=1")
			f.must(f.job.Rename("/out/f", "/away"), f.runRound())
			f.checkStashed(1)
			if isKilled {
				f.start("next", "+dst:/next")
			}
			f.must(f.finish().Err())
			f.close()
			if left, err := os.ReadDir(f.local("dst/.benchfs")); err != nil || len(left) != 2 {
				f.t.Errorf("the work area has %v, %v; want its tag and a manifest", left, err)
			}
			f.checkFiles("dst", "")
		})
	}
}

func TestOnlyPublishedAndIntactCopiesAreReleased(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		check := func(want Released) {
			f.t.Helper()
			if got := f.release(); got != want {
				f.t.Fatalf("released %+v, want %+v", got, want)
			}
			f.checkStubs()
		}
		f.start("job", "+dst:/out")
		f.do("/out/intact=1 /out/d/removed=22 /out/edited=1 /out/newer=1")
		f.takeSnapshot().Close(f.t.Context())
		check(Released{})

		f.must(f.runRound())
		f.do("-dst/d/removed -dst/d dst/edited=you /out/newer=4444")
		r := f.takeSnapshot()
		check(Released{Files: 1, Bytes: 1})
		f.must(r.Commit(f.t.Context()), f.runRound())
		check(Released{Files: 2, Bytes: 6})
		f.checkFiles("dst", "d/removed=22 edited=you intact=1 newer=4444")
		f.checkFiles("/out", "d/removed=22 edited=1 intact=1 newer=4444")

		old := f.engine
		f.succeed("+dst:/out")
		if _, err := old.Release(f.t.Context(), nil); !errors.Is(err, publish.ErrSuperseded) {
			f.t.Errorf("a predecessor could release files: %v", err)
		}
	})
}

func TestLostCopiesDoNotStopTheDrain(t *testing.T) {
	for _, isSuccessor := range []bool{false, true} {
		withFixture(t, 1, func(f *fixture) {
			const locations = "+dst:/out +dst2:/other"
			f.startReleased(locations,
				"/out/d/old=1 /out/moved=1 /out/across=1 /out/edited=1 /out/victim=2 /out/back=1")
			f.do("-dst/d/old -dst/d -dst/moved -dst/across dst/edited=you /out/new=3")
			f.must(os.Rename(f.local("dst/back"), f.local("aside")), f.job.Chmod("/out/back", 0o600))
			f.must(f.job.Rename("/out/moved", "/out/victim"), f.job.Rename("/out/across", "/other/f"))
			f.must(f.job.Link("/out/edited", "/out/link"))
			if isSuccessor {
				f.succeed(locations)
			}
			f.must(f.runRound())
			f.checkFiles("dst", "edited=you new=3")
			f.checkFiles("dst2", "")

			f.must(os.Rename(f.local("aside"), f.local("dst/back")))
			f.checkLost(f.finish(), "dst/d/old dst/edited dst/link dst/victim dst2/f")
			f.checkFiles("dst", "back=1 edited=you new=3")
			if info, err := os.Stat(f.local("dst/back")); err != nil || info.Mode() != 0o600 {
				f.t.Errorf("the file that was put back is %v, %v", info, err)
			}
			for _, name := range []string{"dst/d/old", "dst/victim", "dst2/f", "dst/link"} {
				if strings.Count(fmt.Sprint(f.warnings), "lost: "+filetree.Quote(f.local(name))) != 1 {
					f.t.Errorf("%s is not named once in %q", name, f.warnings)
				}
			}
		})
	}
}

// checkLost expects a last round that has published all but these files.
func (f *fixture) checkLost(r Result, want string) {
	f.t.Helper()
	var names []string
	for _, spec := range r.Specs {
		f.must(spec.Failure)
		for _, m := range spec.Missing {
			names = append(names, strings.TrimPrefix(m.Path, f.dir+"/"))
		}
	}
	if got := strings.Join(names, " "); got != want || r.Salvageable {
		f.t.Errorf("missing: %q, want %q; salvageable: %v", got, want, r.Salvageable)
	}
}

func TestOnlyLostResultsFailTheJob(t *testing.T) {
	for _, isSuccessor := range []bool{false, true} {
		withFixture(t, 1, func(f *fixture) {
			f.do("dst/untouched=1 dst/linked=1 dst/rewritten=1 dst/d/f=1 dst/dropped=1")
			f.startReleased("+dst:/out", "/out/rewritten=2 /out/written=2")
			f.do("-dst/dropped")
			f.must(f.job.Rename("/out/d", "/out/e"), f.job.Link("/out/linked", "/out/best"))
			f.must(f.job.Rename("/out/dropped", "/out/trash"), f.runRound())
			f.do("-dst/untouched -dst/linked -dst/best -dst/rewritten -dst/written -dst/e/f -/out/trash /out/new=3")
			if isSuccessor {
				f.succeed("+dst:/out")
			}
			f.checkLost(f.finish(), "dst/best dst/e/f dst/rewritten dst/written")
			f.checkFiles("dst", "new=3")
		})
	}
}

func TestRemovedFilesDoNotCountAsReleased(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/kept=1 dst/removed=22")
		f.start("job", "+dst:/out")
		f.do("-dst/removed")
		f.checkLost(f.finish(), "")
		if got, err := f.engine.MeasureReleased(f.t.Context()); err != nil || got[0] != 1 {
			f.t.Errorf("MeasureReleased = %v, %v, want 1 byte", got, err)
		}
	})
}

func TestLostCopyIsNotMistakenForItsSuccessor(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.startReleased("+dst:/out", "/out/f=1")
		info, err := f.job.Stat("/out/f")
		f.must(err, f.job.Rename("/out/f", "/away"))
		f.do("-dst/f /out/f=2")
		f.must(f.job.Chtimes("/out/f", info.ModTime(), info.ModTime()), f.runRound())
		if data, err := f.job.ReadFile("/away"); !strings.Contains(fmt.Sprint(err), "dst/f") {
			f.t.Errorf("read %q, %v", data, err)
		}
	})
}

func TestHardLinkSavesLostCopy(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("/out/a=1")
		f.must(f.job.Link("/out/a", "/out/best"))
		f.startReleased("+dst:/out", "")
		f.do("-dst/a")
		f.must(f.job.Rename("/out/best", "/out/final"), f.finish().Err())
		f.checkFiles("dst", "a=1 final=1")
	})
}

// The stub names dst/a. In each history, the drain then removes dst/best, which has become the only copy.
func TestLastHardLinkIsNotDestroyed(t *testing.T) {
	histories := map[string]func(*fixture){
		"lost after the snapshot": func(f *fixture) {
			f.must(f.job.Rename("/out/best", "/out/final"))
			r := f.takeSnapshot()
			defer r.Close(f.t.Context())
			f.do("-dst/a")
			if err := r.Commit(f.t.Context()); !errors.Is(err, ErrRetry) {
				f.must(err)
			}
		},
		"moved out and back": func(f *fixture) {
			f.do("-dst/a -/out/a")
			f.must(f.job.Rename("/out/best", "/away"), f.runRound())
			f.must(f.job.Rename("/away", "/out/final"), f.job.Link("/out/final", "/out/a"))
		},
		"moved out before a takeover": func(f *fixture) {
			f.do("-dst/a -/out/a")
			f.must(f.job.Rename("/out/best", "/away"))
			f.succeed("+dst:/out")
			f.must(f.runRound())
			f.must(f.job.Rename("/away", "/out/final"), f.job.Link("/out/final", "/out/a"))
		},
		"touched before a takeover": func(f *fixture) {
			f.do("-dst/a")
			f.must(f.job.Rename("/out/best", "/out/final"), f.job.Chtimes("/out/a", time.Now(), time.Unix(1, 0)))
			f.succeed("+dst:/out")
		},
	}
	for name, history := range histories {
		t.Run(name, func(t *testing.T) {
			withFixture(t, 1, func(f *fixture) {
				f.do("/out/a=1")
				f.must(f.job.Link("/out/a", "/out/best"))
				f.startReleased("+dst:/out", "")
				history(f)
				f.must(f.finish().Err())
				f.checkFiles("dst", "a=1 final=1")
			})
		})
	}
}

func TestCopyLostDuringStagingIsLeftOut(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.startReleased("+dst:/out +dst2:/other", "/out/f=1")
		f.must(f.job.Rename("/out/f", "/other/f"))
		r := f.takeSnapshot()
		f.do("-dst/f")
		if err := r.Commit(f.t.Context()); !errors.Is(err, ErrRetry) {
			f.t.Errorf("the commit returned %v", err)
		}
	})
}

func TestStageOutOfReleasedFiles(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.startReleased("+dst:/out plain:/out", "/out/f=1 /out/lost=2")
		f.do("-dst/lost /out/new=3")
		f.checkLost(f.finish(), "dst/lost plain/lost")
		f.checkFiles("dst", "f=1 new=3")
		f.checkFiles("plain", "f=1 new=3")
	})
}

func TestReleasedFilesAreAmongSurvivors(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.startReleased("+dst:/out", "/out/a=1 /out/b=2 /out/lost=3")
		f.do("-dst/lost")
		f.must(f.job.Rename("/out/a", "/away"), f.runRound())
		f.must(f.job.Rename("/away", "/out/c"), f.job.Rename("/out/b", "/out/d"))
		r := f.engine.Finish(f.t.Context(), FinishOptions{Losses: []string{"a host has died"}})
		f.close()
		f.checkFiles("dst", "b=2 ~partial/c=1 ~partial/d=2")
		list, err := os.ReadFile(r.Specs[0].Survivors + "/" + publish.MissingList)
		if !strings.Contains(string(list), "'lost': its only copy was at the destination, and has been removed") {
			f.t.Errorf("the list of missing files is %q, %v", list, err)
		}
	})
}
