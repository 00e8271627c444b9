package scheduler

import (
	"testing"
	"time"
)

// An idle process must not keep waking up.
func TestHoldEndsWithBurst(t *testing.T) {
	t.Setenv("GOMAXPROCS", "")
	Tune(1)
	for range 2 {
		for i := 0; armed.Load(); i++ {
			if RecordEvent(); i > 100*burstEvents {
				t.Fatal("a burst holds no P")
			}
		}
		for deadline := time.Now().Add(time.Minute); !armed.Load(); time.Sleep(YieldInterval) {
			if time.Now().After(deadline) {
				t.Fatal("the P is held after the burst")
			}
		}
	}
}
