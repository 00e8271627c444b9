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
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/memstore"
	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/internal/vfs/memfs"
)

// spyFS calls before ahead of every call that changes the file system. When before returns an error, the call has no effect.
type spyFS struct {
	vfs.FS
	before func() error
}

type spyFile struct {
	vfs.File
	before func() error
}

func (f spyFS) OpenFile(name string, flag int, perm fs.FileMode) (vfs.File, error) {
	if err := f.before(); err != nil {
		return nil, err
	}
	file, err := f.FS.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return spyFile{file, f.before}, nil
}

func (f spyFS) Rename(from, to string) error {
	if err := f.before(); err != nil {
		return err
	}
	return f.FS.Rename(from, to)
}

func (f spyFS) Remove(name string) error {
	if err := f.before(); err != nil {
		return err
	}
	return f.FS.Remove(name)
}

func (f spyFS) SyncDir(name string) error {
	if err := f.before(); err != nil {
		return err
	}
	return f.FS.SyncDir(name)
}

func (f spyFile) WriteAt(p []byte, off int64) (int, error) {
	if err := f.before(); err != nil {
		return 0, err
	}
	return f.File.WriteAt(p, off)
}

func (f spyFile) Truncate(size int64) error {
	if err := f.before(); err != nil {
		return err
	}
	return f.File.Truncate(size)
}

func (f spyFile) Sync() error {
	if err := f.before(); err != nil {
		return err
	}
	return f.File.Sync()
}

// digest returns a number for all that a store holds, versions included.
func digest(t testing.TB, s chunkstore.Store, seed maphash.Seed) uint64 {
	t.Helper()
	var h maphash.Hash
	h.SetSeed(seed)
	err := s.Walk(t.Context(), chunkstore.ID{}, func(i chunkstore.Info) error {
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

// change is one random change, to be done to a store and to its model.
type change func(ctx context.Context, s chunkstore.Store) error

func randomChange(rng *rand.Rand, version uint64) change { return changeOf(rng, 1, version) }

func changeOf(rng *rand.Rand, ino posix.Ino, version uint64) change {
	id := chunkstore.ID{Ino: ino, Index: rng.Uint64N(4)}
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
			return s.WriteAt(ctx, id, chunkstore.At(version), b.B[:n], off)
		}
	case k == 14:
		return func(ctx context.Context, s chunkstore.Store) error { return s.Remove(ctx, id) }
	case k < 17:
		return func(ctx context.Context, s chunkstore.Store) error {
			return found(s.Punch(ctx, id, chunkstore.At(version), off, n))
		}
	}
	return func(ctx context.Context, s chunkstore.Store) error {
		return found(s.Truncate(ctx, id, chunkstore.At(version), off))
	}
}

func found(err error) error {
	if errors.Is(err, chunkstore.ErrNotFound) {
		return nil
	}
	return err
}

// trial is a store on a disk that forgets, and what it has held since it was empty.
type trial struct {
	*testing.T
	hash    maphash.Seed
	disk    *memfs.FS
	store   *Store
	model   *memstore.Store
	changes []change
	cuts    atomic.Int64
	lives   atomic.Int64 // processes that were killed

	mu      sync.Mutex
	digests []uint64 // before the first change and after each
	synced  int      // changes before the last Sync that has returned
}

// rewind undoes all but the first changes, which are durable.
func (t *trial) rewind(changes int) {
	t.mu.Lock()
	t.changes, t.digests, t.synced = t.changes[:changes], t.digests[:changes+1], changes
	t.mu.Unlock()
	t.model = memstore.New(1 << 20)
	for _, c := range t.changes {
		if err := c(t.Context(), t.model); err != nil {
			t.Fatal(err)
		}
	}
}

// expect does a change to the model.
func (t *trial) expect(c change) {
	t.changes = append(t.changes, c)
	if err := c(t.Context(), t.model); err != nil {
		t.Fatal(err)
	}
	d := digest(t, t.model, t.hash)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.digests = append(t.digests, d)
}

func (t *trial) sync() error {
	err := t.store.Sync(t.Context())
	t.mu.Lock()
	defer t.mu.Unlock()
	t.synced = len(t.changes)
	return err
}

// floor returns how many changes no crash may undo.
func (t *trial) floor() int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.synced
}

