package scheduler

import (
	"runtime"
	"testing"
	"time"
)

// An idle process must not keep waking up.
func TestHoldEndsWithBurst(t *testing.T) {
	Tune(1)
	for range 2 {
		for i := 0; armed.Load(); i++ {
			RecordEvent()
			if i > 100*burstEvents {
				t.Fatal("a burst holds no P")
			}
		}
		for deadline := time.Now().Add(time.Minute); !armed.Load(); time.Sleep(holdInterval) {
			if time.Now().After(deadline) {
				t.Fatal("the P is held after the burst")
			}
		}
	}
}

// The runtime changes GOMAXPROCS when the CPU limit changes. A P may be held only while there are enough.
func TestHoldFollowsProcs(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	Tune(4)
	if n := runtime.GOMAXPROCS(0); n != 1 {
		t.Fatalf("Tune changed GOMAXPROCS from 1 to %d", n)
	}
	for range 100 * burstEvents {
		RecordEvent()
		if !armed.Load() {
			t.Fatal("the only P counts as spare")
		}
	}
	for _, procs := range []int{4, 1} {
		runtime.GOMAXPROCS(procs)
		wantHeld := procs == 4
		deadline := time.Now().Add(time.Minute)
		for armed.Load() == wantHeld {
			RecordEvent()
			if time.Now().After(deadline) {
				t.Fatalf("with %d Ps, one is held: %v", procs, !wantHeld)
			}
		}
	}
}
