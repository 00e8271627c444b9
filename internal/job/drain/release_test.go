package drain

import (
	"errors"
	"io/fs"
	"math/rand/v2"
	"net/url"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/drain/round"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
	"github.com/benchfs/benchfs/rpc/wire"
)

const diskBytes = 1 << 30

// startSmallWorld has a destination that takes copyTime for a whole disk.
func startSmallWorld(t *testing.T, copyTime time.Duration) *world {
	w := &world{speed: int64(diskBytes / copyTime.Seconds()), maxRound: diskBytes, stall: 10 * time.Millisecond}
	w.disk.Limit = diskBytes
	w.start(t, Options{Outage: 10 * time.Minute})
	return w
}

// Whatever the speeds, a job gets no error if its open files fit beside its scratch data.
func TestWritersOutlastAnyDestination(t *testing.T) {
	for seed := range uint64(40) {
		synctest.Test(t, func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 0))
			w := startSmallWorld(t, drawLog(r, time.Second, 5*time.Minute))
			free := drawLog[int64](r, diskBytes/10, diskBytes)
			w.locked(func() { w.disk.Used = diskBytes - free })

			ranks := 1 + r.Int64N(4)
			size := drawLog(r, free/20, free) / ranks
			var job sync.WaitGroup
			for range ranks {
				duration := drawLog(r, time.Millisecond, 20*time.Second)
				pause := drawLog(r, time.Millisecond, 20*time.Second)
				job.Go(func() {
					for range 3 * free / ranks / size {
						if !w.writeFile(size, duration) {
							t.Errorf("seed %d: ENOSPC: %s", seed, w.output())
							return
						}
						w.sleep(pause)
					}
				})
			}
			job.Wait()
		})
	}
}

func TestWritersDoNotWaitForFastDestination(t *testing.T) {
	for _, pause := range []time.Duration{0, 10 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			w := startSmallWorld(t, 4*time.Second)
			for range 50 {
				w.writeFile(diskBytes/10, 2*time.Second)
				w.sleep(pause)
			}
			if w.disk.waited > 0 {
				t.Errorf("with pauses of %v, the writer has waited for %v", pause, w.disk.waited)
			}
		})
	}
}

func TestGivesUpPromptly(t *testing.T) {
	for _, tt := range []struct {
		want               string
		copyTime, duration time.Duration
		size               int64
		prepare            func(*world)
	}{
		{"1.0 GiB is open", time.Hour, time.Second, 2.5 * diskBytes, func(*world) {}},
		{"1.0 GiB is open", time.Hour, 2 * time.Minute, 2.5 * diskBytes, func(*world) {}}, // during a forced round
		{"1.0 GiB is outside", time.Hour, 0, 10, func(w *world) { w.disk.Used = diskBytes }},
		{"no usable copy", time.Second, 0, diskBytes / 5, func(w *world) { w.disk.unfit = true }},
		{"failing: gone", time.Second, 0, diskBytes / 5, func(w *world) { w.fault = errors.New("gone") }},
		{"failing: gone", time.Hour, time.Minute, diskBytes / 5, func(w *world) { w.snapshotErr = errors.New("gone") }},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := startSmallWorld(t, tt.copyTime)
			w.locked(func() { tt.prepare(w) })
			for w.writeFile(tt.size, tt.duration) {
			}
			if w.disk.waited > 15*time.Second || !strings.Contains(w.output(), tt.want) {
				t.Errorf("ENOSPC after %v, with the output %q; want %q", w.disk.waited, w.output(), tt.want)
			}
		})
	}
}

