package extent

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"io"
	"io/fs"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/memstore"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/test/support/tier"
)

// hookFS calls before ahead of every mutating file system call. If before returns an error, the
// call fails without effect.
type hookFS struct {
	vfs.FS
	before func() error
}

type hookFile struct {
	vfs.File
	before func() error
}

func (f hookFS) OpenFile(name string, flag int, perm fs.FileMode) (vfs.File, error) {
	if err := f.before(); err != nil {
		return nil, err
	}
	file, err := f.FS.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return hookFile{file, f.before}, nil
}

func (f hookFS) Rename(from, to string) error {
	if err := f.before(); err != nil {
		return err
	}
	return f.FS.Rename(from, to)
}

func (f hookFS) Remove(name string) error {
	if err := f.before(); err != nil {
		return err
	}
	return f.FS.Remove(name)
}

func (f hookFS) SyncDir(name string) error {
	if err := f.before(); err != nil {
		return err
	}
	return f.FS.SyncDir(name)
}

func (f hookFile) WriteAt(p []byte, off int64) (int, error) {
	if err := f.before(); err != nil {
		return 0, err
	}
	return f.File.WriteAt(p, off)
}

func (f hookFile) Truncate(size int64) error {
	if err := f.before(); err != nil {
		return err
	}
	return f.File.Truncate(size)
}

func (f hookFile) Sync() error {
	if err := f.before(); err != nil {
		return err
	}
	return f.File.Sync()
}

// tinyConfig describes a store that destages sectors and spills checksums all the time.
func tinyConfig(fsys vfs.FS) Config {
	return Config{Dir: "store", MaxBytes: 1 << 20, stageSectors: 4, spillSectors: 2, ResidentGroups: 1, FS: fsys}
}

// digest hashes the contents and versions of all chunks in a store.
func digest(t testing.TB, s chunkstore.Store, seed maphash.Seed) uint64 {
	t.Helper()
	var h maphash.Hash
	h.SetSeed(seed)
	err := s.Walk(t.Context(), chunkmeta.ID{}, func(i chunkmeta.Info) error {
		fmt.Fprintln(&h, i.ID, i.Version, i.Length, i.Bytes)
		b := bufpool.Get(int(i.Length) + 1)
		defer b.Release()
		n, err := s.ReadAt(t.Context(), i.ID, b.B, 0)
		h.Write(b.B[:n])
		if !errors.Is(err, io.EOF) {
			return err
		}
		return nil
	})
	if err != nil {
		t.Errorf("walk: %v", err)
	}
	return h.Sum64()
}

// testOp is a random mutation that is applied to both a store and its model.
type testOp func(ctx context.Context, s chunkstore.Store) error

func randomOp(rng *rand.Rand, version uint64) testOp { return randomOpOn(rng, 1, version) }

func randomOpOn(rng *rand.Rand, ino posix.Ino, version uint64) testOp {
	id := chunkmeta.ID{Ino: ino, Index: rng.Uint64N(4)}
	off, n := rng.Int64N(20*sectorBytes), rng.Int64N(8*sectorBytes)
	if rng.IntN(2) == 0 {
		off, n = off/sectorBytes*sectorBytes, n/sectorBytes*sectorBytes
	}
	switch k := rng.IntN(20); {
	case k < 14:
		return func(ctx context.Context, s chunkstore.Store) error {
			b := bufpool.Get(int(n) + 1)
			defer b.Release()
			for i := range b.B {
				b.B[i] = byte(i>>8) + byte(version)
			}
			return s.WriteAt(ctx, id, chunkmeta.AtVersion(version), b.B[:n], off)
		}
	case k == 14:
		return func(ctx context.Context, s chunkstore.Store) error { return s.Remove(ctx, id) }
	case k < 17:
		return func(ctx context.Context, s chunkstore.Store) error {
			return ignoreNotFound(s.Punch(ctx, id, chunkmeta.AtVersion(version), off, n))
		}
	}
	return func(ctx context.Context, s chunkstore.Store) error {
		return ignoreNotFound(s.Truncate(ctx, id, chunkmeta.AtVersion(version), off))
	}
}

func ignoreNotFound(err error) error {
	if errors.Is(err, chunkstore.ErrNotFound) {
		return nil
	}
	return err
}

// powerLossTest holds a store on a simulated disk and the digest of every state it has been in.
type powerLossTest struct {
	*testing.T
	hash       maphash.Seed
	disk       *memfs.FS
	store      *Store
	model      *memstore.Store
	ops        []testOp
	recoveries atomic.Int64
	restarts   atomic.Int64 // number of simulated process restarts

	mu      sync.Mutex
	digests []uint64 // initial state, then the state after each mutation
	synced  int      // number of mutations covered by the last Sync
}

// rewind rolls the model back to the given number of mutations and marks those durable.
func (t *powerLossTest) rewind(changes int) {
	t.mu.Lock()
	t.ops, t.digests, t.synced = t.ops[:changes], t.digests[:changes+1], changes
	t.mu.Unlock()
	t.model = memstore.New(1 << 20)
	for _, c := range t.ops {
		if err := c(t.Context(), t.model); err != nil {
			t.Fatal(err)
		}
	}
}

