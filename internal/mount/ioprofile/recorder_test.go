package ioprofile

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/mount/names"
)

const root = fuse.FUSE_ROOT_ID

// transfer records a read or write that takes d.
func transfer(r *Recorder, op Op, ino uint64, off, size int, d time.Duration) {
	q := r.BeginTransfer(op, ino, uint64(off), size)
	time.Sleep(d)
	r.end(q, size, fuse.OK)
}

func addName(r *Recorder, dir uint64, name string, node uint64, isDir bool) {
	r.cfg.Names.Record(names.Dentry{Dir: dir, Name: name}, node, isDir)
}

func listPaths(entries []Entry) (paths []string) {
	for _, e := range entries {
		paths = append(paths, e.Path)
	}
	slices.Sort(paths)
	return paths
}

func TestClasses(t *testing.T) {
	fsync := func(r *Recorder) { r.end(r.BeginSync(OpFsync, 2, 0), 0, fuse.OK) }
	small := [NumClasses]int64{SmallRequests: 10}
	for _, tt := range []struct {
		name string
		step func(r *Recorder, i int) // runs ten times
		want [NumClasses]int64
	}{
		{"tiny writes", func(r *Recorder, i int) {
			transfer(r, OpWrite, 2, i*10, 10, 0)
		}, [NumClasses]int64{TinyWrites: 9, SmallRequests: 1}},
		{"tiny reads", func(r *Recorder, i int) {
			transfer(r, OpRead, 2, i*10, 10, 0)
		}, [NumClasses]int64{TinyReads: 9, SmallRequests: 1}},
		{"pages", func(r *Recorder, i int) { transfer(r, OpWrite, 2, i*4096, 4096, 0) }, small},
		{"small files", func(r *Recorder, i int) { transfer(r, OpWrite, uint64(2+i), 0, 10, 0) }, small},
		{"small file reread", func(r *Recorder, _ int) { transfer(r, OpRead, 2, 0, 10, 0) }, small},
		{"unaligned buffer, split by the kernel", func(r *Recorder, i int) {
			transfer(r, OpWrite, 2, i<<20, 1<<20-32, 0)
			transfer(r, OpWrite, 2, (i+1)<<20-32, 32, 0)
		}, [NumClasses]int64{}},
		{"fsync per checkpoint", func(r *Recorder, i int) {
			transfer(r, OpWrite, 2, i<<20, 1<<20, 0)
			fsync(r)
		}, [NumClasses]int64{}},
		{"fsync per record, beside a large file", func(r *Recorder, i int) {
			transfer(r, OpWrite, 3, i<<20, 1<<20, 0)
			transfer(r, OpWrite, 2, i<<19, 1<<19, 0)
			fsync(r)
		}, [NumClasses]int64{SmallSyncs: 10}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := New(Config{Names: names.NewTable()})
			for i := range 10 {
				tt.step(r, i)
			}
			for p, got := range r.takeSnapshot().Classes[:Metadata] {
				if got.Count != tt.want[p] {
					t.Errorf("class %d matched %d requests, want %d", p, got.Count, tt.want[p])
				}
			}
		})
	}
}

func TestConcurrentRequestsWaitOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := New(Config{Names: names.NewTable()})
		var callers sync.WaitGroup
		for i := range 3 {
			callers.Go(func() {
				time.Sleep(time.Duration(i) * time.Second)
				transfer(r, OpRead, 2, 0, 1<<20, 2*time.Second)
			})
		}
		callers.Wait()
		time.Sleep(time.Minute)
		r.Begin(OpLookup, root) // hangs
		time.Sleep(time.Second)
		p := r.takeSnapshot()
		if p.Total.Time != 6*time.Second || p.Waiting != 5*time.Second+roundTrip {
			t.Errorf("time %v, waiting %v; want 6s, and 5s plus a round trip", p.Total.Time, p.Waiting)
		}
	})
}

func TestPollingCountsAsWaiting(t *testing.T) {
	for pause, want := range map[time.Duration]time.Duration{time.Second: 3 * time.Second, time.Minute: 0} {
		synctest.Test(t, func(t *testing.T) {
			r := New(Config{Names: names.NewTable()})
			for range 3 {
				r.RecordAttempt(2, 100)
				r.RecordRefusal(2, 100)
				time.Sleep(pause)
			}
			r.RecordAttempt(2, 100) // granted
			time.Sleep(pause)
			r.RecordAttempt(2, 100)
			if got := r.takeSnapshot().Causes[LockWaits]; got != want {
				t.Errorf("attempts every %v count as waiting for %v, want %v", pause, got, want)
			}
		})
	}
}

func TestTimelineKeepsTotals(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := New(Config{Names: names.NewTable()})
		time.Sleep(time.Hour) // an idle mount uses up no resolution
		for range 1000 {
			transfer(r, OpWrite, 2, 0, 5000, time.Minute)
		}
		p := r.takeSnapshot()
		var sum int64
		for i, s := range p.Timeline {
			sum += s.WriteBytes
			if want := min(int64(time.Duration(i+1)*p.Step/time.Minute), 1000) * 5000; sum != want {
				t.Fatalf("%d bytes up to sample %d, want %d", sum, i, want)
			}
		}
		if n := len(p.Timeline); n < maxSamples/2 || n > maxSamples || sum != 5e6 {
			t.Errorf("%d samples with %d bytes", n, sum)
		}
	})
}

