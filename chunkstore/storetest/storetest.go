// Package storetest holds what every [chunkstore.Store] promises, as tests.
package storetest

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/posix"
)

const sector = chunkstore.SectorBytes

// Harness makes stores of one implementation.
type Harness struct {
	// Open returns an empty store for at most maxBytes of chunks. The suite closes it.
	Open func(t testing.TB, maxBytes int64) chunkstore.Store
	// Reopen closes s and opens what it left behind. Nil when nothing outlives a store.
	Reopen func(t testing.TB, s chunkstore.Store) chunkstore.Store
	// Damage changes a bit of the medium under byte off of chunk id. Nil when the medium has no checksums.
	Damage func(t testing.TB, s chunkstore.Store, id chunkstore.ID, off int64)
}

// Run holds the implementation to every promise.
func Run(t *testing.T, h Harness) {
	for _, tt := range []struct {
		name string
		test func(*testing.T, Harness)
	}{
		{"Missing", testMissing},
		{"Ranges", testRanges},
		{"ReadWrite", testReadWrite},
		{"Describe", testDescribe},
		{"Model", testModel},
		{"Walk", testWalk},
		{"WalkChanging", testWalkChanging},
		{"Full", testFull},
		{"AtomicSectors", testAtomicSectors},
		{"DisjointWriters", testDisjointWriters},
		{"Fresh", testFresh},
		{"Cancelled", testCancelled},
		{"Past", testPast},
		{"Reopen", testReopen},
		{"Damage", testDamage},
	} {
		t.Run(tt.name, func(t *testing.T) { tt.test(t, h) })
	}
}

// open returns an empty store that is closed when the test ends.
func open(t testing.TB, h Harness, maxBytes int64) chunkstore.Store {
	t.Helper()
	s := h.Open(t, maxBytes)
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	})
	return s
}

func id(ino posix.Ino, index uint64) chunkstore.ID { return chunkstore.ID{Ino: ino, Index: index} }

func fill(n int, b byte) []byte { return bytes.Repeat([]byte{b}, n) }

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// wantData reads all of a chunk and a byte more.
func wantData(t testing.TB, s chunkstore.Store, id chunkstore.ID, want []byte) {
	t.Helper()
	got := fill(len(want)+1, 0xee)
	n, err := s.ReadAt(t.Context(), id, got, 0)
	if n != len(want) || !errors.Is(err, io.EOF) {
		t.Fatalf("ReadAt(%s) = %d, %v, want %d, EOF", id, n, err, len(want))
	}
	if i := mismatch(got[:n], want); i >= 0 {
		t.Fatalf("ReadAt(%s): byte %d is %#x, want %#x", id, i, got[i], want[i])
	}
}

func mismatch(a, b []byte) int {
	if bytes.Equal(a, b) {
		return -1
	}
	for i := range a {
		if a[i] != b[i] {
			return i
		}
	}
	return -1
}

func testMissing(t *testing.T, h Harness) {
	s, ctx, no := open(t, h, 1<<20), t.Context(), id(7, 1)
	must(t, s.WriteAt(ctx, id(7, 2), chunkstore.At(1), []byte("neighbour"), 0))
	_, readErr := s.ReadAt(ctx, no, make([]byte, 1), 0)
	_, statErr := s.Stat(ctx, no)
	_, mapErr := s.Extents(ctx, no, 0, 1)
	for op, err := range map[string]error{
		"ReadAt": readErr, "Stat": statErr, "Extents": mapErr,
		"Truncate": s.Truncate(ctx, no, chunkstore.At(1), 5), "Punch": s.Punch(ctx, no, chunkstore.At(1), 0, 5),
	} {
		if !errors.Is(err, chunkstore.ErrNotFound) {
			t.Errorf("%s of a missing chunk: %v, want %v", op, err, chunkstore.ErrNotFound)
		}
	}
	if err := s.Remove(ctx, no); err != nil {
		t.Errorf("Remove of a missing chunk: %v", err)
	}
	if u := s.Usage(); u.Chunks != 1 {
		t.Errorf("%d chunks, want 1", u.Chunks)
	}
}

