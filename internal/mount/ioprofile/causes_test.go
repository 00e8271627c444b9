package ioprofile

import (
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/mount/names"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
)

func newWithCPU(cpu CPUTime) *Recorder {
	r := New(Config{Names: names.NewTable()})
	r.readCPU = func() CPUTime { return cpu }
	return r
}

// call records a large transfer of the client that takes d, all for one reason.
func call(r *Recorder, a route.Activity, reason rpc.Delay, d time.Duration) {
	w := route.Wait{Activity: a, Bytes: 1 << 20, Elapsed: d}
	w.Delays[reason] = d
	time.Sleep(d)
	r.RecordWait(w)
}

// Threads with different causes run at once. The oracle knows what each is waiting for in each millisecond.
func TestCausesMatchOracle(t *testing.T) {
	threads := []struct {
		op       Op
		reason   rpc.Delay
		cause    Cause
		maxTicks int
	}{
		{OpRead, rpc.DelaySource, Source, 400},
		{OpRead, rpc.DelayNetwork, Network, 4},
		{OpWrite, rpc.DelayDisk, Disk, 6},
		{OpWrite, rpc.DelayDrain, Drain, 600},
	}
	for seed := range uint64(10) {
		synctest.Test(t, func(t *testing.T) {
			r := newWithCPU(CPUTime{})
			var truth [4][4000]bool
			var all sync.WaitGroup
			for i, thread := range threads {
				all.Go(func() {
					random := rand.New(rand.NewPCG(seed, uint64(i)))
					for now := 0; now < 2000; {
						busy := 1 + random.IntN(thread.maxTicks)
						idle := random.IntN(thread.maxTicks)
						q := r.Begin(thread.op, 2)
						call(r, thread.op.findActivity(), thread.reason, time.Duration(busy)*time.Millisecond)
						r.end(q, 1<<20, fuse.OK)
						time.Sleep(time.Duration(idle) * time.Millisecond)
						for tick := range busy {
							truth[i][now+tick] = true
						}
						now += busy + idle
					}
				})
			}
			all.Wait()

			var want Breakdown
			for tick := range truth[0] {
				var pending []Cause
				for i, thread := range threads {
					if truth[i][tick] {
						pending = append(pending, thread.cause)
					}
				}
				for _, c := range pending {
					want[c] += time.Millisecond / time.Duration(len(pending))
				}
			}
			for c, got := range r.takeSnapshot().Causes {
				if (got - want[c]).Abs() > want.Sum()/100 {
					t.Errorf("seed %d: cause %d has %v, want %v", seed, c, got, want[c])
				}
			}
		})
	}
}

func TestPartsAddUp(t *testing.T) {
	for seed := range uint64(100) {
		synctest.Test(t, func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			duration := func() time.Duration { return time.Duration(random.Int64N(1 << random.IntN(36))) }
			r := newWithCPU(CPUTime{Running: 100 * time.Hour, Queued: duration()})
			var pending []*Request
			const steps = 300
			for step := 0; step < steps || len(pending) > 0; step++ {
				time.Sleep(duration())
				size := 1 << random.IntN(22)
				ino := 2 + random.Uint64N(3)
				switch action := random.IntN(8); {
				case len(pending) > 0 && (action < 3 || step >= steps):
					i := random.IntN(len(pending))
					r.end(pending[i], size, fuse.OK)
					pending = append(pending[:i], pending[i+1:]...)
				case action <= 3:
					pending = append(pending, r.BeginTransfer(Op(random.IntN(int(numOps))), ino, 1, size))
				case action == 4:
					pending = append(pending, r.BeginSync(OpFsync, ino, 0))
				case action == 5:
					r.RecordAttempt(ino, uint32(ino))
					r.RecordRefusal(ino, uint32(ino))
					r.endInterval()
				default:
					w := route.Wait{Activity: route.Activity(random.IntN(3)), Metadata: ino == 2, Bytes: size}
					for d := range w.Delays {
						w.Delays[d] = duration()
						w.Elapsed += w.Delays[d] + duration()
					}
					r.RecordWait(w)
				}
			}

			p := r.takeSnapshot()
			var ofFiles time.Duration
			for _, e := range p.Files {
				ofFiles += e.Causes.Sum()
			}
			rounding := p.Waiting - p.Causes.Sum()
			if rounding < 0 || rounding > 10*time.Microsecond || ofFiles != p.Causes.Sum() || p.Waiting > r.now() {
				t.Errorf("seed %d: waiting %v in %v, causes %v, files %v", seed, p.Waiting, r.now(), p.Causes, ofFiles)
			}
			for c, d := range p.Causes {
				if d < 0 {
					t.Errorf("seed %d: cause %d has %v", seed, c, d)
				}
			}
		})
	}
}

// Each request takes 10 s, and a call of 6 s ends during it.
func TestCausesOfOneRequest(t *testing.T) {
	for _, tt := range []struct {
		name   string
		op     Op
		size   int
		reason rpc.Delay
		cpu    CPUTime
		want   Breakdown // in seconds
	}{
		{"unconfirmed time is unexplained", OpWrite, 1 << 20, rpc.DelayDisk, CPUTime{}, Breakdown{Disk: 6}},
		{"busy", OpWrite, 1 << 20, rpc.DelayDisk, CPUTime{Running: time.Minute}, Breakdown{Disk: 6, Copying: 4}},
		{"starved", OpWrite, 1 << 20, rpc.DelayDrain, CPUTime{Queued: time.Hour}, Breakdown{Drain: 6, StarvedCPU: 4}},
		{
			"many busy threads", OpWrite, 1 << 20, rpc.DelayDisk,
			CPUTime{Running: time.Hour, Queued: 61 * time.Minute},
			Breakdown{Disk: 6, Copying: 4},
		},
		{"both", OpWrite, 1 << 20, rpc.DelayDisk, CPUTime{Queued: time.Hour}, Breakdown{Disk: 2, StarvedCPU: 8}},
		{"write-back delays no read", OpRead, 1 << 20, rpc.DelayDisk, CPUTime{}, Breakdown{}},
		{"full buffer", OpWrite, 8192, rpc.DelayNetwork, CPUTime{}, Breakdown{Network: 6, SmallRequests: 4}},
		{"sync", OpFsync, 0, rpc.DelayDisk, CPUTime{}, Breakdown{SmallSyncs: 10}},
		{"sync in an outage", OpFsync, 0, rpc.DelayUnavailable, CPUTime{}, Breakdown{Unavailable: 6, SmallSyncs: 4}},
	} {
		synctest.Test(t, func(t *testing.T) {
			r := newWithCPU(tt.cpu)
			call(r, route.Anything, rpc.DelaySource, time.Hour) // before the request
			var q *Request
			if tt.op == OpFsync {
				q = r.BeginSync(tt.op, 2, 0)
			} else {
				q = r.Begin(tt.op, 2)
			}
			call(r, route.Writing, tt.reason, 6*time.Second)
			time.Sleep(4 * time.Second)
			r.end(q, tt.size, fuse.OK)

			got := r.takeSnapshot().Causes
			for c := range got {
				got[c] = got[c].Round(time.Second) / time.Second
			}
			if got != tt.want {
				t.Errorf("%s: %d, want %d", tt.name, got, tt.want)
			}
		})
	}
}
