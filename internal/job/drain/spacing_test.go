package drain

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/test/support/tier"
)

func TestIntervalBoundsRounds(t *testing.T) {
	for seed := range uint64(12) {
		synctest.Test(t, func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 2))
			interval := drawLog(r, 30*time.Second, 3*time.Minute)
			pause := drawLog(r, 200*time.Millisecond, time.Minute)
			w := &world{speed: 1 << 30, maxRound: 200 << 20, stall: 20 * time.Millisecond}
			w.start(t, Options{Interval: interval, IsMetered: seed%2 == 0})
			go w.appendLog()
			go func() {
				for w.sleep(pause) {
					w.save(rewrite, w.maxRound, time.Second, time.Second)
				}
			}()
			time.Sleep(7 * interval)

			var commits []time.Time
			w.locked(func() { commits = slices.Clone(w.commits) })
			if len(commits) < 4 || pause > 5*time.Second && w.output() != "" {
				t.Errorf("seed %d: %d rounds, with the output %q", seed, len(commits), w.output())
			}
			for i := 1; i < len(commits); i++ {
				// The snapshots are spaced, and a copy that makes way for a save takes up to 3 s.
				if gap := commits[i].Sub(commits[i-1]); gap < interval-3*time.Second || gap > 2*interval {
					t.Errorf("seed %d: rounds are %v apart under an interval of %v", seed, gap, interval)
				}
			}
		})
	}
}

func TestIntervalYieldsToWaitersSpaceAndTheEnd(t *testing.T) {
	for name, demand := range map[string]func(*world){
		"waiter": func(w *world) { _ = wait(w.ctx, w, false, func(string) {}) },
		"space":  func(w *world) { w.writeFile(diskBytes*2/3, time.Second) },
		"end":    func(w *world) { w.drainer.Hurry() },
	} {
		synctest.Test(t, func(t *testing.T) {
			w := &world{speed: diskBytes, maxRound: diskBytes}
			w.disk.Limit = diskBytes
			w.start(t, Options{Interval: time.Hour})
			time.Sleep(time.Minute)
			w.writeFile(diskBytes/2, time.Second)
			job, _ := w.states()

			go demand(w)
			time.Sleep(20 * time.Second)
			if _, shown := w.states(); shown.version < job.version {
				t.Errorf("%s: the file has not arrived", name)
			}
		})
	}
}

func TestLogStaysWithinBudget(t *testing.T) {
	hours := time.Duration(1)
	seeds := []uint64{0, 7}
	if tier.Is(tier.Long) {
		hours = 4
		seeds = []uint64{0, 1, 2, 3, 4, 5, 6, 7}
	}
	for _, seed := range seeds {
		synctest.Test(t, func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 3))
			period := drawLog(r, time.Second, time.Minute)
			bytesPerSec := int64(32) << (2 * seed)
			w := &world{speed: 100 << 20, maxRound: 1 << 30, stall: 20 * time.Millisecond}
			w.start(t, Options{IsMetered: true})

			log := snapmeta.InodeActivity{Ino: w.newIno(), Events: snapmeta.Created, Open: seed%2 == 0}
			log.Grown = int64(float64(bytesPerSec) * period.Seconds())
			var rounds, requests int64
			for range hours * time.Hour / period {
				log.Size += log.Grown
				w.change(log, log.Grown)
				log.Events = 0
				time.Sleep(period)

				now := w.drainer.Status().Rounds
				requests += (now - rounds) * (50 + log.Size/(8<<20))
				rounds = now
			}

			// Another 120 an hour watch the destination.
			if perHour := requests / int64(hours); perHour > 1880 || perHour < 1000 {
				t.Errorf("seed %d: %d rounds, and %d requests an hour", seed, rounds, perHour)
			}

			// Checkpoints do not wait with the log, not even one whose start a forced round has published.
			for _, duration := range []time.Duration{time.Second, 90 * time.Second} {
				w.save(rewrite, 100<<20, duration, time.Second)
				time.Sleep(25 * time.Second)
				if job, shown := w.states(); shown != job {
					t.Errorf("seed %d: a save of %v has not arrived", seed, duration)
				}
			}
		})
	}
}

func TestTellsOnceOfSnapshotsDuringSave(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{speed: 1 << 30, maxRound: 1 << 30}
		w.start(t, Options{})
		for want, duration := range []time.Duration{10 * time.Second, 8 * time.Minute, 2 * time.Minute} {
			w.save(overwrite, w.maxRound, duration, time.Second)
			time.Sleep(time.Minute)
			if strings.Count(w.output(), "while the job was writing") != want {
				t.Errorf("after a save of %v, the output is %q", duration, w.output())
			}
		}
	})
}
