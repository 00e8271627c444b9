package demand

import (
	"testing"
	"time"
)

// In a script, u is a use, c a conflict, C a costly one, r a restart, and a dot a second. Y and N assert whether a
// request is worthwhile, Q and q that the tracker has and has not calmed down.
func TestTracker(t *testing.T) {
	const s = time.Second
	for _, tt := range []struct {
		name   string
		policy Policy
		script string
	}{
		{"no rules", Policy{}, "Y cY"},
		{"streak", Policy{Streak: 2}, "N uN ...uY cN uN uY rN uN uY"},
		{"gap", Policy{Streak: 2, Gap: s}, "u..uN .uY ..Y uN"},
		{"growing streak", Policy{Streak: 1, MaxStreak: 3}, "uY cuNuY cuuNuY cuuNuY"},
		{"right that has paid", Policy{Streak: 1, MaxStreak: 8}, "c uuuuu cN uY"},
		{"fixed pause", Policy{Pause: 2 * s}, "Y c.N.Y c.N c.N.Y"},
		{"streak and pause", Policy{Streak: 1, Pause: s}, "cuN.Y c.NuY"},
		{"growing pause", Policy{Pause: s, MaxPause: 3 * s}, "cN.Y c.N.Y c..N.Y c..N.Y"},
		{"costly conflict", Policy{Pause: s, MaxPause: 9 * s}, "C..N.Y c.....N.Y"},
		{"tolerance", Policy{Pause: 2 * s, Tolerated: 1}, "cY ..cY .cN .N .Y cY"},
		{"calm", Policy{Pause: 2 * s, Gap: s}, "Q c.....q.Q"},
	} {
		tracker := New(&tt.policy)
		now := time.Unix(0, 0)
		for i, step := range tt.script {
			ok := true
			switch step {
			case 'u':
				tracker.RecordUse(now)
			case 'c':
				tracker.RecordConflict(now)
			case 'C':
				tracker.RecordCostlyConflict(now, 3*s)
			case 'r':
				tracker.RestartStreak()
			case '.':
				now = now.Add(s)
			case 'Y', 'N':
				ok = tracker.IsWorthwhile(now) == (step == 'Y')
			case 'Q', 'q':
				ok = tracker.HasCalmedDown(now) == (step == 'Q')
			}
			if !ok {
				t.Errorf("%s: the last assertion of %q fails", tt.name, tt.script[:i+1])
			}
		}
	}
}