// recover opens what a crash has left. It returns the store and after how many changes it had held the same.
func (t *trial) recover(fsys vfs.FS, floor int) (s *Store, changes int) {
	s, err := Open(Config{Dir: "store", MaxBytes: 1 << 20, stageSectors: 4, FS: fsys})
	if err != nil {
		t.Errorf("open: %v", err)
		return nil, 0
	}
	d := digest(t, s, t.hash)
	t.mu.Lock()
	defer t.mu.Unlock()
	changes = floor + slices.Index(t.digests[floor:], d)
	if changes < floor {
		t.Errorf("the store holds what it never held since change %d", floor)
	}
	t.cuts.Add(1)
	return s, changes
}

// restart kills the store and goes on with what recovers from a disk.
func (t *trial) restart(disk *memfs.FS, floor int) {
	t.lives.Add(1)
	_ = t.store.Close() // a dead process does not report
	s, changes := t.recover(t.spy(disk, uint64(t.lives.Load()), 0, t.floor), floor)
	if s == nil || t.Failed() {
		t.FailNow()
	}
	t.disk, t.store = disk, s
	t.rewind(changes)
}

// spy returns disk with a function that now and then looks at what a cut of the power would leave at that moment, and at what a
// second cut would leave while the store recovers from the first. floor returns how many changes must be found at least.
func (t *trial) spy(disk *memfs.FS, seed uint64, depth int, floor func() int) vfs.FS {
	var mu sync.Mutex
	rng, life := rand.New(rand.NewPCG(seed, 0)), t.lives.Load()
	return spyFS{disk, func() error {
		if depth == 0 && t.lives.Load() != life {
			return syscall.EIO // of a process that was killed
		}
		mu.Lock()
		hit, luck := rng.IntN(8) == 0, rng.Uint64N(4)*rng.Uint64()
		mu.Unlock()
		if !hit || depth == 2 || t.Failed() {
			return nil
		}
		changes := floor()
		left := disk.Crash(luck)
		if s, _ := t.recover(t.spy(left, luck, depth+1, func() int { return changes }), changes); s != nil {
			if err := s.Close(); err != nil {
				t.Errorf("close: %v", err)
			}
		}
		return nil
	}}
}

// TestPowerLoss cuts the power at random calls of the file system, while the store works and while it recovers. What is found
// afterwards must be all that the store held at one moment since the last Sync. Now and then the store goes on from there.
func TestPowerLoss(t *testing.T) {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	rng := rand.New(rand.NewPCG(seed, 0))
	w := trial{T: t, hash: maphash.MakeSeed(), disk: memfs.New(), model: memstore.New(1 << 20)}
	w.digests = []uint64{digest(t, w.model, w.hash)}
	w.store = open(t, Config{Dir: "store", MaxBytes: 1 << 20, stageSectors: 4, FS: w.spy(w.disk, seed, 0, w.floor)})
	for version := range uint64(250) {
		c := randomChange(rng, version)
		w.expect(c)
		err := c(t.Context(), w.store)
		switch rng.IntN(20) {
		case 0, 1, 2:
			err = errors.Join(err, w.sync())
		case 3:
			err = errors.Join(err, w.store.checkpoint())
		case 6, 7:
			err = errors.Join(err, w.store.unload())
		case 4:
			w.restart(w.disk.Crash(rng.Uint64()), w.synced)
		case 5:
			w.restart(w.disk, len(w.changes)) // killed: what was answered is there, though not yet durable
		}
		if err != nil || t.Failed() {
			t.Fatalf("change %d: %v", version, err)
		}
	}
	if err := w.store.Close(); err != nil {
		t.Error(err)
	}
	t.Logf("%d cuts", w.cuts.Load())
}

// A start after a loss of power may go by a log that lacks the last flush. What it says is in a sector must be there still.
func TestReplacedSectorsRest(t *testing.T) {
	var r rest
	r.add(run{disk: 7, count: 1})
	for flush := 1; flush <= 3; flush++ {
		r.seal()
		if free := r.ripe(); (len(free) > 0) != (flush == 2) {
			t.Errorf("flush %d lets %v be used again, want that of the second", flush, free)
		}
	}
}

