package transfer

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
	"github.com/benchfs/benchfs/test/support/s3server"
	"github.com/benchfs/benchfs/test/support/sandbox"
	"github.com/benchfs/benchfs/test/support/tier"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestMain(m *testing.M) {
	sandbox.Enter()
	m.Run()
}

// fakeFile is a file of a snapshot. Its extents are sorted and do not touch.
type fakeFile struct {
	size    int64
	extents []extent
	err     error // of reads that reach errFrom
	errFrom int64
}

type extent struct {
	off  int64
	data []byte
}

func (e extent) end() int64 { return e.off + int64(len(e.data)) }

func newDenseFile(size int) *fakeFile {
	return &fakeFile{size: int64(size), extents: []extent{{0, treetest.RandomBytes(size)}}}
}

func (f *fakeFile) ReadAt(_ context.Context, p []byte, off int64) (int, error) {
	end := off + int64(len(p))
	if f.err != nil && end > f.errFrom {
		return 0, f.err
	}

	clear(p)
	for _, e := range f.extents {
		if start := max(off, e.off); start < min(end, e.end()) {
			copy(p[start-off:], e.data[start-e.off:])
		}
	}
	return len(p), nil
}

func (f *fakeFile) SeekData(_ context.Context, off int64) (int64, error) {
	for _, e := range f.extents {
		if off < e.end() {
			return max(off, e.off), nil
		}
	}
	return f.size, nil
}

func (f *fakeFile) SeekHole(_ context.Context, off int64) (int64, error) {
	for _, e := range f.extents {
		if e.off <= off && off < e.end() {
			return e.end(), nil
		}
	}
	return off, nil
}

// remoteWorker exchanges JSON with its own executor, like the agent on another node.
type remoteWorker struct {
	executor       *executor
	intercept      func(*Task) error // may be nil
	probes, copies atomic.Int64
}

func (w *remoteWorker) Do(ctx context.Context, sent Task) (Result, error) {
	t, err := sendAsJSON(sent)
	if err == nil && w.intercept != nil {
		err = w.intercept(&t)
	}
	if err != nil {
		return Result{}, err
	}

	switch t.Op {
	case opProbe:
		w.probes.Add(1)
	case opCopyFile, opCopyRange:
		w.copies.Add(1)
	}
	r, err := w.executor.Do(ctx, t)
	if err != nil {
		return Result{}, err
	}
	return sendAsJSON(r)
}

func sendAsJSON[T any](value T) (received T, _ error) {
	text, err := json.Marshal(value)
	if err == nil {
		err = json.Unmarshal(text, &received)
	}
	return received, err
}

// fixture exports fake files to the top of a store.
type fixture struct {
	t        *testing.T
	external string
	x        *Exporter
	files    []*fakeFile // by inode number
	workers  []Worker
	onCopied func(total int64) // may be nil; called serially
}

func newFixture(t *testing.T, external string, limiter *Limiter) *fixture {
	f := &fixture{t: t, external: external}
	f.restart(limiter)
	return f
}

// restart replaces the exporter with one that remembers nothing.
func (f *fixture) restart(limiter *Limiter) {
	location, err := access.Locate(f.t.Context(), f.external)
	treetest.Must(f.t, err)

	o := ExporterOptions{Dir: ".", Workers: func() []Worker { return f.workers }, Limiter: limiter}
	f.x, err = newExporter(f.newExecutor(), location, o)
	treetest.Must(f.t, err)
	f.t.Cleanup(f.x.Close)
}

func (f *fixture) newExecutor() *executor {
	return &executor{openSnapshot: func(file snapmeta.File) snapshotReader { return f.files[file.Ino] }}
}

func (f *fixture) addWorker(intercept func(*Task) error) *remoteWorker {
	w := &remoteWorker{executor: f.newExecutor(), intercept: intercept}
	f.workers = append(f.workers, w)
	return w
}

