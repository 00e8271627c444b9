package drain

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// drawLog draws a number between low and high, uniformly on a logarithmic scale.
func drawLog[T ~int64](r *rand.Rand, low, high T) T {
	return T(float64(low) * math.Pow(float64(high)/float64(low), r.Float64()))
}

// TestNoWorseThanLocalDisk generates programs that cannot resume from within a save. The oracle is the job's own
// directory: the destination must not be torn for longer, and must still follow it.
func TestNoWorseThanLocalDisk(t *testing.T) {
	for seed := range uint64(32) {
		synctest.Test(t, func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 0))
			s := []style{rewrite, lateDump, overwrite, manyFiles}[seed%4]
			saveTime := drawLog(r, 100*time.Millisecond, 3*time.Minute)
			copyTime := drawLog(r, saveTime/2, 10*time.Minute)
			pause := drawLog(r, max(saveTime, 8*time.Second), 10*time.Minute)
			gap := drawLog(r, 100*time.Millisecond, time.Second)
			hasLog := r.IntN(2) == 0
			hasNoise := r.IntN(2) == 0
			program := fmt.Sprintf("seed %d %s in %v, computes for %v; a copy takes %v; log %v, noise %v",
				seed, s, saveTime, pause, copyTime, hasLog, hasNoise)

			w := &world{speed: drawLog[int64](r, 10<<20, 2<<30), stall: 20 * time.Millisecond}
			w.maxRound = int64(float64(w.speed) * copyTime.Seconds())
			w.start(t, Options{})
			if hasLog {
				go w.appendLog()
			}
			if hasNoise {
				go w.replaceOften(1000, drawLog(r, 200*time.Millisecond, time.Second))
			}
			go func() {
				for w.sleep(pause) {
					w.save(s, w.maxRound, saveTime, gap)
				}
			}()

			var local, remote time.Duration
			const step = 250 * time.Millisecond
			cycle := pause + saveTime
			for range (3*max(cycle, copyTime) + pause) / step {
				time.Sleep(step)
				job, shown := w.states()
				if job.torn {
					local += step
				}
				if shown.torn {
					remote += step
				}
				// A save waits for the round under way, for a pause, and for its own round.
				if allowed := int((2*copyTime+DefaultInterval)/cycle) + 2; job.saves-shown.saves > allowed {
					t.Fatalf("%s: the destination has save %d of %d", program, shown.saves, job.saves)
				}
			}
			// A snapshot is forced into a save that outlasts most of the interval, and the user must be told.
			isExcused := saveTime >= DefaultInterval*3/4 && strings.Contains(w.output(), "while the job was writing")
			if remote > local && !isExcused {
				t.Errorf("%s: the destination was torn for %v, and the job's directory for %v", program, remote, local)
			}
		})
	}
}

func TestSlowSnapshotsAreSpaced(t *testing.T) {
	for _, stall := range []time.Duration{2 * time.Second, 5 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			w := &world{speed: 100 << 20, maxRound: 1 << 20, stall: stall}
			w.start(t, Options{})
			go w.replaceOften(1<<20, 200*time.Millisecond)
			time.Sleep(time.Hour)

			if paused := w.drainer.Status().Paused; paused > time.Hour/50 || paused < time.Hour/100 {
				t.Errorf("snapshots of %v stopped the job for %v in an hour, want 1 to 2 %%", stall, paused)
			}
		})
	}
}