// lives is a store that goes from one process to the next.
type lives struct {
	*testing.T
	rng     *rand.Rand
	hash    maphash.Seed
	disk    *memfs.FS
	model   *memstore.Store
	version uint64
}

func newLives(t *testing.T) *lives {
	seed := rand.Uint64()
	t.Logf("seed %d", seed)
	return &lives{T: t, rng: rand.New(rand.NewPCG(seed, 0)), hash: maphash.MakeSeed(), disk: memfs.New(), model: memstore.New(1 << 20)}
}

// live changes the store until something fails, and looks whether the next process finds every change that was answered.
func (l *lives) live(fsys vfs.FS) {
	l.Helper()
	s, err := Open(Config{Dir: "store", MaxBytes: 1 << 20, stageSectors: 4, FS: fsys})
	var last change
	for ; err == nil && l.version < 1e6; l.version++ {
		last = randomChange(l.rng, l.version)
		if err = last(l.Context(), s); err == nil {
			err = last(l.Context(), l.model)
		}
		if err == nil && l.rng.IntN(10) == 0 {
			last, err = nil, errors.Join(s.checkpoint(), s.unload())
		}
	}
	if s != nil {
		_ = s.Close() // a dead process does not report
	}
	for _, name := range failpoint.Names() {
		must(l, failpoint.Set(name, ""))
	}
	s = open(l, Config{Dir: "store", MaxBytes: 1 << 20, stageSectors: 4, FS: l.disk})
	got := digest(l, s, l.hash)
	if got != digest(l, l.model, l.hash) && last != nil {
		must(l, last(l.Context(), l.model)) // it may have been done without an answer
	}
	if got != digest(l, l.model, l.hash) {
		l.Fatal("an answered change is lost")
	}
	must(l, s.Close())
}

// TestKill ends the store at random calls of the file system.
func TestKill(t *testing.T) {
	l := newLives(t)
	for range 60 {
		var calls atomic.Int64
		calls.Store(l.rng.Int64N(60))
		l.live(spyFS{l.disk, func() error {
			if calls.Add(-1) < 0 {
				return syscall.EIO
			}
			return nil
		}})
	}
}

// TestFailpoints has every step fail that the store names.
func TestFailpoints(t *testing.T) {
	l := newLives(t)
	for _, name := range failpoint.Names() {
		for range 3 {
			must(t, failpoint.Set(name, fmt.Sprintf("%d*off->error(EIO)", l.rng.IntN(5))))
			l.live(l.disk)
		}
	}
}

// TestEverythingAtOnce has several change chunks of their own, on the same few disk sectors, while the store rearranges itself.
func TestEverythingAtOnce(t *testing.T) {
	hash, disk, model := maphash.MakeSeed(), memfs.New(), memstore.New(4<<20)
	cfg := Config{Dir: "store", MaxBytes: 4 << 20, stageSectors: 16, FS: disk}
	s := open(t, cfg)
	var working, tidying sync.WaitGroup
	for w := range 6 {
		working.Go(func() {
			rng := rand.New(rand.NewPCG(rand.Uint64(), 0))
			for version := range uint64(150) {
				do := changeOf(rng, posix.Ino(w), version)
				if err := errors.Join(do(t.Context(), s), do(t.Context(), model)); err != nil {
					t.Errorf("change %d: %v", version, err)
				}
			}
		})
	}
	done := make(chan struct{})
	for _, job := range []func() error{s.unload, s.checkpoint, func() error { return s.Sync(t.Context()) }} {
		tidying.Go(func() {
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
	working.Wait()
	close(done)
	tidying.Wait()
	want := digest(t, model, hash)
	if digest(t, s, hash) != want {
		t.Error("the store does not hold what was written")
	}
	must(t, s.Close())
	if s = open(t, cfg); digest(t, s, hash) != want {
		t.Error("the store does not hold what was written after a restart")
	}
	must(t, s.Close())
}