// addFile returns the item for all of a file.
func (f *fixture) addFile(file *fakeFile) Item {
	ino := posix.Ino(len(f.files))
	f.files = append(f.files, file)
	return Item{
		Name:  fmt.Sprintf("item%d", ino),
		File:  snapmeta.File{Ino: ino, Size: file.size},
		Len:   file.size,
		Mode:  fs.ModeSetuid | 0o440,
		Mtime: 1234567890123456789,
	}
}

func (f *fixture) addFiles(count, size int) (items []Item) {
	for i := range count {
		items = append(items, f.addFile(newDenseFile(size-i)))
	}
	return items
}

// observation is what an export has reported.
type observation struct {
	err             error
	errs            map[int]error // has a key for each item that is done
	equal           map[int]bool
	copied, skipped int64
}

func (f *fixture) export(ctx context.Context, items ...Item) *observation {
	var mu sync.Mutex
	o := &observation{errs: map[int]error{}, equal: map[int]bool{}}
	o.err = f.x.Export(ctx, items, Observer{
		Done: func(i int, equal bool, err error) {
			mu.Lock()
			defer mu.Unlock()

			if _, twice := o.errs[i]; twice {
				f.t.Errorf("item %d is done twice", i)
			}
			o.errs[i] = err
			o.equal[i] = equal
		},
		Advanced: func(_ int, bytes int64, skipped bool) {
			mu.Lock()
			defer mu.Unlock()

			if skipped {
				o.skipped += bytes
				return
			}
			o.copied += bytes
			if f.onCopied != nil {
				f.onCopied(o.copied)
			}
		},
	})
	return o
}

func (f *fixture) mustExport(items ...Item) *observation {
	f.t.Helper()
	o := f.export(f.t.Context(), items...)
	treetest.Must(f.t, o.err, errors.Join(slices.Collect(maps.Values(o.errs))...))

	var size int64
	for _, item := range items {
		size += item.Len
	}
	if len(o.errs) != len(items) || o.copied+o.skipped != size {
		f.t.Fatalf("%d items of %d bytes are reported as %+v", len(items), size, o)
	}
	return o
}

func (f *fixture) list() (all []store.Entry) {
	treetest.Must(f.t, f.x.dst.List(f.t.Context(), ".", func(page []store.Entry) { all = append(all, page...) }))
	return all
}

// checkStore verifies that the store has these items, and nothing else.
func (f *fixture) checkStore(items ...Item) {
	f.t.Helper()
	ctx := f.t.Context()
	if all := f.list(); len(all) != len(items) {
		f.t.Errorf("the store has %v, want %d items", all, len(items))
	}

	for _, item := range items {
		want := make([]byte, item.Len)
		_, err := f.files[item.File.Ino].ReadAt(ctx, want, item.Off)
		e, statErr := f.x.dst.Stat(ctx, item.Name)
		got, readErr := store.ReadAll(ctx, f.x.dst, item.Name)
		treetest.Must(f.t, err, statErr, readErr)

		if !bytes.Equal(got, want) || e.Mode != item.Mode || e.Mtime != item.Mtime {
			f.t.Errorf("%+v became %+v; equal contents: %v", item, e, bytes.Equal(got, want))
		}
	}
}

var exportTests = map[string]func(*testing.T, *fixture){
	"ranges":  testGeneratedRanges,
	"compare": testComparisons,
	"errors":  testItemErrors,
	"resume":  testResumeAfterBrokenSnapshot,
}

func TestExportToDirectory(t *testing.T) {
	for name, test := range exportTests {
		t.Run(name, func(t *testing.T) { test(t, newFixture(t, t.TempDir(), nil)) })
	}
}

func TestExportToS3(t *testing.T) {
	tier.Require(t, tier.E2E)
	endpoint, _ := s3server.Start(t)
	t.Setenv("AWS_ENDPOINT_URL_S3", endpoint)

	for name, test := range exportTests {
		t.Run(name, func(t *testing.T) { test(t, newFixture(t, store.S3Scheme+s3server.Bucket+"/"+name, nil)) })
	}
}

