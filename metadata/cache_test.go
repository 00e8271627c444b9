package metadata

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// TestCacheStatus plays a leader whose file changes, goes and comes back, and one that is away.
func TestCacheStatus(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCache(Config{Registerer: prometheus.NewRegistry(), CacheEntries: 2, CacheTTL: time.Second})
		version, asked := uint64(1), 0
		var away error
		ask := func(context.Context) (*wire.LookupReply, error) {
			asked++
			return &wire.LookupReply{Attr: posix.Attr{Ino: 7, Version: version}}, away
		}
		for i, step := range []struct {
			name    string // of the file
			wait    time.Duration
			version uint64 // the leader's
			away    error
			want    zones.CacheStatus
			answer  uint64 // version answered, 0 = an error
			asks    int
		}{
			{"a", 0, 1, nil, zones.Miss, 1, 1},
			{"a", 999 * time.Millisecond, 2, nil, zones.Hit, 1, 0},
			{"a", time.Millisecond, 2, nil, zones.Expired, 2, 1},
			{"a", time.Second, 2, nil, zones.Revalidated, 2, 1},
			{"a", 30 * time.Second, 3, wire.Busy("away"), zones.Stale, 2, 1},
			{"a", 31 * time.Second, 3, wire.Busy("away"), zones.Expired, 0, 1},
			{"b", 0, 3, nil, zones.Miss, 3, 1},
			{"c", 0, 3, nil, zones.Scarce, 3, 1},
			{"c", 0, 3, nil, zones.Miss, 3, 1},
			{"c", 0, 4, nil, zones.Hit, 3, 0},
			{"c", time.Second, 4, wire.Fail(syscall.ENOENT), zones.Expired, 0, 1},
			{"c", 0, 5, nil, zones.Miss, 5, 1},
			{"c", 0, 5, errors.New("never asked"), zones.Hit, 5, 0},
		} {
			time.Sleep(step.wait)
			version, away, asked = step.version, step.away, 0
			reply, got, err := c.get(t.Context(), lookupOf(step.name), ask)
			if got != step.want || asked != step.asks {
				t.Errorf("step %d, file %s: %s after %d questions, want %s after %d", i, step.name, got, asked, step.want, step.asks)
			}
			if answer := answered(reply, err); answer != step.answer {
				t.Errorf("step %d, file %s: answer of version %d (%v), want %d", i, step.name, answer, err, step.answer)
			}
		}
	})
}

func lookupOf(name string) *wire.LookupRequest {
	return &wire.LookupRequest{At: command.At{Dir: posix.RootIno, Path: name}}
}

func answered(r *wire.LookupReply, err error) uint64 {
	if err != nil {
		return 0
	}
	return r.Attr.Version
}

// TestCacheWhileAsking looks a file up while the leader takes its time to answer another caller about it.
func TestCacheWhileAsking(t *testing.T) {
	for _, tt := range []struct {
		ttl  time.Duration
		want zones.CacheStatus
	}{{time.Second, zones.Updating}, {0, zones.Revalidated}} {
		t.Run(fmt.Sprint(tt.ttl), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCache(Config{Registerer: prometheus.NewRegistry(), CacheEntries: 2, CacheTTL: tt.ttl})
				slow := func(context.Context) (*wire.LookupReply, error) {
					time.Sleep(time.Minute)
					return &wire.LookupReply{}, nil
				}
				if _, got, _ := c.get(t.Context(), lookupOf("a"), slow); got != zones.Miss {
					t.Errorf("first lookup: %s", got)
				}
				go c.get(t.Context(), lookupOf("a"), slow) // it only asks
				synctest.Wait()
				if _, got, _ := c.get(t.Context(), lookupOf("a"), slow); got != tt.want {
					t.Errorf("lookup meanwhile: %s, want %s", got, tt.want)
				}
				time.Sleep(time.Hour)
			})
		})
	}
}

// TestCacheBypass gives the cache what it must not answer.
func TestCacheBypass(t *testing.T) {
	c := newCache(Config{Registerer: prometheus.NewRegistry(), CacheEntries: 2, CacheTTL: time.Hour})
	ask := func(context.Context) (*wire.LookupReply, error) { return &wire.LookupReply{}, nil }
	open := lookupOf("a")
	open.Open = true
	for range 2 {
		if _, got, _ := c.get(t.Context(), open, ask); got != zones.Bypass {
			t.Errorf("lookup that opens the file: %s", got)
		}
	}
	_, _, _ = c.get(t.Context(), lookupOf("a"), ask)
	other := lookupOf("a")
	other.Cred.UID = 1
	if _, got, _ := c.get(t.Context(), other, ask); got != zones.Miss {
		t.Errorf("lookup by another user: %s", got)
	}
	c.set(0, time.Hour)
	if _, got, _ := c.get(t.Context(), lookupOf("a"), ask); got != zones.Bypass || c.answers.Len() != 0 {
		t.Errorf("lookup without a cache: %s, %d answers kept", got, c.answers.Len())
	}
}
