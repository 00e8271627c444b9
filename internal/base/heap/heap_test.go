package heap

import (
	"runtime"
	"runtime/metrics"
	"testing"
	"time"
)

var live []byte

func TestGCPercentFollowsLiveHeap(t *testing.T) {
	t.Setenv("GOGC", "")
	TuneGC()
	for _, step := range []struct {
		liveMiB, least, most uint64
		hasBurst             bool
	}{{128, 30, 30, false}, {48, 45, 50, false}, {0, 1600, 1600, true}, {0, 100, 100, false}} {
		live = make([]byte, step.liveMiB<<20)
		for deadline := time.Now().Add(time.Minute); ; {
			if step.hasBurst {
				NoteBurst()
			}
			runtime.GC()
			samples := []metrics.Sample{{Name: "/gc/gogc:percent"}}
			metrics.Read(samples)
			percent := samples[0].Value.Uint64()
			if step.least <= percent && percent <= step.most {
				break
			}
			if time.Now().After(deadline) {
				t.Fatalf("GOGC is %d with %d live bytes, want %d to %d", percent, len(live), step.least, step.most)
			}
		}
	}
}