// TestAlwaysAdvances generates directories that are never quiet for long, down to pauses that are too short to use.
func TestAlwaysAdvances(t *testing.T) {
	for seed := range uint64(32) {
		synctest.Test(t, func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 1))
			size := drawLog[int64](r, 1<<10, 2<<30)
			period := 100*time.Millisecond + time.Duration(r.Int64N(int64(3*time.Second)))
			w := &world{speed: 100 << 20, maxRound: size, stall: drawLog(r, time.Millisecond, 450*time.Millisecond)}
			start := time.Now()
			w.start(t, Options{})
			go w.replaceOften(size, period)
			time.Sleep(10 * time.Minute)

			program := fmt.Sprintf("seed %d writes %d bytes every %v", seed, size, period)
			if paused := w.drainer.Status().Paused; paused > time.Since(start)/50 {
				t.Errorf("%s: snapshots of %v stopped it for %v, which is over 2 %%", program, w.stall, paused)
			}
			w.mu.Lock()
			defer w.mu.Unlock()
			// One copy may be abandoned for a pause.
			allowed := DefaultInterval + 2*time.Duration(size/w.speed+1)*time.Second
			for _, at := range append(w.commits, time.Now()) {
				if at.Sub(start) > allowed {
					t.Fatalf("%s: no round for %v", program, at.Sub(start))
				}
				start = at
			}
		})
	}
}

func TestLightJobsLoseSeconds(t *testing.T) {
	for period := 50 * time.Millisecond; period < 10*time.Second; period += period / 8 {
		synctest.Test(t, func(t *testing.T) {
			w := &world{speed: 100 << 20, maxRound: 1 << 20, stall: 20 * time.Millisecond}
			w.start(t, Options{})
			go w.appendLog()
			go w.replaceOften(100<<10, period)
			for range 8 {
				job, _ := w.states()
				time.Sleep(15 * time.Second)
				if _, shown := w.states(); shown.version < job.version {
					t.Fatalf("with a save every %v, the destination is over 15 s behind", period)
				}
			}
		})
	}
}

func TestCopyMakesWayForSaves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{speed: 100 << 20, maxRound: 6000 << 20}
		w.start(t, Options{})
		w.save(rewrite, w.maxRound, time.Second, 100*time.Millisecond)
		time.Sleep(30 * time.Second)

		before := w.drainer.Status().Backlog
		w.save(rewrite, w.maxRound, 5*time.Second, 100*time.Millisecond)
		if copied := before - w.drainer.Status().Backlog; before == 0 || copied > w.speed {
			t.Errorf("%d of %d bytes were copied during a save", copied, before)
		}

		// A save without end delays the copy of a minute by no more than a third.
		go w.replaceOften(1<<30, 100*time.Millisecond)
		time.Sleep(55 * time.Second)
		if _, shown := w.states(); shown.saves != 1 {
			t.Errorf("the destination has %+v", shown)
		}
	})
}

func TestIdleJobCostsNoRounds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{}
		w.start(t, Options{})
		time.Sleep(10 * time.Minute)
		if s := w.drainer.Status(); s.Rounds != 1 || time.Since(s.Safe) > time.Second || w.output() != "" {
			t.Errorf("status %+v, output %q", s, w.output())
		}
	})
}

func TestWaitersGetLaterSnapshots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// The latency widens the races between waiters and the drain.
		w := &world{speed: 1 << 20, maxRound: 1 << 20, latency: 200 * time.Millisecond}
		w.start(t, Options{})
		var ranks sync.WaitGroup
		for rank := range 8 {
			ranks.Go(func() {
				for range 100 {
					time.Sleep(rand.N(time.Second))
					w.change(snapmeta.InodeActivity{Ino: 1, Events: snapmeta.Overwritten}, 1)
					job, _ := w.states()
					err := wait(w.ctx, w, rank == 0, func(string) {})
					if _, shown := w.states(); err != nil || shown.version < job.version {
						t.Errorf("wait for version %d: %v, with version %d", job.version, err, shown.version)
					}
				}
			})
		}
		ranks.Wait()
	})
}

func TestOnlyForceAcceptsLosses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{}
		w.start(t, Options{})
		for range 2 {
			w.locked(func() { w.fault = errors.New("a mount has died") })
			if err := wait(w.ctx, w, false, func(string) {}); err == nil || err.Error() != "a mount has died" {
				t.Errorf("wait = %v, want the loss", err)
			}
			if err := wait(w.ctx, w, true, func(string) {}); err != nil {
				t.Errorf("wait with force = %v", err)
			}
		}
	})
}

