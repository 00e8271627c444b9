package store

import (
	"strconv"
	"testing"
	"time"

	"github.com/prometheus/prometheus/prompb"
)

// TestBlocksAndRetention writes two hours into a store whose blocks are five minutes long. All of it must be found while it
// moves from memory into blocks, and only the newest once the retention is shorter. A series that had left memory comes back.
func TestBlocksAndRetention(t *testing.T) {
	// A block goes as a whole, and is at most a tenth of the first retention long.
	s := open(t, Config{Retention: 3 * time.Hour, Durability: Write, OutOfOrder: -1, blockDuration: 5 * time.Minute, upkeep: 10 * time.Millisecond})
	at := time.Now().Add(-2 * time.Hour).UnixMilli()
	write := func(all ...prompb.TimeSeries) {
		t.Helper()
		if code, body := s.write1(&prompb.WriteRequest{Timeseries: all}); code != 204 {
			t.Fatalf("%d %s", code, body)
		}
	}
	write(series("seldom", at, 1))
	for range 110 { // minutes
		long := series("often", at, 1)
		for i := range int64(59) {
			long.Samples = append(long.Samples, prompb.Sample{Timestamp: at + (i+1)*1000, Value: 1})
		}
		write(long)
		at += 60_000
	}
	write(series("seldom", at, 2))
	s.until(func() bool { return len(s.db.Blocks()) > 0 && s.db.Head().MinTime() > at-20*60_000 })
	for query, want := range map[string]string{"count_over_time(often[3h])": "6600", "count_over_time(seldom[3h])": "2", "last_over_time(seldom[3h])": "2"} {
		if got := s.value(query); got != want {
			t.Errorf("%s = %s, want %s", query, got, want)
		}
	}

	if err := s.SetRetention(30 * time.Minute); err != nil {
		t.Fatal(err)
	}
	for range 10 { // so that there is something to compact
		write(series("often", at, 1))
		at += 60_000
	}
	s.until(func() bool {
		n, _ := strconv.Atoi(s.value("count_over_time(often[3h])"))
		return n < 4000
	})
}

// until waits for something that the store does by itself.
func (s *testStore) until(done func() bool) {
	s.t.Helper()
	for deadline := time.Now().Add(30 * time.Second); !done(); time.Sleep(10 * time.Millisecond) {
		if time.Now().After(deadline) {
			s.t.Fatal("nothing happened for 30 s")
		}
	}
}

// Memory may turn ripe just before blocks are merged. Writes go on then, so late samples must stay where they are.
func TestMergingLeavesMemoryAlone(t *testing.T) {
	s := open(t, Config{blockDuration: 5 * time.Minute, upkeep: never})
	now := time.Now().UnixMilli()
	for _, minutes := range []int64{10, 0, 5} {
		s.must(series("a", now-minutes*60_000, 1))
	}
	if err := s.db.Compact(t.Context()); err != nil || len(s.db.Blocks()) > 0 {
		t.Errorf("Compact = %v and made %d blocks, want none", err, len(s.db.Blocks()))
	}
}
