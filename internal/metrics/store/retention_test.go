package store

import (
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"
)

// The clock is a year ahead while blocks are written, and across a restart.
func TestWrongClockDeletesNothing(t *testing.T) {
	t.Parallel()
	const year = 365 * 24 * time.Hour
	var ahead atomic.Int64
	cfg := Config{Dir: t.TempDir(), Durability: Write, Now: func() time.Time {
		return time.Now().Add(time.Duration(ahead.Load()))
	}}
	s, now := openMember(t, cfg, Topology{Version: 1}), time.Now().UnixMilli()
	s.mustWrite(series("a", now-3*3600e3, 1))
	s.flush()
	ahead.Store(int64(year))
	for i := range int64(2) {
		s.mustWrite(series("a", now+year.Milliseconds()+i, 100))
		s.mustWrite(series("from_correct_clock", now+i, 1))
		s.flush()
		if err := errors.Join(s.db.compact(), s.Close()); err != nil {
			t.Fatal(err)
		}
		s = openMember(t, cfg, Topology{Version: 1})
	}
	s.expectAnswer(fmt.Sprintf("sum_over_time(a[1d] @ %d) + sum_over_time(from_correct_clock[1d] @ %[1]d)", now/1000+1),
		"3", "")

	ahead.Store(0)
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	s = openMember(t, cfg, Topology{Version: 1})
	if s.db.tsdb.Head().MinTime() > now+24*3600e3 { // a merged block may extend to the end of the current window
		t.Error("future blocks make current samples count as out of order")
	}
}

func TestRetentionClock(t *testing.T) {
	const retention = 100
	c := retentionClock{Time: 1000, Next: 1000}
	for _, step := range []struct {
		name                string
		elapsed, wall, want int64
	}{
		{"running", 10, 1010, 1010},
		{"downtime or jump", 10, 5000, 1020},
		{"end of a period that began before it", 80, 5080, 1100},
		{"second jump", 99, 90_000, 1199},
		{"a whole period after the first", 1, 90_001, 5180},
		{"corrected", 1, 3000, 3000},
		{"the wrong reading is forgotten", 100, 90_000, 3100},
	} {
		c.advance(step.elapsed, step.wall, retention)
		if c.Time != step.want {
			t.Errorf("%s: %d, want %d", step.name, c.Time, step.want)
		}
	}
}

func TestFlushSkipsEmptyWindows(t *testing.T) {
	t.Parallel()
	s, now := open(t, Config{blockDuration: time.Minute, maintenanceInterval: never}), time.Now().UnixMilli()
	for _, minutes := range []int64{0, 1200, 600, 599, 1} {
		s.mustWrite(series("a", now-minutes*60e3, 1))
	}
	s.flush()
	s.expectAnswer("count_over_time(a[1d])", "5", "")
	all, err := s.registry.Gather()
	written := 0.0
	for _, f := range all {
		if f.GetName() == "prometheus_tsdb_compactions_total" {
			written = f.Metric[0].Counter.GetValue()
		}
	}
	if err != nil || written < 5 || written > 7 {
		t.Errorf("wrote %v blocks, want 5 with samples and at most 2 without: %v", written, err)
	}
}
