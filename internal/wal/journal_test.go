package wal

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"sync"
	"syscall"
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"

	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/internal/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/vfs/memfs"
)

func open(t *testing.T, fsys vfs.FS) (*Journal, *observer.ObservedLogs) {
	t.Helper()
	core, said := observer.New(zap.WarnLevel)
	j, err := Open(Config{FS: fsys, Dir: "/j", SegmentBytes: 8 << 10, Log: zap.New(core)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { j.Close() }) // the disk is thrown away
	return j, said
}

// read returns all records.
func read(t *testing.T, j *Journal) (all []string) {
	t.Helper()
	if _, err := j.Read(Position{}, func(r []byte, _ Position) error { all = append(all, string(r)); return nil }); err != nil {
		t.Fatal(err)
	}
	return all
}

// TestPowerCuts writes from four sides and cuts the power at random moments. Whatever was acknowledged before is there once,
// and each writer's records are in order.
func TestPowerCuts(t *testing.T) {
	seed := uint64(time.Now().UnixNano())
	rnd := rand.New(rand.NewPCG(seed, 0))
	for cut := range 60 {
		disk := memfs.New()
		j, _ := open(t, disk)
		var acked [4]int
		var mu sync.Mutex // held while the power goes and while a success is noted
		after := disk
		var writers sync.WaitGroup
		for w := range acked {
			writers.Go(func() {
				for i := 0; ; i++ {
					if _, err := j.Append([]byte{byte(w)}, fmt.Appendf(nil, "%d:", i), make([]byte, i*37%2000)); err != nil {
						return
					}
					mu.Lock()
					if after != disk {
						mu.Unlock()
						return
					}
					acked[w] = i + 1
					mu.Unlock()
				}
			})
		}
		time.Sleep(time.Duration(rnd.IntN(3000)) * time.Microsecond)
		mu.Lock()
		before := acked
		after = disk.Crash(rnd.Uint64())
		mu.Unlock()
		writers.Wait()
		disk = after

		j, said := open(t, disk)
		var found [4]int
		for _, r := range read(t, j) {
			w, i := int(r[0]), 0
			if _, err := fmt.Sscanf(r[1:], "%d:", &i); err != nil || i != found[w] {
				t.Fatalf("seed %d, cut %d: writer %d has %q behind %d", seed, cut, w, r[1:8], found[w])
			}
			found[w] = i + 1
		}
		for w := range found {
			if found[w] < before[w] {
				t.Fatalf("seed %d, cut %d: writer %d has %d records, %d were acknowledged", seed, cut, w, found[w], before[w])
			}
		}
		if n := said.FilterLevelExact(zap.ErrorLevel).Len(); n > 0 {
			t.Fatalf("seed %d, cut %d: the journal calls itself damaged: %v", seed, cut, said.All())
		}
	}
}

// TestDamage flips a bit at many places: every other record is still there, and the log says where something is missing.
func TestDamage(t *testing.T) {
	disk := memfs.New()
	j, _ := open(t, disk)
	const records = 50
	for i := range records {
		if _, err := j.Append(fmt.Appendf(nil, "%02d", i), make([]byte, 100)); err != nil {
			t.Fatal(err)
		}
	}
	size := j.Bytes()
	for at := int64(0); at < size; at += 43 {
		after := disk.Crash(0)
		f, err := after.OpenFile("/j/0000000000000001.journal", os.O_RDWR, 0)
		if err != nil {
			t.Fatal(err)
		}
		b := make([]byte, 1)
		if _, err := f.ReadAt(b, at); err != nil {
			t.Fatal(err)
		}
		b[0] ^= 16
		if _, err := f.WriteAt(b, at); err != nil {
			t.Fatal(err)
		}
		j, said := open(t, after)
		found := read(t, j)
		if len(found) == records && said.Len() == 0 {
			continue // it hit the zeros behind a record
		}
		if len(found) != records-1 || said.Len() != 1 || said.All()[0].ContextMap()["offset"].(int64) > at {
			t.Fatalf("byte %d: %d records of %d, said %v", at, len(found), records, said.All())
		}
	}
}

// TestFailingDisk lets one write or sync fail: nothing is acknowledged after it, unless the disk was only full.
func TestFailingDisk(t *testing.T) {
	for _, tt := range []struct {
		op    faultfs.Op
		err   syscall.Errno
		later bool // the next record is taken
	}{
		{faultfs.Write, syscall.EIO, false},
		{faultfs.Sync, syscall.EIO, false},
		{faultfs.Sync, syscall.ENOSPC, false},
		{faultfs.SyncDir, syscall.EIO, false},
		{faultfs.Write, syscall.ENOSPC, true},
		{faultfs.Open, syscall.ENOSPC, true},
	} {
		t.Run(fmt.Sprint(tt.op, " ", tt.err), func(t *testing.T) {
			disk := faultfs.New(memfs.New())
			j, _ := open(t, disk)
			disk.Inject(faultfs.Fault{Op: tt.op, Err: tt.err, Times: 1})
			if _, err := j.Append(bytes.Repeat([]byte("a"), 2000)); !errors.Is(err, tt.err) {
				t.Errorf("Append = %v, want %v", err, tt.err)
			}
			if _, err := j.Append([]byte("b")); (err == nil) != tt.later {
				t.Errorf("the next Append = %v", err)
			}
			if got := read(t, j); tt.later && (len(got) != 1 || got[0] != "b") {
				t.Errorf("%d records", len(got))
			}
		})
	}
}

func TestDropAndCut(t *testing.T) {
	disk := memfs.New()
	j, _ := open(t, disk)
	write := func(r string) uint64 {
		t.Helper()
		n, err := j.Append([]byte(r))
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	cut := func() uint64 {
		t.Helper()
		n, err := j.Cut()
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	old := write("a")
	if n := cut(); n != old+1 || cut() != n {
		t.Errorf("segment %d after %d", n, old)
	}
	write("b")
	last := cut()
	if err := j.Drop(func(n uint64) bool { return n != 2 }); err != nil {
		t.Fatal(err)
	}
	if got := read(t, j); len(got) != 1 || got[0] != "b" {
		t.Errorf("left: %q", got)
	}
	if err := j.Drop(func(uint64) bool { return true }); err != nil {
		t.Fatal(err)
	}
	for seed := range uint64(10) {
		j, _ = open(t, disk.Crash(seed))
		if n := write("c"); n <= last {
			t.Errorf("segment %d after %d", n, last)
		}
		if got := read(t, j); len(got) != 1 {
			t.Errorf("crash %d: left: %q", seed, got)
		}
	}
}

// TestReadGoesOn reads what is written meanwhile, each record once.
func TestReadGoesOn(t *testing.T) {
	j, _ := open(t, memfs.New())
	const records = 500
	written := make(chan error, 1)
	go func() {
		var err error
		for i := range records {
			_, e := j.Append(fmt.Appendf(nil, "%d", i), make([]byte, 100))
			err = errors.Join(err, e)
		}
		written <- err
	}()
	at, n := Position{}, 0
	for n < records {
		var err error
		if at, err = j.Read(at, func(r []byte, _ Position) error {
			if want := fmt.Sprint(n); string(r[:len(want)]) != want {
				return fmt.Errorf("record %d is %q", n, r[:len(want)])
			}
			n++
			return nil
		}); err != nil {
			t.Fatal(err)
		}
	}
	if err := <-written; err != nil {
		t.Fatal(err)
	}
}

// FuzzScan reads segments of any content.
func FuzzScan(f *testing.F) {
	first := appendFrame(nil, 0, [][]byte{[]byte("data")})
	f.Add(first)
	f.Add(appendFrame(first, int64(len(first)), [][]byte{[]byte("more")}))
	f.Fuzz(func(t *testing.T, b []byte) {
		j := &Journal{cfg: Config{Log: zap.NewNop()}}
		end, err := j.scan(b, Position{Segment: 1}, func([]byte, Position) error { return nil })
		if err != nil || end.Offset != int64(len(b)) {
			t.Errorf("scan of %d bytes ends at %d, %v", len(b), end.Offset, err)
		}
	})
}
