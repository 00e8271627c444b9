package chunkserver

import (
	"testing"
	"time"
)

func TestHangDetector(t *testing.T) {
	const timeout, never = 10 * time.Second, time.Hour
	for name, tt := range map[string]struct {
		sample func(second uint64) diskSample
		want   time.Duration
	}{
		"idle":       {func(uint64) diskSample { return diskSample{} }, never},
		"silent":     {func(uint64) diskSample { return diskSample{probing: true} }, timeout},
		"slow":       {func(s uint64) diskSample { return diskSample{probing: true, probeSteps: s / 9} }, never},
		"only reads": {func(s uint64) diskSample { return diskSample{probing: true, transfers: s} }, 2 * timeout},
		"long queue": {func(s uint64) diskSample {
			return diskSample{probing: true, probeSteps: s / 19, transfers: s, overdue: time.Unix(int64(s/50), 0)}
		}, never},
		"lost request": {func(s uint64) diskSample {
			return diskSample{probeSteps: s, transfers: s, overdue: time.Unix(1, 0), allowed: timeout}
		}, 6*timeout + watchInterval},
		"lost request with a late deadline": {func(s uint64) diskSample {
			return diskSample{probeSteps: s, transfers: s, overdue: time.Unix(1, 0), allowed: time.Hour}
		}, 2*timeout + watchInterval},
	} {
		var d hangDetector
		elapsed := watchInterval
		for elapsed < never && !d.observe(tt.sample(uint64(elapsed/time.Second)), timeout) {
			elapsed += watchInterval
		}
		if elapsed != tt.want {
			t.Errorf("%s: hung after %v, want %v", name, elapsed, tt.want)
		}
	}
}