func testRanges(t *testing.T, h Harness) {
	s, c := open(t, h, 1<<20), id(1, 0)
	must(t, s.WriteAt(t.Context(), c, chunkstore.At(1), []byte("x"), 0))
	for _, tt := range []struct {
		name   string
		off, n int64
		size   int64 // for Truncate
		want   syscall.Errno
	}{
		{"before the start", -1, 1, -1, syscall.EINVAL},
		{"beyond the greatest length", chunkstore.LengthMax, 1, chunkstore.LengthMax + 1, syscall.EFBIG},
		{"the end overflows", 1<<63 - 1, 1, 1<<63 - 1, syscall.EFBIG},
	} {
		t.Run(tt.name, func(t *testing.T) {
			_, readErr := s.ReadAt(t.Context(), c, make([]byte, tt.n), tt.off)
			_, mapErr := s.Extents(t.Context(), c, tt.off, tt.n)
			for op, err := range map[string]error{
				"ReadAt": readErr, "Extents": mapErr,
				"WriteAt":  s.WriteAt(t.Context(), c, chunkstore.At(2), make([]byte, tt.n), tt.off),
				"Punch":    s.Punch(t.Context(), c, chunkstore.At(2), tt.off, tt.n),
				"Truncate": s.Truncate(t.Context(), c, chunkstore.At(2), tt.size),
			} {
				if !errors.Is(err, tt.want) {
					t.Errorf("%s(%d, %d): %v, want %v", op, tt.off, tt.n, err, tt.want)
				}
			}
		})
	}
	if err := s.Punch(t.Context(), c, chunkstore.At(2), 0, -1); !errors.Is(err, syscall.EINVAL) {
		t.Errorf("Punch of -1 bytes: %v, want EINVAL", err)
	}
	wantData(t, s, c, []byte("x"))
}

func testReadWrite(t *testing.T, h Harness) {
	s, ctx, c := open(t, h, 1<<20), t.Context(), id(1, 0)
	must(t, s.WriteAt(ctx, c, chunkstore.At(1), nil, 0))
	wantData(t, s, c, nil)
	must(t, s.WriteAt(ctx, c, chunkstore.At(2), []byte("hello"), sector-2))
	want := append(make([]byte, sector-2), "hello"...)
	wantData(t, s, c, want)

	p := fill(5, 0xee)
	if n, err := s.ReadAt(ctx, c, p, sector-2); n != 5 || err != nil {
		t.Errorf("ReadAt up to the end = %d, %v, want 5, nil", n, err)
	}
	if n, err := s.ReadAt(ctx, c, p, int64(len(want))); n != 0 || !errors.Is(err, io.EOF) {
		t.Errorf("ReadAt at the end = %d, %v, want 0, EOF", n, err)
	}
	if n, err := s.ReadAt(ctx, c, nil, 0); n != 0 || err != nil {
		t.Errorf("ReadAt of nothing = %d, %v, want 0, nil", n, err)
	}
	must(t, s.Remove(ctx, c))
	if _, err := s.Stat(ctx, c); !errors.Is(err, chunkstore.ErrNotFound) {
		t.Errorf("Stat after Remove: %v", err)
	}
	must(t, s.WriteAt(ctx, c, chunkstore.At(3), []byte("!"), 4))
	wantData(t, s, c, []byte("\x00\x00\x00\x00!"))
}

func testDescribe(t *testing.T, h Harness) {
	s, ctx, c := open(t, h, 1<<20), t.Context(), id(9, 3)
	must(t, s.WriteAt(ctx, c, chunkstore.At(41), fill(10, 1), 3*sector))
	first, err := s.Stat(ctx, c)
	must(t, err)
	if first.ID != c || first.Version != 41 || first.Length != 3*sector+10 || first.Bytes != sector || first.Mtime == 0 {
		t.Errorf("Stat = %+v", first)
	}
	must(t, s.WriteAt(ctx, c, chunkstore.At(42), fill(sector, 1), 0))
	must(t, s.WriteAt(ctx, c, chunkstore.At(40), fill(2, 1), sector-1)) // versions are the caller's; the last one counts
	second, err := s.Stat(ctx, c)
	must(t, err)
	if second.Version != 40 || second.Bytes != 3*sector || second.Mtime < first.Mtime {
		t.Errorf("Stat = %+v", second)
	}
	for _, tt := range []struct {
		off, n int64
		want   []chunkstore.Extent
	}{
		{0, 1 << 30, []chunkstore.Extent{{Off: 0, Len: 2 * sector}, {Off: 3 * sector, Len: 10}}},
		{100, sector, []chunkstore.Extent{{Off: 100, Len: sector}}},
		{2 * sector, sector, nil},
		{4 * sector, sector, nil},
		{0, 0, nil},
	} {
		if got, err := s.Extents(ctx, c, tt.off, tt.n); err != nil || !slices.Equal(got, tt.want) {
			t.Errorf("Extents(%d, %d) = %v, %v, want %v", tt.off, tt.n, got, err, tt.want)
		}
	}
	if u := s.Usage(); u.Used != 3*sector || u.Chunks != 1 || u.Capacity <= 0 || u.Capacity > 1<<20 {
		t.Errorf("Usage = %+v", u)
	}
}

func testCancelled(t *testing.T, h Harness) {
	s, c := open(t, h, 1<<20), id(1, 0)
	must(t, s.WriteAt(t.Context(), c, chunkstore.At(1), []byte("kept"), 0))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, readErr := s.ReadAt(ctx, c, make([]byte, 1), 0)
	for op, err := range map[string]error{
		"ReadAt": readErr, "WriteAt": s.WriteAt(ctx, c, chunkstore.At(2), []byte("lost"), 0), "Truncate": s.Truncate(ctx, c, chunkstore.At(2), 0),
		"Remove": s.Remove(ctx, c), "Sync": s.Sync(ctx), "Walk": s.Walk(ctx, id(0, 0), func(chunkstore.Info) error { return nil }),
	} {
		if !errors.Is(err, context.Canceled) {
			t.Errorf("%s with an ended context: %v", op, err)
		}
	}
	wantData(t, s, c, []byte("kept"))
}