func TestWaiterOutlastsPausedMount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{snapshotErr: &snapshot.BusyError{Clients: []string{"host7"}}}
		w.start(t, Options{})
		time.AfterFunc(2*time.Minute, func() {
			w.locked(func() { w.snapshotErr = nil })
		})
		told := ""
		err := wait(w.ctx, w, false, func(line string) { told += line })
		if err != nil || !strings.Contains(told, "host7") {
			t.Errorf("wait = %v, and was told %q", err, told)
		}
	})
}

func TestSaysWhyWithinAMinute(t *testing.T) {
	for want, w := range map[string]*world{
		"failing, and keeps trying: no space": {speed: 1 << 30, fault: syscall.ENOSPC},
		"host7":                               {snapshotErr: &snapshot.BusyError{Clients: []string{"host7"}}},
		"stuck: no data has reached the destination": {hung: true},
		"since --drain-limit allows":                 {speed: 10 << 20},
		"since the destination accepts":              {speed: 1 << 20},
	} {
		synctest.Test(t, func(t *testing.T) {
			w.maxRound = 1 << 30
			w.start(t, Options{BytesPerSec: 10 << 20})
			w.save(rewrite, w.maxRound, time.Second, time.Second)
			time.Sleep(time.Minute)
			if out := w.output(); !strings.Contains(out, want) || strings.Contains(out, "\n") {
				t.Errorf("output %q, want one line with %q", out, want)
			}

			w.locked(func() {
				w.fault = nil
				w.snapshotErr = nil
				w.hung = false
				w.speed = 1 << 30
			})
			time.Sleep(20 * time.Second)
			if job, shown := w.states(); shown != job || w.drainer.Status().Problem != "" {
				t.Errorf("after %q was repaired: status %+v", want, w.drainer.Status())
			}
		})
	}
}

func TestStopsWhenSuperseded(t *testing.T) {
	for _, w := range []*world{{}, {fault: publish.ErrSuperseded}} {
		synctest.Test(t, func(t *testing.T) {
			w.start(t, Options{})
			if w.fault == nil {
				w.abort(publish.ErrSuperseded)
			}
			select {
			case err := <-w.runResult:
				if !errors.Is(err, publish.ErrSuperseded) {
					t.Errorf("Run = %v", err)
				}
			case <-time.After(time.Minute):
				t.Fatal("the drain has not stopped")
			}
			if wait(w.ctx, w, false, func(string) {}) == nil {
				t.Error("a wait has succeeded")
			}
		})
	}
}

func TestReportsLongCopiesThatKeepFailing(t *testing.T) {
	now := time.Now()
	m := newMonitor(now, 0)
	output := ""
	for second := range 60 {
		now = now.Add(time.Second)
		m.noteObservation(now, false)
		if second == 40 {
			m.endRound(now, false, snapshot.ErrBroken)
		}
		if m.phase == idle {
			m.enter(now, cutting)
			m.enter(now, copying)
		}
		m.noteProgress(now, int64(100-second%40))
		output += m.nextWarning(now)
	}
	if strings.Count(output, snapshot.ErrBroken.Error()) != 1 {
		t.Errorf("output %q, want the failure once", output)
	}
}

func TestEndAnnouncesAndCompletesQuietRound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{speed: 10 << 20, maxRound: 1 << 30}
		w.start(t, Options{})
		w.save(rewrite, w.maxRound, time.Second, time.Second)
		time.Sleep(20 * time.Second)
		w.endJob()

		err := <-w.runResult
		if job, shown := w.states(); err != nil || shown != job || w.announcements != 1 {
			t.Errorf("Run = %v, with %+v and %d announcements", err, shown, w.announcements)
		}
	})
}
