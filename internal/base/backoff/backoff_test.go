package backoff

import (
	"context"
	"maps"
	"math"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestExponential(t *testing.T) {
	for _, tt := range []struct {
		name   string
		delays Exponential
		want   []time.Duration
	}{
		{"doubles", Exponential{Min: 3, Max: 13}, []time.Duration{3, 6, 12, 13, 13}},
		{"constant", Exponential{Min: 5, Max: 5}, []time.Duration{5, 5}},
		{"Max below Min", Exponential{Min: 5, Max: 2}, []time.Duration{2, 2}},
		{"overflow", Exponential{Min: 1 << 62, Max: math.MaxInt64}, []time.Duration{1 << 62, math.MaxInt64}},
	} {
		for round := range 2 {
			for i, want := range tt.want {
				peeked := tt.delays.Peek()
				if got := tt.delays.Next(); got != want || peeked != want {
					t.Errorf("%s, round %d: delay %d is %d, peeked %d, want %d", tt.name, round, i, got, peeked, want)
				}
			}
			tt.delays.Reset()
		}
	}
}

func TestJitter(t *testing.T) {
	for d, want := range map[time.Duration][]time.Duration{0: {0}, 1: {0}, 6: {3, 4, 5}} {
		seen := map[time.Duration]bool{}
		for range 1000 {
			seen[Jitter(d)] = true
		}
		if got := slices.Sorted(maps.Keys(seen)); !slices.Equal(got, want) {
			t.Errorf("Jitter(%d) returns %d, want %d", d, got, want)
		}
	}
}

func TestWaitEndsWithContext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		start := time.Now()
		delays := Exponential{Min: time.Second, Max: time.Hour}
		waits := 0
		for delays.Wait(ctx) {
			waits++
		}
		if elapsed := time.Since(start); waits != 3 || elapsed != 10*time.Second {
			t.Errorf("%d waits in %v, want 3 in 10s", waits, elapsed)
		}
	})
}