// generateFile returns a file with up to a few short extents.
func generateFile(rng *rand.Rand, size int64) *fakeFile {
	file := &fakeFile{size: size}
	for off := rng.Int64N(2) * rng.Int64N(size+1); off < size; {
		e := extent{off, treetest.RandomBytes(1 + rng.IntN(int(min(size-off, 100_000))))}
		file.extents = append(file.extents, e)
		off = e.end() + 1 + rng.Int64N(size)/4
	}
	return file
}

func testGeneratedRanges(t *testing.T, f *fixture) {
	rng := rand.New(rand.NewPCG(tier.Seed(t), 0))
	f.addWorker(nil)

	var items []Item
	for _, length := range []int64{0, 1, 5000, 300_000, store.SegmentBytes + 1, store.RangeBytes + 300_000} {
		before := rng.Int64N(length + 1)
		item := f.addFile(generateFile(rng, before+length+rng.Int64N(3)))
		item.Off = before
		item.Len = length
		items = append(items, item)
	}
	f.mustExport(items...)
	f.checkStore(items...)
}

func TestSplitAroundHoles(t *testing.T) {
	rng := rand.New(rand.NewPCG(tier.Seed(t), 0))
	for range 2000 {
		file := generateFile(rng, 1+rng.Int64N(100))
		src := &snapshotSource{reader: file, start: rng.Int64N(file.size)}
		size := 1 + rng.Int64N(file.size-src.start)
		step := 1 + rng.Int64N(20)
		got, err := src.splitAroundHoles(t.Context(), size, step)

		// The oracle looks at each byte.
		var want []part
		for off := int64(0); off < size; off += step {
			p := part{Off: off, Len: min(step, size-off)}
			for i := range p.Len {
				if data, _ := file.SeekData(t.Context(), src.start+off+i); data == src.start+off+i {
					p.dataBytes++
				}
			}
			if last := len(want) - 1; last >= 0 && want[last].dataBytes+p.dataBytes == 0 {
				want[last].Len += p.Len
			} else {
				want = append(want, p)
			}
		}
		if err != nil || !slices.Equal(got, want) {
			t.Fatalf("%v from %d in steps of %d: %v, %v, want %v", file, src.start, step, got, err, want)
		}
	}
}

func testComparisons(t *testing.T, f *fixture) {
	f.addWorker(nil)

	var stored []Item
	for _, size := range []int64{10, store.RangeBytes + 10} {
		endingWith := func(last byte) Item {
			return f.addFile(&fakeFile{size: size, extents: []extent{{size - 1, []byte{last}}}})
		}
		old := endingWith('a')
		f.mustExport(old)
		e, err := f.x.dst.Stat(t.Context(), old.Name)
		treetest.Must(t, err)

		same := endingWith('a')
		same.Compare = &e
		other := endingWith('b')
		other.Compare = &e
		if o := f.mustExport(same, other); !o.equal[0] || o.equal[1] || o.skipped != size {
			t.Errorf("size %d: %+v", size, o)
		}
		stored = append(stored, old, other)
	}
	f.checkStore(stored...)
}

