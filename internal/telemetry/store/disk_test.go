package store

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/prometheus/prompb"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/benchfs/benchfs/internal/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/vfs/memfs"
)

// TestDamagedJournalKeepsTheRest flips a byte in the middle of what a store must read at its start.
func TestDamagedJournalKeepsTheRest(t *testing.T) {
	disk := memfs.New()
	first := open(t, Config{Dir: "/m", FS: disk, Blocks: t.TempDir()})
	begin := time.Now().Add(-time.Second).UnixMilli()
	for i := range 200 {
		first.must(series("a", begin+int64(i), 1))
	}
	after := disk.Crash(1)
	f, err := after.OpenFile("/m/journal/0000000000000001.journal", os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	size, err := f.Size()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := f.WriteAt([]byte{0x99}, size/2); err != nil {
		t.Fatal(err)
	}
	core, said := observer.New(zap.WarnLevel)
	s := open(t, Config{Dir: "/m", FS: after, Blocks: t.TempDir(), Log: zap.New(core)})
	if got := s.value("count_over_time(a[5m])"); got != "199" {
		t.Errorf("%s of 200 samples left, want 199", got)
	}
	if all := said.FilterMessageSnippet("journal is damaged").All(); len(all) != 1 || all[0].ContextMap()["offset"].(int64) > size/2 {
		t.Errorf("the log does not tell of one damaged place: %v", said.All())
	}
	s.must(series("a", begin+1000, 1))
}

// must writes samples that have to be taken.
func (s *testStore) must(all ...prompb.TimeSeries) {
	s.t.Helper()
	if code, body := s.write1(&prompb.WriteRequest{Timeseries: all}); code != 204 {
		s.t.Fatalf("%d %s", code, body)
	}
}

// TestWritesAreTakenWhileTheJournalIsRead opens a store on a disk that takes a second for each read.
func TestWritesAreTakenWhileTheJournalIsRead(t *testing.T) {
	disk := memfs.New()
	first := open(t, Config{Dir: "/m", FS: disk, Blocks: t.TempDir()})
	now := time.Now().UnixMilli()
	first.must(series("a", now-2, 1), series("a", now-1, 2))
	if code, _ := first.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series("a", now-1, 7), series("b", now-1, 1)}}); code != 400 {
		t.Errorf("another value for the same time: %d", code)
	}

	slow := faultfs.New(disk.Crash(1))
	slow.Inject(faultfs.Fault{Op: faultfs.Read, Name: ".journal", Delay: time.Second})
	s := openUnread(t, Config{Dir: "/m", FS: slow, Blocks: t.TempDir()})
	s.must(series("a", now, 3))
	if code, body := s.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series("a", now+7200e3, 4), labels1("job", "nameless")}}); code != 400 || !strings.Contains(body, "future") {
		t.Errorf("what is never right: %d %s", code, body)
	}
	select {
	case <-s.opened:
		t.Skip("the machine was too slow: the journal was read meanwhile")
	default:
	}
	if got := s.value("sum_over_time(a[5m])"); got != "6" {
		t.Errorf("the sum of 1, 2 and 3 is %s", got)
	}
	if got := s.value("count_over_time(b[5m])"); got != "1" {
		t.Errorf("%s samples beside the one that was refused", got)
	}
}

// TestFailingDisk lets the disk fail in several ways: a write that may be lost is never answered with 204, and queries go on.
func TestFailingDisk(t *testing.T) {
	for _, tt := range []struct {
		op    faultfs.Op
		err   syscall.Errno
		later int // status of the next write, when the disk works again
	}{{faultfs.Sync, syscall.EIO, 503}, {faultfs.Write, syscall.EIO, 503}, {faultfs.Write, syscall.ENOSPC, 204}} {
		t.Run(fmt.Sprint(tt.op, " ", tt.err), func(t *testing.T) {
			disk := faultfs.New(memfs.New())
			s := open(t, Config{Dir: "/m", FS: disk, Blocks: t.TempDir()})
			now := time.Now().UnixMilli()
			s.must(series("a", now, 1))
			disk.Inject(faultfs.Fault{Op: tt.op, Name: ".journal", Err: tt.err, Times: 1})
			if code, _ := s.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series("a", now+1, 2)}}); code != 503 {
				t.Errorf("write with a failing disk: %d, want 503", code)
			}
			if code, _ := s.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series("a", now+2, 3)}}); code != tt.later {
				t.Errorf("the next write: %d, want %d", code, tt.later)
			}
			if err := s.Err(); errors.Is(err, tt.err) != (tt.later == 503) {
				t.Errorf("Err = %v", err)
			}
			if got := s.value("count(a)"); got != "1" {
				t.Errorf("queries are not answered: %s", got)
			}
		})
	}
}

func TestFullDiskRefusesWritesOnly(t *testing.T) {
	disk := memfs.New()
	s := open(t, Config{Dir: "/m", FS: disk, Blocks: t.TempDir()})
	now := time.Now().UnixMilli()
	s.must(series("a", now, 1))
	disk.SetLimit(1 << 20)
	if code, body := s.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series("a", now+1, 1)}}); code != 503 || !strings.Contains(body, "bytes left") {
		t.Errorf("write to a full disk: %d %s, want 503", code, body)
	}
	if got := s.value("a"); got != "1" {
		t.Errorf("a = %s, want 1", got)
	}
	disk.SetLimit(1 << 40)
	s.must(series("a", now+1, 1))
}

// TestClockThatJumps takes one sample while the clock is a year ahead. The store must go on as if it had not been, keep what it
// takes, and not keep its journal for ever.
func TestClockThatJumps(t *testing.T) {
	var ahead atomic.Int64
	disk, blocks := memfs.New(), t.TempDir()
	cfg := Config{
		Dir: "/m", FS: disk, Blocks: blocks, blockDuration: 5 * time.Minute, upkeep: time.Hour,
		Now: func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) },
	}
	s := open(t, cfg)
	now := time.Now().Add(-time.Hour).UnixMilli()
	s.must(series("a", now, 1))
	ahead.Store(int64(365 * 24 * time.Hour))
	s.must(series("a", now+365*24*3600e3, 1))
	ahead.Store(0)
	for i := range int64(100) {
		s.must(series("a", now+(i+1)*1000, 1))
	}
	if code, _ := s.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series("a", now-24*3600e3, 1)}}); code != 400 {
		t.Errorf("a sample that is too old: %d", code)
	}
	for range 3 { // hours
		ahead.Add(int64(time.Hour))
		if err := s.compact(); err != nil {
			t.Fatal(err)
		}
	}
	if n := s.journal.Bytes(); n > 0 {
		t.Errorf("%d bytes are left in the journal", n)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	cfg.FS = disk.Crash(1)
	if got := open(t, cfg).value("count_over_time(a[6h])"); got != "101" {
		t.Errorf("%s samples, want 101", got)
	}
}