func TestPaths(t *testing.T) {
	r := New(Config{Names: names.NewTable()})
	addName(r, root, "tmp", 2, true)
	for i, name := range []string{"part", "a", "b", "esc\x1b\xff", ""} {
		addName(r, 2, name, uint64(10+i), false)
		transfer(r, OpWrite, uint64(10+i), 0, 1, 0)
	}
	addName(r, 2, "..", root, true)
	r.cfg.Names.Rename(names.Dentry{Dir: 2, Name: "part"}, names.Dentry{Dir: root, Name: "model"}, false)
	r.cfg.Names.Rename(names.Dentry{Dir: 2, Name: "a"}, names.Dentry{Dir: 2, Name: "b"}, true)
	r.cfg.Names.Rename(names.Dentry{Dir: 2, Name: "a"}, names.Dentry{Dir: 2, Name: "was b"}, false)
	r.cfg.Names.Rename(names.Dentry{Dir: root, Name: "tmp"}, names.Dentry{Dir: root, Name: "out"}, false)
	transfer(r, OpWrite, 99, 0, 1, 0)
	want := []string{`"/out/esc\x1b\xff"`, "(inode 99)", "/model", "/out/(O_TMPFILE)", "/out/b", "/out/was b"}
	if got := listPaths(r.takeSnapshot().Files); !slices.Equal(got, want) {
		t.Errorf("paths %q, want %q", got, want)
	}
}

func TestManyFilesUseBoundedMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := New(Config{Names: names.NewTable(), File: filepath.Join(t.TempDir(), "profile")})
		addName(r, root, "data", 2, true)
		addName(r, root, "early", 3, false)
		transfer(r, OpWrite, 3, 0, 1<<20, time.Second)
		addName(r, root, "open and idle", 4, false)
		r.cfg.Names.Forget(3)
		const files = 10 * maxRecords
		for i := range uint64(files) {
			addName(r, 2, fmt.Sprint(i), 10+i, false)
			r.end(r.BeginTransfer(OpRead, 10+i, 0, 5000), 5000, fuse.OK)
			r.RecordRefusal(10+i, uint32(i))
		}
		transfer(r, OpWrite, 4, 0, 1<<20, time.Second)
		if len(r.files.records) > maxRecords || len(r.refusals) > maxRefusals {
			t.Errorf("%d records, %d refusals", len(r.files.records), len(r.refusals))
		}
		if err := r.Save(); err != nil {
			t.Fatal(err)
		}
		p := loadProfile(t, r.cfg.File)
		if paths := listPaths(p.Files); len(paths) > 3*savedEntries || !slices.Contains(paths, "/early") ||
			!slices.Contains(paths, "/open and idle") || !p.Pruned {
			t.Errorf("pruned: %v, files: %q", p.Pruned, paths)
		}
		if !slices.ContainsFunc(p.Dirs, func(e Entry) bool { return e.Path == "/data" && e.ReadBytes == files*5000 }) {
			t.Errorf("directories: %+v", p.Dirs)
		}
	})
}

func loadProfile(t *testing.T, name string) *Profile {
	t.Helper()
	data, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	p, err := Parse(data)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func TestRunOutlastsSaveErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		core, logs := observer.New(zap.WarnLevel)
		dir := filepath.Join(t.TempDir(), "missing")
		r := New(Config{Names: names.NewTable(), File: filepath.Join(dir, "profile"), Log: zap.New(core)})
		ctx, cancel := context.WithCancel(t.Context())
		go r.Run(ctx)
		r.end(r.Begin(OpWrite, 2), 0, fuse.Status(syscall.ENOSPC))
		r.end(r.Begin(OpLookup, root), 0, fuse.ENOENT)
		time.Sleep(time.Minute + time.Second)
		if err := os.Mkdir(dir, 0o700); err != nil || logs.Len() != 1 {
			t.Errorf("%d warnings, want 1; %v", logs.Len(), err)
		}
		time.Sleep(saveInterval)
		if p := loadProfile(t, r.cfg.File); p.Final || p.Ops["write"].Failed != 1 || p.Ops["lookup"].Failed != 0 {
			t.Errorf("profile of a running mount: %+v", p)
		}
		cancel()
		synctest.Wait()
		if entries, _ := os.ReadDir(dir); !loadProfile(t, r.cfg.File).Final || len(entries) != 1 {
			t.Errorf("no final profile, or other files: %v", entries)
		}
	})
}

// BenchmarkRecord measures what recording adds to a request.
func BenchmarkRecord(b *testing.B) {
	r := New(Config{Names: names.NewTable()})
	addName(r, root, "file", 2, false)
	in, status := &fuse.WriteIn{NodeId: 2, Offset: 1, Size: 64}, fuse.OK
	b.ReportAllocs()
	for b.Loop() {
		r.BeginWrite(in).EndTransfer(&in.Size, &status)
	}
}

// TestWholeFileReadIsNotTiny imitates os.ReadFile and Python's read: one call with a buffer that is a little larger
// than the file, and another that finds its end. Where the kernel splits the first depends on the buffer's address.
func TestWholeFileReadIsNotTiny(t *testing.T) {
	const maxRequest = 1 << 20
	rapid.Check(t, func(t *rapid.T) {
		size := rapid.IntRange(0, 3).Draw(t, "requests")*maxRequest + rapid.IntRange(0, 2*TinyBytes).Draw(t, "rest")
		buffer := size + rapid.IntRange(1, 512).Draw(t, "spare bytes")
		limit := maxRequest - rapid.IntRange(0, 4095).Draw(t, "misalignment")

		r := New(Config{Names: names.NewTable()})
		read := func(off, n int) {
			r.end(r.BeginTransfer(OpRead, 2, uint64(off), n), min(n, size-off), fuse.OK)
		}
		for off := 0; off <= size; {
			read(off, min(limit, buffer-off))
			off += limit
			limit = maxRequest
		}
		read(size, buffer-size)

		if n := r.takeSnapshot().Classes[TinyReads].Count; n != 0 {
			t.Errorf("%d tiny reads", n)
		}
	})
}