func testItemErrors(t *testing.T, f *fixture) {
	w := f.addWorker(nil)
	causes := []error{snapshot.ErrOffline, snapshot.ErrLost, client.ErrUnavailable, syscall.ENOSPC}
	var items []Item
	for _, cause := range causes {
		for _, size := range []int64{1, store.RangeBytes + 1} {
			file := &fakeFile{size: size, extents: []extent{{0, []byte("a")}}, err: fmt.Errorf("read: %w", cause)}
			items = append(items, f.addFile(file))
		}
	}
	good := f.addFile(newDenseFile(100))

	o := f.export(t.Context(), append(items, good)...)
	for i := range items {
		if !errors.Is(o.errs[i], causes[i/2]) {
			t.Errorf("item %d: %v, want %v", i, o.errs[i], causes[i/2])
		}
	}
	if o.err != nil || o.copied != good.Len || w.copies.Load() == 0 {
		t.Errorf("%+v, with %d remote tasks", o, w.copies.Load())
	}
	f.checkStore(good)

	for _, bad := range []Item{{Name: "../x"}, {Name: "x", Len: 1}, {Name: "x", Off: -1}} {
		if o := f.export(t.Context(), bad); !errors.Is(o.err, fs.ErrInvalid) {
			t.Errorf("%+v: %v", bad, o.err)
		}
	}
}

func testResumeAfterBrokenSnapshot(t *testing.T, f *fixture) {
	f.addWorker(nil)
	const size = store.RangeBytes + 1
	file := &fakeFile{size: size, extents: []extent{{0, []byte("a")}, {size - 1, []byte("z")}}, errFrom: size - 1}
	interrupt := func(item Item) {
		file.err = snapshot.ErrBroken
		if o := f.export(t.Context(), item); !errors.Is(o.err, snapshot.ErrBroken) || len(o.errs) > 0 {
			t.Fatalf("%+v", o)
		}
		file.err = nil
	}

	resumed := f.addFile(file)
	interrupt(resumed)
	f.restart(nil)
	if o := f.mustExport(resumed); o.skipped != store.RangeBytes {
		t.Errorf("a successor has reused %d bytes, want the first range", o.skipped)
	}

	dropped := f.addFile(file)
	interrupt(dropped)
	f.mustExport()
	if o := f.mustExport(dropped); o.skipped != 0 {
		t.Errorf("%d bytes have survived an export that had no use for them", o.skipped)
	}
	f.checkStore(resumed, dropped)
}

func TestWorkersAreProbedOnceAndMayComeBack(t *testing.T) {
	f := newFixture(t, t.TempDir(), nil)
	var isDown atomic.Bool
	w := f.addWorker(func(*Task) error {
		if isDown.Load() {
			return errors.New("connection reset")
		}
		return nil
	})
	elsewhere := store.RawString(t.TempDir())
	unshared := f.addWorker(func(t *Task) error {
		t.Export = &store.Location{Path: elsewhere}
		return nil
	})

	var all []Item
	for i, step := range []struct {
		files      int
		down, used bool
		probes     int64
	}{
		{1, false, false, 0},
		{batchFiles + 1, false, true, 1},
		{1, false, false, 1},
		{batchFiles + 1, false, true, 1},
		{batchFiles + 1, true, false, 1},
		{batchFiles + 1, false, true, 2},
	} {
		isDown.Store(step.down)
		items := f.addFiles(step.files, 100)
		f.mustExport(items...)
		all = append(all, items...)

		if used := w.copies.Swap(0) > 0; used != step.used || w.probes.Load() != step.probes {
			t.Errorf("step %d: used %v after %d probes, want %+v", i, used, w.probes.Load(), step)
		}
	}
	if n := unshared.copies.Load(); n > 0 {
		t.Errorf("a worker with another directory got %d tasks", n)
	}
	f.checkStore(all...)
}

// A lost worker may still have a temporary file open, so that file must not get the item's name.
func TestLostWorkerIsFenced(t *testing.T) {
	f := newFixture(t, t.TempDir(), nil)
	held := make(chan *os.File, 1)
	f.addWorker(func(t *Task) error {
		if t.Op != opCopyRange {
			return nil
		}
		file, _ := os.OpenFile(path.Join(f.external, string(t.Pieces[0].Temp)), os.O_WRONLY, 0) // the write checks it
		held <- file
		return errors.New("connection reset")
	})

	item := f.addFile(&fakeFile{size: store.RangeBytes + 1}) // one hole, and so one task
	f.mustExport(item)
	file := <-held
	_, err := file.WriteString("late")
	treetest.Must(t, err, file.Close())

	f.checkStore(item)
	if n, reason := f.x.LostWorkers(); n != 1 || reason != "connection reset" {
		t.Errorf("LostWorkers = %d, %q", n, reason)
	}
}

