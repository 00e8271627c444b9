package account

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/rpc/wire"
)

// BenchmarkAccounting measures the per-request accounting cost, with and without a rate limit.
func BenchmarkAccounting(b *testing.B) {
	for _, perSec := range []uint64{0, 1 << 40} {
		b.Run(fmt.Sprint("limit=", perSec), func(b *testing.B) {
			u := NewTracker("job", "", time.Minute)
			p := u.Find(b.Context(), &posix.Cred{UID: 4711}, command.At{Dir: posix.RootIno, Path: "a/b"})
			if perSec > 0 {
				u.UpdateLimits([]wire.Limit{{Filter: "user", Name: p.user, Bytes: perSec}}, nil)
			}
			b.RunParallel(func(pb *testing.PB) {
				for pb.Next() {
					x, err := p.Begin(context.Background(), 4096)
					if err != nil {
						b.Error(err)
					}
					x.End(4096, 0, nil)
				}
			})
		})
	}
}

func TestTopDir(t *testing.T) {
	for path, want := range map[string]string{
		"": "", "/": "", "/a": "", "a/b": "a", "/a/b/c": "a", "//a/b": "a", "/a/": "a",
	} {
		if got := TopDir(path); got != want {
			t.Errorf("TopDir(%q) = %q, want %q", path, got, want)
		}
	}
}

// TestThrottle issues ten concurrent requests at a limit of five per second and checks their delays
// and rejections.
func TestThrottle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		u := NewTracker("", "", time.Second)
		p := u.Get(4711, "")
		reported := []wire.Usage{{Filter: "user", Name: p.user}}
		u.UpdateLimits([]wire.Limit{{Filter: "user", Name: p.user, Requests: 5}}, reported)
		time.Sleep(time.Minute)
		start, waits := time.Now(), make(chan time.Duration, 10)
		for range 10 {
			go func() {
				if _, err := p.Begin(t.Context(), 0); err != nil {
					waits <- -time.Second
					return
				}
				waits <- time.Since(start)
			}()
		}
		var got []time.Duration
		for range 10 {
			got = append(got, (<-waits).Round(time.Millisecond))
		}
		slices.Sort(got)
		// Milliseconds; -1000 means rejected. The burst window shortens each delay by 100 ms.
		want := []time.Duration{-1000, -1000, -1000, -1000, 0, 100, 300, 500, 700, 900}
		for i := range want {
			want[i] *= time.Millisecond
			if got[i] != want[i] {
				t.Fatalf("waited %v", got)
			}
		}
		u.UpdateLimits(nil, reported)
		if p.limits.Load() != nil {
			t.Error("removed limit is still enforced")
		}
	})
}

func TestFailedReportIsRepeated(t *testing.T) {
	u := NewTracker("job", "", time.Second)
	for _, top := range []string{"a", "b"} {
		u.Get(4711, top).BeginUnlimited().End(1, 0, nil)
	}
	first, _ := u.Take(true)
	if !u.HasNews() {
		t.Error("no news while a report is unconfirmed")
	}
	u.Get(4711, "a").BeginUnlimited().End(1, 0, nil)

	// The first report is repeated as it was, and the third request waits for the second.
	for i, requests := range []uint64{2, 1} {
		report, isRetry := u.Take(true)
		got := map[string]uint64{}
		for _, zone := range report.Usage {
			got[zone.Filter] += zones.RequestsOf(zone.Counters)
		}
		want := map[string]uint64{"user": requests, "job": requests, "directory": requests}
		if !maps.Equal(got, want) || isRetry != (i == 0) || report.Seq != first.Seq+uint64(i) {
			t.Errorf("report %d has requests %v, want %v; retry: %t", report.Seq, got, want, isRetry)
		}
		u.Confirm(report.Seq - 1)
		if !u.HasNews() {
			t.Error("a late reply has confirmed the next report")
		}
		u.Confirm(report.Seq)
	}
	if u.HasNews() {
		t.Error("news left")
	}
}

func TestConfinedClientUsesItsDirectory(t *testing.T) {
	at := command.At{Dir: posix.RootIno, Path: "a/b"}
	if p := NewTracker("", "/projects/x", 0).Find(t.Context(), &posix.Cred{}, at); p.Top != "projects" {
		t.Errorf("Top = %q, want projects", p.Top)
	}
}

func TestRefusedRequestReservesNothing(t *testing.T) {
	for exhausted := range 4 {
		synctest.Test(t, func(t *testing.T) {
			limits := []*limit{{start: time.Now()}, {start: time.Now()}}
			limiters := []*rateLimiter{&limits[0].requests, &limits[0].bytes, &limits[1].requests, &limits[1].bytes}
			for _, r := range limiters {
				r.perSec.Store(1)
			}
			limiters[exhausted].nextSlot.Store(int64(time.Hour))
			if throttle(t.Context(), limits, 5, 0) == nil {
				t.Errorf("limiter %d is ignored", exhausted)
			}
			limiters[exhausted].perSec.Store(0)
			if err := throttle(t.Context(), limits, 5, 0); err != nil {
				t.Errorf("after a refusal by limiter %d, the others return %v", exhausted, err)
			}
		})
	}
}
