package supervisor

import (
	"context"
	"io"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestRun(t *testing.T) {
	type seconds = []time.Duration
	const canceledAt = 100
	for name, row := range map[string]struct {
		limit          int
		uptimes        seconds // of the runs that fail; the next one ends on purpose
		starts, delays seconds
		end            time.Duration
		err            error
	}{
		"no failure":       {0, nil, seconds{0}, nil, 0, nil},
		"delays grow":      {0, seconds{0, 0, 9, 0}, seconds{0, 1, 3, 16, 20}, seconds{1, 2, 4, 4}, 20, nil},
		"gives up":         {2, seconds{0, 0, 9}, seconds{0, 1, 3}, seconds{1, 2}, 12, io.EOF},
		"stable run":       {2, seconds{0, 0, 10, 0, 0}, seconds{0, 1, 3, 14, 16}, seconds{1, 2, 1, 2}, 16, io.EOF},
		"canceled in run":  {0, seconds{101}, seconds{0}, nil, 101, nil},
		"canceled in wait": {0, seconds{98, 0}, seconds{0, 99}, seconds{1, 2}, canceledAt, nil},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), canceledAt*time.Second)
			defer cancel()
			p := Policy{time.Second, 4 * time.Second, 10 * time.Second, row.limit}
			begin := time.Now()
			var starts, delays seconds
			err := p.Run(ctx, func() error {
				starts = append(starts, time.Since(begin)/time.Second)
				if len(starts) > len(row.uptimes) {
					return nil
				}
				time.Sleep(row.uptimes[len(starts)-1] * time.Second)
				return io.EOF
			}, func(_ error, delay time.Duration) { delays = append(delays, delay/time.Second) })

			if !slices.Equal(starts, row.starts) || !slices.Equal(delays, row.delays) {
				t.Errorf("%s: starts %d, delays %d, want %d and %d", name, starts, delays, row.starts, row.delays)
			}
			if end := time.Since(begin) / time.Second; end != row.end || err != row.err {
				t.Errorf("%s: %v after %d s, want %v after %d s", name, err, end, row.err, row.end)
			}
		})
	}
}