// applyToModel applies a mutation to the model and records the resulting digest.
func (t *powerLossTest) applyToModel(c testOp) {
	t.ops = append(t.ops, c)
	if err := c(t.Context(), t.model); err != nil {
		t.Fatal(err)
	}
	d := digest(t, t.model, t.hash)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.digests = append(t.digests, d)
}

func (t *powerLossTest) sync() error {
	err := t.store.Sync(t.Context())
	t.mu.Lock()
	defer t.mu.Unlock()
	t.synced = len(t.ops)
	return err
}

// durableCount returns the number of mutations that must survive any crash.
func (t *powerLossTest) durableCount() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.synced
}

// recover opens a crashed store and returns it with the number of mutations that its state
// reflects.
func (t *powerLossTest) recover(fsys vfs.FS, floor int) (s *Store, changes int) {
	s, err := Open(tinyConfig(fsys))
	if err != nil {
		t.Errorf("open: %v", err)
		return nil, 0
	}
	d := digest(t, s, t.hash)
	t.mu.Lock()
	defer t.mu.Unlock()
	changes = floor + slices.Index(t.digests[floor:], d)
	if changes < floor {
		t.Errorf("recovered state matches no state since mutation %d", floor)
	}
	t.recoveries.Add(1)
	return s, changes
}

// restart kills the store and replaces it with the one recovered from disk.
func (t *powerLossTest) restart(disk *memfs.FS, floor int) {
	t.restarts.Add(1)
	_ = t.store.Close() // errors are expected: the process is considered dead
	s, changes := t.recover(t.injectPowerLoss(disk, uint64(t.restarts.Load()), 0, t.durableCount), floor)
	if s == nil || t.Failed() {
		t.FailNow()
	}
	t.disk, t.store = disk, s
	t.rewind(changes)
}

// injectPowerLoss wraps disk so that random calls verify recovery from a power loss at that point,
// and from a second one during that recovery. floor returns the number of mutations that must
// survive.
func (t *powerLossTest) injectPowerLoss(disk *memfs.FS, seed uint64, depth int, floor func() int) vfs.FS {
	var mu sync.Mutex
	rng, incarnation := rand.New(rand.NewPCG(seed, 0)), t.restarts.Load()
	return hookFS{disk, func() error {
		if depth == 0 && t.restarts.Load() != incarnation {
			return syscall.EIO // the calling process has been killed
		}
		mu.Lock()
		hit, crashSeed := rng.IntN(8) == 0, rng.Uint64N(4)*rng.Uint64()
		mu.Unlock()
		if !hit || depth == 2 || t.Failed() {
			return nil
		}
		changes := floor()
		crashed := disk.Crash(crashSeed)
		if s, _ := t.recover(t.injectPowerLoss(crashed, crashSeed, depth+1, func() int { return changes }),
			changes); s != nil {
			if err := s.Close(); err != nil {
				t.Errorf("close: %v", err)
			}
		}
		return nil
	}}
}

// TestPowerLoss simulates power loss at random file system calls, during both operation and
// recovery. The recovered state must equal some state since the last Sync. Occasionally the test
// continues from the recovered state.
func TestPowerLoss(t *testing.T) {
	seed := tier.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	w := powerLossTest{T: t, hash: maphash.MakeSeed(), disk: memfs.New(), model: memstore.New(1 << 20)}
	w.digests = []uint64{digest(t, w.model, w.hash)}
	w.store = open(t, tinyConfig(w.injectPowerLoss(w.disk, seed, 0, w.durableCount)))
	for version := range uint64(250) {
		c := randomOp(rng, version)
		w.applyToModel(c)
		err := c(t.Context(), w.store)
		switch rng.IntN(20) {
		case 0, 1, 2:
			err = errors.Join(err, w.sync())
		case 3:
			err = errors.Join(err, w.store.checkpoint())
		case 6, 7:
			err = errors.Join(err, w.store.destage(), w.store.spill())
		case 4:
			w.restart(w.disk.Crash(rng.Uint64()), w.synced)
		case 5:
			w.restart(w.disk, len(w.ops)) // process crash: all acknowledged mutations survive
		}
		if err != nil || t.Failed() {
			t.Fatalf("mutation %d: %v", version, err)
		}
	}
	if err := w.store.Close(); err != nil {
		t.Error(err)
	}
	t.Logf("%d recoveries verified", w.recoveries.Load())
}

// Recovery may see a journal that lacks the last flush, so the sectors it references must not have
// been reused yet.
func TestReplacedSectorsFreedAfterTwoFlushes(t *testing.T) {
	var r deferredFree
	r.add(run{disk: 7, count: 1})
	for flush := 1; flush <= 3; flush++ {
		r.sealBatch()
		if free := r.reclaim(); (len(free) > 0) != (flush == 2) {
			t.Errorf("flush %d reclaimed %v, want sectors reclaimed by flush 2 only", flush, free)
		}
	}
}