// In these tests I/O takes no time, so all delays are those of the limiter.
const testRate = burstsPerSecond * burstUnit

func TestLimitIsSmooth(t *testing.T) {
	const total = 4 * testRate
	for _, counts := range [][]int{{1}, {4}, {128}, {2, 64}} {
		synctest.Test(t, func(t *testing.T) {
			f := newFixture(t, t.TempDir(), NewLimiter(testRate))
			var items []Item
			for _, count := range counts {
				items = append(items, f.addFiles(count, total/len(counts)/count)...)
			}

			start := time.Now()
			last := start
			f.onCopied = func(copied int64) {
				allowed := int64((time.Since(start) + maxCredit + time.Millisecond).Seconds() * testRate)
				hasPaused := time.Since(last) > 2*time.Second/burstsPerSecond
				if copied > allowed || copied < allowed-2*burstUnit || hasPaused {
					t.Errorf("%v files: %d bytes at %v, after %v", counts, copied, time.Since(start), time.Since(last))
				}
				last = time.Now()
			}
			f.mustExport(items...)
			f.checkStore(items...)
		})
	}
}

func TestLiftEndsAllWaits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		limiter := NewLimiter(1)
		f := newFixture(t, t.TempDir(), limiter)
		items := append(f.addFiles(2, testRate), f.addFiles(2, 10_000)...)

		// That is longer than a worker may go without progress.
		const delay = 2 * giveUpPings * pingInterval
		start := time.Now()
		time.AfterFunc(delay, limiter.Lift)
		f.mustExport(items...)
		if took := time.Since(start); took != delay {
			t.Errorf("took %v, want %v", took, delay)
		}
		f.checkStore(items...)
	})
}

func TestLimitChargesNeitherHolesNorResumedRanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, t.TempDir(), NewLimiter(testRate))
		dense := f.addFile(newDenseFile(4 * testRate))
		sparse := f.addFile(&fakeFile{size: 1 << 40, extents: []extent{{1 << 39, []byte("middle")}}})

		start := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		if o := f.export(ctx, dense); !errors.Is(o.err, ctx.Err()) || time.Since(start) != 3*time.Second {
			t.Fatalf("canceled export: %+v after %v", o, time.Since(start))
		}

		if o := f.mustExport(dense); o.skipped != 3*testRate {
			t.Errorf("reused %d bytes", o.skipped)
		}
		f.checkStore(dense)
		f.mustExport(sparse)
		if took := time.Since(start); took > 4*time.Second {
			t.Errorf("4 s worth of data took %v", took)
		}
	})
}

// BenchmarkExport measures the exporter and the destination, without a cluster.
func BenchmarkExport(b *testing.B) {
	file := newDenseFile(100)
	local := &executor{openSnapshot: func(snapmeta.File) snapshotReader { return file }}
	for _, count := range []int{1, 200_000} {
		b.Run(fmt.Sprint(count, "-files"), func(b *testing.B) {
			x, err := newExporter(local, store.Location{Path: store.RawString(b.TempDir())}, ExporterOptions{Dir: "."})
			if err != nil {
				b.Fatal(err)
			}
			defer x.Close()

			items := make([]Item, count)
			for i := range items {
				items[i] = Item{
					Name: strconv.Itoa(i), File: snapmeta.File{Size: file.size, Dense: true}, Len: file.size,
				}
			}
			check := func(_ int, _ bool, err error) {
				if err != nil {
					b.Error(err)
				}
			}
			for b.Loop() {
				check(0, false, x.Export(b.Context(), items, Observer{Done: check}))
			}
		})
	}
}