func testReopen(t *testing.T, h Harness) {
	if h.Reopen == nil {
		t.Skip("nothing outlives this store")
	}
	s, ctx := h.Open(t, 4<<20), t.Context()
	for i := range uint64(20) {
		must(t, s.WriteAt(ctx, id(1, i), chunkstore.At(i), fill(int(i)*1000+1, byte(i)), int64(i)))
	}
	must(t, s.Remove(ctx, id(1, 3)))
	must(t, s.Truncate(ctx, id(1, 4), chunkstore.At(77), 100))
	before := list(t, s, id(0, 0))
	s = h.Reopen(t, s)
	defer func() { must(t, s.Close()) }()
	if after := list(t, s, id(0, 0)); !slices.Equal(before, after) {
		t.Errorf("after opening again:\n%v\nwant:\n%v", after, before)
	}
	for i := uint64(5); i < 20; i++ {
		wantData(t, s, id(1, i), append(make([]byte, i), fill(int(i)*1000+1, byte(i))...))
	}
}

func testDamage(t *testing.T, h Harness) {
	if h.Damage == nil {
		t.Skip("this medium has no checksums")
	}
	s, ctx, c := open(t, h, 4<<20), t.Context(), id(1, 0)
	want := fill(10*sector, 5)
	must(t, s.WriteAt(ctx, c, chunkstore.At(1), want, 0))
	must(t, s.Sync(ctx))
	h.Damage(t, s, c, 6*sector+17)
	got := make([]byte, len(want))
	n, err := s.ReadAt(ctx, c, got, 100)
	var damage *chunkstore.DamageError
	if !errors.Is(err, chunkstore.ErrCorrupt) || !errors.As(err, &damage) {
		t.Fatalf("ReadAt over a damaged sector: %v, want %v", err, chunkstore.ErrCorrupt)
	}
	if damage.ID != c || damage.Range != (chunkstore.Extent{Off: 6 * sector, Len: sector}) {
		t.Errorf("damage = %+v", damage)
	}
	if n > 6*sector-100 || !bytes.Equal(got[:n], want[:n]) {
		t.Errorf("ReadAt returned %d bytes, of which the good ones end at %d", n, 6*sector-100)
	}
	for _, off := range []int64{0, 7 * sector} {
		if n, err := s.ReadAt(ctx, c, got[:3*sector], off); n != 3*sector || err != nil {
			t.Errorf("ReadAt beside the damage = %d, %v", n, err)
		}
	}
	must(t, s.WriteAt(ctx, c, chunkstore.At(2), fill(sector, 6), 6*sector))
	copy(want[6*sector:], fill(sector, 6))
	wantData(t, s, c, want)
}

// testPast changes a chunk for clients: it remembers that, also when it is opened again, until it is deleted.
func testPast(t *testing.T, h Harness) {
	s, ctx, chunk := h.Open(t, 1<<20), t.Context(), id(1, 1)
	defer func() { must(t, s.Close()) }()
	asked := func(number uint64) chunkstore.Stamp {
		return chunkstore.Stamp{Version: number, Past: &chunkstore.Past{Tickets: []chunkstore.Ticket{{Client: 7, Number: number, Done: 1}}}}
	}
	must(t, s.WriteAt(ctx, chunk, asked(4), fill(5, 1), 0))
	must(t, s.WriteAt(ctx, chunk, chunkstore.Stamp{Version: 1, Past: asked(1).Past.Whole()}, fill(5000, 1), 0)) // which takes that back
	must(t, s.Punch(ctx, chunk, asked(2), 0, 10))
	must(t, s.Truncate(ctx, chunk, asked(3), 100))
	must(t, s.WriteAt(ctx, chunk, chunkstore.At(4), fill(5, 1), 0))
	for range 2 {
		info, err := s.Stat(ctx, chunk)
		must(t, err)
		for n := uint64(1); n <= 4; n++ {
			want := chunkstore.Applied
			if n == 4 {
				want = chunkstore.Fresh
			}
			if got := info.Past.Find(chunkstore.Ticket{Client: 7, Number: n}); got != want {
				t.Errorf("change %d: %d, want %d", n, got, want)
			}
		}
		if h.Reopen != nil {
			s = h.Reopen(t, s)
		}
	}
	must(t, s.Remove(ctx, chunk))
	must(t, s.WriteAt(ctx, chunk, chunkstore.At(1), nil, 0))
	if info, err := s.Stat(ctx, chunk); err != nil || info.Past != nil {
		t.Errorf("made anew: %+v, %v", info, err)
	}
}
