// Package storetest is the conformance suite for implementations of [chunkstore.Store].
package storetest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/posix"
)

const sector = chunkmeta.SectorBytes

// Harness adapts a Store implementation to the suite.
type Harness struct {
	// Open returns an empty store with a capacity of maxBytes. The suite closes it.
	Open func(t testing.TB, maxBytes int64) chunkstore.Store
	// Reopen closes s and opens it again. It is nil for non-persistent stores.
	Reopen func(t testing.TB, s chunkstore.Store) chunkstore.Store
	// Corrupt flips a bit in the stored copy of byte off of the chunk. It is nil for stores without
	// checksums.
	Corrupt func(t testing.TB, s chunkstore.Store, id chunkmeta.ID, off int64)
}

// Run runs all conformance tests as subtests of t.
func Run(t *testing.T, h Harness) {
	for _, tt := range []struct {
		name string
		test func(*testing.T, Harness)
	}{
		{"Missing", testMissing},
		{"Ranges", testRanges},
		{"ReadWrite", testReadWrite},
		{"Attributes", testAttributes},
		{"Model", testModel},
		{"Walk", testWalk},
		{"WalkWhileMutating", testWalkWhileMutating},
		{"Full", testFull},
		{"AtomicSectors", testAtomicSectors},
		{"DisjointWriters", testDisjointWriters},
		{"NoStaleReads", testNoStaleReads},
		{"Cancelled", testCancelled},
		{"History", testHistory},
		{"Written", testWritten},
		{"Reopen", testReopen},
		{"Corruption", testCorruption},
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

func id(ino posix.Ino, index uint64) chunkmeta.ID { return chunkmeta.ID{Ino: ino, Index: index} }

func fill(n int, b byte) []byte { return bytes.Repeat([]byte{b}, n) }

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// wantData checks that the chunk contains exactly want, followed by EOF.
func wantData(t testing.TB, s chunkstore.Store, id chunkmeta.ID, want []byte) {
	t.Helper()
	wantDataIn(t, s, id, fill(len(want)+1, 0xee), want)
}

// wantDataIn is wantData with the caller's buffer, which must be longer than want.
func wantDataIn(t testing.TB, s chunkstore.Store, id chunkmeta.ID, got, want []byte) {
	t.Helper()
	n, err := s.ReadAt(t.Context(), id, got, 0)
	if n != len(want) || !errors.Is(err, io.EOF) {
		t.Fatalf("ReadAt(%s) = %d, %v, want %d, EOF", id, n, err, len(want))
	}
	if bytes.Equal(got[:n], want) {
		return
	}
	for i := range want {
		if got[i] != want[i] {
			t.Fatalf("ReadAt(%s): byte %d of sector %d is %#x, want %#x", id, i%sector, i/sector, got[i], want[i])
		}
	}
}

func testMissing(t *testing.T, h Harness) {
	s := open(t, h, 1<<20)
	ctx := t.Context()
	missing := id(7, 1)
	must(t, s.WriteAt(ctx, id(7, 2), chunkmeta.AtVersion(1), []byte("neighbour"), 0))
	_, readErr := s.ReadAt(ctx, missing, make([]byte, 1), 0)
	_, statErr := s.Stat(ctx, missing)
	_, mapErr := s.Extents(ctx, missing, 0, 1)
	for op, err := range map[string]error{
		"ReadAt": readErr, "Stat": statErr, "Extents": mapErr,
		"Truncate": s.Truncate(ctx, missing, chunkmeta.AtVersion(1), 5),
		"Punch":    s.Punch(ctx, missing, chunkmeta.AtVersion(1), 0, 5),
	} {
		if !errors.Is(err, chunkstore.ErrNotFound) {
			t.Errorf("%s of a missing chunk: %v, want %v", op, err, chunkstore.ErrNotFound)
		}
	}
	if err := s.Remove(ctx, missing); err != nil {
		t.Errorf("Remove of a missing chunk: %v", err)
	}
	if u := s.Usage(); u.Chunks != 1 {
		t.Errorf("%d chunks, want 1", u.Chunks)
	}
}

func testRanges(t *testing.T, h Harness) {
	s := open(t, h, 1<<20)
	c := id(1, 0)
	must(t, s.WriteAt(t.Context(), c, chunkmeta.AtVersion(1), []byte("x"), 0))
	for _, tt := range []struct {
		name   string
		off, n int64
		size   int64 // for Truncate
		want   syscall.Errno
	}{
		{"negative offset", -1, 1, -1, syscall.EINVAL},
		{"beyond the maximum length", chunkmeta.MaxLength, 1, chunkmeta.MaxLength + 1, syscall.EFBIG},
		{"integer overflow", 1<<63 - 1, 1, 1<<63 - 1, syscall.EFBIG},
	} {
		t.Run(tt.name, func(t *testing.T) {
			_, readErr := s.ReadAt(t.Context(), c, make([]byte, tt.n), tt.off)
			_, mapErr := s.Extents(t.Context(), c, tt.off, tt.n)
			for op, err := range map[string]error{
				"ReadAt": readErr, "Extents": mapErr,
				"WriteAt":  s.WriteAt(t.Context(), c, chunkmeta.AtVersion(2), make([]byte, tt.n), tt.off),
				"Punch":    s.Punch(t.Context(), c, chunkmeta.AtVersion(2), tt.off, tt.n),
				"Truncate": s.Truncate(t.Context(), c, chunkmeta.AtVersion(2), tt.size),
			} {
				if !errors.Is(err, tt.want) {
					t.Errorf("%s(%d, %d): %v, want %v", op, tt.off, tt.n, err, tt.want)
				}
			}
		})
	}
	if err := s.Punch(t.Context(), c, chunkmeta.AtVersion(2), 0, -1); !errors.Is(err, syscall.EINVAL) {
		t.Errorf("Punch of -1 bytes: %v, want EINVAL", err)
	}
	wantData(t, s, c, []byte("x"))
}

func testReadWrite(t *testing.T, h Harness) {
	s := open(t, h, 1<<20)
	ctx := t.Context()
	c := id(1, 0)
	must(t, s.WriteAt(ctx, c, chunkmeta.AtVersion(1), nil, 0))
	wantData(t, s, c, nil)
	must(t, s.WriteAt(ctx, c, chunkmeta.AtVersion(2), []byte("hello"), sector-2))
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
		t.Errorf("empty ReadAt = %d, %v, want 0, nil", n, err)
	}
	must(t, s.Remove(ctx, c))
	if _, err := s.Stat(ctx, c); !errors.Is(err, chunkstore.ErrNotFound) {
		t.Errorf("Stat after Remove: %v", err)
	}
	must(t, s.WriteAt(ctx, c, chunkmeta.AtVersion(3), []byte("!"), 4))
	wantData(t, s, c, []byte("\x00\x00\x00\x00!"))
}

func testAttributes(t *testing.T, h Harness) {
	s := open(t, h, 1<<20)
	ctx := t.Context()
	c := id(9, 3)
	must(t, s.WriteAt(ctx, c, chunkmeta.AtVersion(41), fill(10, 1), 3*sector))
	first, err := s.Stat(ctx, c)
	must(t, err)
	if first.ID != c || first.Version != 41 || first.Length != 3*sector+10 || first.Bytes != sector ||
		first.Mtime == 0 {
		t.Errorf("Stat = %+v", first)
	}
	must(t, s.WriteAt(ctx, c, chunkmeta.AtVersion(42), fill(sector, 1), 0))
	// Versions are opaque to the store: the last one written wins.
	must(t, s.WriteAt(ctx, c, chunkmeta.AtVersion(40), fill(2, 1), sector-1))
	second, err := s.Stat(ctx, c)
	must(t, err)
	if second.Version != 40 || second.Bytes != 3*sector || second.Mtime < first.Mtime {
		t.Errorf("Stat = %+v", second)
	}
	must(t, s.Truncate(ctx, c, chunkmeta.AtVersion(43), second.Length))
	if third, err := s.Stat(ctx, c); err != nil || third.Version != 43 || third.Mtime != second.Mtime {
		t.Errorf("Stat after a truncation to the same length = %+v, %v; want the mtime of %+v", third, err, second)
	}
	must(t, s.WriteAt(ctx, c, chunkmeta.Stamp{Version: 44, Mtime: 1234}, fill(1, 1), 0))
	if dated, err := s.Stat(ctx, c); err != nil || dated.Mtime != 1234 {
		t.Errorf("Stat after a write with the mtime 1234 = %+v, %v", dated, err)
	}
	for _, tt := range []struct {
		off, n int64
		want   []chunkmeta.Extent
	}{
		{0, 1 << 30, []chunkmeta.Extent{{Off: 0, Len: 2 * sector}, {Off: 3 * sector, Len: 10}}},
		{100, sector, []chunkmeta.Extent{{Off: 100, Len: sector}}},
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
	s := open(t, h, 1<<20)
	c := id(1, 0)
	must(t, s.WriteAt(t.Context(), c, chunkmeta.AtVersion(1), []byte("kept"), 0))
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, readErr := s.ReadAt(ctx, c, make([]byte, 1), 0)
	for op, err := range map[string]error{
		"ReadAt": readErr, "WriteAt": s.WriteAt(ctx, c, chunkmeta.AtVersion(2), []byte("lost"), 0),
		"Truncate": s.Truncate(ctx, c, chunkmeta.AtVersion(2), 0),
		"Remove":   s.Remove(ctx, c), "Sync": s.Sync(ctx),
		"Walk": s.Walk(ctx, id(0, 0), func(chunkmeta.Info) error { return nil }),
	} {
		if !errors.Is(err, context.Canceled) {
			t.Errorf("%s with a cancelled context: %v", op, err)
		}
	}
	wantData(t, s, c, []byte("kept"))
}

func testReopen(t *testing.T, h Harness) {
	if h.Reopen == nil {
		t.Skip("not applicable: store is not persistent")
	}
	s := h.Open(t, 4<<20)
	ctx := t.Context()
	for i := range uint64(20) {
		must(t, s.WriteAt(ctx, id(1, i), chunkmeta.AtVersion(i), fill(int(i)*1000+1, byte(i)), int64(i)))
	}
	must(t, s.Remove(ctx, id(1, 3)))
	must(t, s.Truncate(ctx, id(1, 4), chunkmeta.AtVersion(77), 100))
	before := listChunks(t, s, id(0, 0))
	s = h.Reopen(t, s)
	defer func() { must(t, s.Close()) }()
	if after := listChunks(t, s, id(0, 0)); !slices.Equal(before, after) {
		t.Errorf("after reopening:\n%v\nwant:\n%v", after, before)
	}
	for i := uint64(5); i < 20; i++ {
		wantData(t, s, id(1, i), append(make([]byte, i), fill(int(i)*1000+1, byte(i))...))
	}
}

func testCorruption(t *testing.T, h Harness) {
	if h.Corrupt == nil {
		t.Skip("not applicable: store has no checksums")
	}
	s := open(t, h, 4<<20)
	ctx := t.Context()
	c := id(1, 0)
	want := fill(10*sector, 5)
	must(t, s.WriteAt(ctx, c, chunkmeta.AtVersion(1), want, 0))
	must(t, s.Sync(ctx))
	h.Corrupt(t, s, c, 6*sector+17)
	got := make([]byte, len(want))
	n, err := s.ReadAt(ctx, c, got, 100)
	var corruption *chunkstore.CorruptionError
	if !errors.Is(err, chunkstore.ErrCorrupt) || !errors.As(err, &corruption) {
		t.Fatalf("ReadAt over a corrupt sector: %v, want %v", err, chunkstore.ErrCorrupt)
	}
	if corruption.ID != c || corruption.Range != (chunkmeta.Extent{Off: 6 * sector, Len: sector}) {
		t.Errorf("CorruptionError = %+v", corruption)
	}
	if n > 6*sector-100 || !bytes.Equal(got[:n], want[:n]) {
		t.Errorf("ReadAt returned %d bytes, want at most %d intact bytes", n, 6*sector-100)
	}
	for _, off := range []int64{0, 7 * sector} {
		if n, err := s.ReadAt(ctx, c, got[:3*sector], off); n != 3*sector || err != nil {
			t.Errorf("ReadAt outside the corrupt sector = %d, %v", n, err)
		}
	}
	must(t, s.WriteAt(ctx, c, chunkmeta.AtVersion(2), fill(sector, 6), 6*sector))
	copy(want[6*sector:], fill(sector, 6))
	wantData(t, s, c, want)
}

// testWritten checks that the record of written ranges follows truncations and survives reopening.
func testWritten(t *testing.T, h Harness) {
	s := h.Open(t, 1<<20)
	ctx := t.Context()
	chunk := id(1, 1)
	defer func() { must(t, s.Close()) }()
	write := func(off, n int64, outOfOrder bool) {
		history := &chunkmeta.History{Written: chunkmeta.NewWritten(off, n, outOfOrder)}
		must(t, s.WriteAt(ctx, chunk, chunkmeta.Stamp{Version: 1, History: history}, make([]byte, n), off))
	}
	expect := func(want string) {
		t.Helper()
		if h.Reopen != nil {
			s = h.Reopen(t, s)
		}
		info, err := s.Stat(ctx, chunk)
		must(t, err)
		if fmt.Sprint(info.History.Written) != want {
			t.Errorf("written = %v, want %s", info.History.Written, want)
		}
	}
	write(50, 10, true)
	write(0, 10, true)
	write(40, 10, true)
	expect("{0 [{0 10} {40 20}]}")
	must(t, s.Truncate(ctx, chunk, chunkmeta.AtVersion(2), 45))
	write(20, 19, false)
	expect("{39 [{40 5}]}")
	write(39, 1, true)
	expect("{45 []}")
	must(t, s.Truncate(ctx, chunk, chunkmeta.AtVersion(3), 5))
	expect("{5 []}")
}

// testHistory checks that a chunk's request history survives reopening and is deleted with the
// chunk.
func testHistory(t *testing.T, h Harness) {
	s := h.Open(t, 1<<20)
	ctx := t.Context()
	chunk := id(1, 1)
	defer func() { must(t, s.Close()) }()
	request := func(number uint64) chunkmeta.Stamp {
		ids := []chunkmeta.RequestID{{Client: 7, Number: number, OldestPending: 1}}
		return chunkmeta.Stamp{Version: number, History: &chunkmeta.History{Requests: ids}}
	}
	must(t, s.WriteAt(ctx, chunk, request(4), fill(5, 1), 0))
	// Replacing the history rolls back request 4.
	replacement := chunkmeta.Stamp{Version: 1, History: request(1).History.AsReplacement()}
	must(t, s.WriteAt(ctx, chunk, replacement, fill(5000, 1), 0))
	must(t, s.Punch(ctx, chunk, request(2), 0, 10))
	must(t, s.Truncate(ctx, chunk, request(3), 100))
	must(t, s.WriteAt(ctx, chunk, chunkmeta.AtVersion(4), fill(5, 1), 0))
	for range 2 {
		info, err := s.Stat(ctx, chunk)
		must(t, err)
		for n := uint64(1); n <= 4; n++ {
			want := chunkmeta.Applied
			if n == 4 {
				want = chunkmeta.NotApplied
			}
			if got := info.History.Lookup(chunkmeta.RequestID{Client: 7, Number: n}); got != want {
				t.Errorf("request %d: state %d, want %d", n, got, want)
			}
		}
		if h.Reopen != nil {
			s = h.Reopen(t, s)
		}
	}
	must(t, s.Remove(ctx, chunk))
	must(t, s.WriteAt(ctx, chunk, chunkmeta.AtVersion(1), nil, 0))
	if info, err := s.Stat(ctx, chunk); err != nil || info.History != nil {
		t.Errorf("Stat of recreated chunk = %+v, %v, want no history", info, err)
	}
}