func TestWritersWaitForOutageUpToItsTimeout(t *testing.T) {
	busy := &snapshot.BusyError{Clients: []string{"host7"}}
	unreachable := &url.Error{Op: "Get", Err: errors.New("connection refused")}
	failover := &fs.PathError{Op: "open", Path: "f", Err: syscall.EIO}
	lostData := errors.Join(snapshot.ErrLost, syscall.EIO)
	failCopy := func(status int) error {
		return &round.LossError{Missing: round.MissingError{{Err: minio.ErrorResponse{StatusCode: status}}}}
	}
	for _, tt := range []struct {
		err    error
		outage time.Duration
		want   bool
	}{
		{busy, 9 * time.Minute, true},
		{busy, 11 * time.Minute, false},
		{unreachable, 9 * time.Minute, true},
		{unreachable, 11 * time.Minute, false},
		{failCopy(503), 9 * time.Minute, true},
		{failCopy(403), time.Minute, false},
		{failCopy(507), time.Minute, false},
		{failover, 9 * time.Minute, true},
		{failover, 11 * time.Minute, false},
		{&round.LossError{Missing: round.MissingError{{Err: syscall.ESTALE}}}, 9 * time.Minute, true},
		{&round.LossError{Missing: round.MissingError{{Err: lostData}}}, time.Minute, false},
		{syscall.EACCES, time.Minute, false},
		{syscall.EDQUOT, time.Minute, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := startSmallWorld(t, time.Second)
			w.locked(func() { w.snapshotErr = tt.err })
			time.AfterFunc(tt.outage, func() {
				w.locked(func() { w.snapshotErr = nil })
			})
			w.writeFile(diskBytes/2, 0)
			if got := w.writeFile(diskBytes, 0); got != tt.want {
				t.Errorf("with %q for %v, written = %v, want %v", tt.err, tt.outage, got, tt.want)
			}
		})
	}
}

// A broken disk accepts the data of each round, and fails only when that is synced.
func TestCopyingTheSameDataAgainDoesNotExtendAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := startSmallWorld(t, time.Second)
		w.locked(func() { w.fault = syscall.EIO })
		w.writeFile(diskBytes/2, 0)
		if w.writeFile(diskBytes, 0) || w.disk.waited < 9*time.Minute || w.disk.waited > 11*time.Minute {
			t.Errorf("the writer has waited for %v, want ENOSPC after the timeout", w.disk.waited)
		}
	})
}

func TestProgressExtendsAnOutage(t *testing.T) {
	s := spaceState{maxOutage: time.Minute}
	s.noteFailure(time.Now(), true, 0, 0) // before the round has found anything to copy
	for i := range int64(10) {
		s.noteFailure(time.Now().Add(time.Duration(i+1)*time.Minute), true, i+1, 10-i)
	}
	if s.failures > 0 {
		t.Error("the drain gives up although each round gets further")
	}
}

// The writer has no file in the drained directory, so nothing but the survey shows that its save is not over.
func TestWaitForSpaceIsNoPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := startSmallWorld(t, time.Second)
		w.locked(func() { w.disk.Used = diskBytes })
		w.awaitSpace(1, false)
		w.sleep(time.Second)
		if n := w.drainer.Status().Rounds; n > 0 {
			t.Errorf("%d rounds were published", n)
		}
	})
}

func TestFullDiskWithoutWritersCostsNoRounds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := startSmallWorld(t, time.Second)
		w.locked(func() { w.disk.unfit = true })
		w.writeFile(diskBytes*9/10, time.Second)
		w.sleep(10 * time.Minute)
		if n := w.drainer.Status().Rounds; n > 2 {
			t.Errorf("%d rounds were published", n)
		}
	})
}

func TestFullTargetDoesNotDelayReleasesFromOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := startSmallWorld(t, time.Minute)
		w.writeFile(diskBytes*7/10, time.Second)
		w.sleep(5 * time.Minute)
		full := wire.TargetSpace{Target: 1, Limit: diskBytes, Used: diskBytes}
		w.locked(func() { w.disk.others = []wire.TargetSpace{full} })
		w.sleep(time.Second)
		w.writeFile(diskBytes/2, 2*time.Second)
		if w.disk.waited > 0 {
			t.Errorf("the writer has waited for %v beside a drained file", w.disk.waited)
		}
	})
}

func TestShortageCostsOneRound(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := startSmallWorld(t, time.Second)
		w.locked(func() { w.disk.releaseTime = time.Second })
		w.writeFile(diskBytes*9/10, 0)
		w.awaitSpace(diskBytes/2, false)
		if n := w.drainer.Status().Rounds; n != 1 {
			t.Errorf("%d rounds were published", n)
		}
	})
}

func TestDestinationDoesNotIdleWhileItLimitsTheJob(t *testing.T) {
	const copyTime = 20 * time.Second
	for _, timesFaster := range []float64{1.2, 1.5, 2, 4, 20} {
		synctest.Test(t, func(t *testing.T) {
			w := startSmallWorld(t, copyTime)
			start := time.Now()
			for range 5 * 20 {
				w.writeFile(diskBytes/20, time.Duration(float64(copyTime)/20/timesFaster))
			}
			if share := 5 * copyTime.Seconds() / time.Since(start).Seconds(); share < 0.9 {
				t.Errorf("a job that is %v times as fast reaches %.2f of the destination's rate", timesFaster, share)
			}
		})
	}
}