// crashTest carries a store's disk and its model across simulated process crashes.
type crashTest struct {
	*testing.T
	rng     *rand.Rand
	hash    maphash.Seed
	disk    *memfs.FS
	model   *memstore.Store
	version uint64
}

func newCrashTest(t *testing.T) *crashTest {
	seed := tier.Seed(t)
	return &crashTest{
		T: t, rng: rand.New(rand.NewPCG(seed, 0)), hash: maphash.MakeSeed(), disk: memfs.New(),
		model: memstore.New(1 << 20),
	}
}

// runUntilCrash mutates the store until an operation fails, then reopens it and checks that every
// acknowledged mutation survived.
func (l *crashTest) runUntilCrash(fsys vfs.FS) {
	l.Helper()
	s, err := Open(tinyConfig(fsys))
	var last testOp
	for ; err == nil && l.version < 1e6; l.version++ {
		last = randomOp(l.rng, l.version)
		if err = last(l.Context(), s); err == nil {
			err = last(l.Context(), l.model)
		}
		if err == nil && l.rng.IntN(10) == 0 {
			last, err = nil, errors.Join(s.checkpoint(), s.destage())
		}
	}
	if s != nil {
		_ = s.Close() // errors are expected: the process is considered dead
	}
	if failpoint.Enabled {
		for _, name := range failpoint.Names() {
			must(l, failpoint.Set(name, ""))
		}
	}
	s = open(l, tinyConfig(l.disk))
	got := digest(l, s, l.hash)
	if got != digest(l, l.model, l.hash) && last != nil {
		must(l, last(l.Context(), l.model)) // it may have been applied but not acknowledged
	}
	if got != digest(l, l.model, l.hash) {
		l.Fatal("acknowledged mutation lost")
	}
	must(l, s.Close())
}

// TestKill crashes the store at random file system calls.
func TestKill(t *testing.T) {
	l := newCrashTest(t)
	for range 60 {
		var calls atomic.Int64
		calls.Store(l.rng.Int64N(60))
		l.runUntilCrash(hookFS{l.disk, func() error {
			if calls.Add(-1) < 0 {
				return syscall.EIO
			}
			return nil
		}})
	}
}

// TestFailpoints injects an error at each of the store's failpoints.
func TestFailpoints(t *testing.T) {
	if !failpoint.Enabled {
		t.Skip("requires the failpoints build tag")
	}
	l := newCrashTest(t)
	for _, name := range failpoint.Names() {
		if !strings.HasPrefix(name, "chunk.") { // another package's would never fire
			continue
		}
		for range 3 {
			must(t, failpoint.Set(name, fmt.Sprintf("%d*off->error(EIO)", l.rng.IntN(5))))
			l.runUntilCrash(l.disk)
		}
	}
}

// TestConcurrentMaintenance runs writers on separate chunks of a small store, so that sectors are
// reused, concurrently with destaging, spilling, checkpoints and flushes.
func TestConcurrentMaintenance(t *testing.T) {
	hash, disk, model := maphash.MakeSeed(), memfs.New(), memstore.New(4<<20)
	cfg := Config{Dir: "store", MaxBytes: 4 << 20, stageSectors: 16, spillSectors: 2, ResidentGroups: 1, FS: disk}
	s := open(t, cfg)
	var workers, background sync.WaitGroup
	for w := range 6 {
		workers.Go(func() {
			rng := rand.New(rand.NewPCG(tier.Seed(t), 0))
			for version := range uint64(150) {
				do := randomOpOn(rng, posix.Ino(w), version)
				if err := errors.Join(do(t.Context(), s), do(t.Context(), model)); err != nil {
					t.Errorf("mutation %d: %v", version, err)
				}
			}
		})
	}
	done := make(chan struct{})
	for _, job := range []func() error{s.destage, s.checkpoint, func() error { return s.Sync(t.Context()) }} {
		background.Go(func() {
			for {
				select {
				case <-done:
					return
				default:
				}
				if err := job(); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	workers.Wait()
	close(done)
	background.Wait()
	want := digest(t, model, hash)
	if digest(t, s, hash) != want {
		t.Error("store differs from the model")
	}
	must(t, s.Close())
	s = open(t, cfg)
	if digest(t, s, hash) != want {
		t.Error("store differs from the model after a restart")
	}
	must(t, s.Close())
}

// While a staged sector is overwritten, both its old and its new slot can be selected for one batch.
func TestDestageSectorListedTwice(t *testing.T) {
	s := open(t, Config{Dir: "store", MaxBytes: 1 << 20, stageSectors: 16, FS: memfs.New()})
	must(t, s.WriteAt(t.Context(), chunkmeta.ID{}, chunkmeta.Stamp{}, []byte("staged"), 0))
	staged := destageCandidate{run: s.index.get(chunkmeta.ID{}).runs[0]}
	if !staged.run.staged() {
		t.Fatal("the write was not staged")
	}
	replaced := staged
	replaced.run.disk++
	must(t, s.destageBatch([]destageCandidate{staged, replaced}))
	if s.index.get(chunkmeta.ID{}).runs[0].staged() {
		t.Error("the sector is still staged")
	}
	must(t, s.Close())
}
