package storetest

import (
	"encoding/binary"
	"errors"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

func listChunks(t testing.TB, s chunkstore.Store, after chunkmeta.ID) (infos []chunkmeta.Info) {
	t.Helper()
	must(t, s.Walk(t.Context(), after, func(i chunkmeta.Info) error {
		infos = append(infos, i)
		return nil
	}))
	return infos
}

func testWalk(t *testing.T, h Harness) {
	s := open(t, h, 8<<20)
	ctx := t.Context()
	for i := range uint64(1000) { // in scrambled order
		must(t, s.WriteAt(ctx, id(1, i*617%1000), chunkmeta.AtVersion(i), []byte("x"), 0))
	}
	must(t, s.WriteAt(ctx, id(0, 5), chunkmeta.AtVersion(5), []byte("x"), 0))
	all := listChunks(t, s, id(0, 0))
	if len(all) != 1001 || !slices.IsSortedFunc(all, func(a, b chunkmeta.Info) int { return a.ID.Compare(b.ID) }) {
		t.Fatalf("Walk returned %d chunks, want 1001 in sorted order", len(all))
	}
	if got := listChunks(t, s, id(1, 899)); !slices.Equal(got, all[901:]) {
		t.Errorf("Walk after 1.899 returned %d chunks, want 100", len(got))
	}
	stop := errors.New("stop walk")
	calls := 0
	err := s.Walk(ctx, id(0, 0), func(chunkmeta.Info) error {
		calls++
		if calls == 3 {
			return stop
		}
		return nil
	})
	if !errors.Is(err, stop) || calls != 3 {
		t.Errorf("Walk = %v after %d calls, want %v after 3", err, calls, stop)
	}
}

// testWalkWhileMutating removes and creates chunks during a walk. All remaining chunks must be
// visited.
func testWalkWhileMutating(t *testing.T, h Harness) {
	s := open(t, h, 16<<20)
	ctx := t.Context()
	seen := map[chunkmeta.ID]bool{}
	for i := range uint64(1000) {
		must(t, s.WriteAt(ctx, id(1, i), chunkmeta.AtVersion(1), []byte("x"), 0))
	}
	must(t, s.Walk(ctx, id(0, 0), func(i chunkmeta.Info) error {
		seen[i.ID] = true
		if i.ID.Index%2 == 1 {
			return s.Remove(ctx, i.ID)
		}
		if i.ID.Ino == 1 {
			return s.WriteAt(ctx, id(2, i.ID.Index), chunkmeta.AtVersion(1), []byte("y"), 0)
		}
		return nil
	}))
	for i := uint64(0); i < 1000; i += 2 {
		if !seen[id(1, i)] || !seen[id(2, i)] {
			t.Fatalf("Walk missed a chunk with index %d", i)
		}
	}
}

// testAtomicSectors overwrites and reads the same sectors concurrently. Each sector read must
// contain the bytes of a single write.
func testAtomicSectors(t *testing.T, h Harness) {
	const sectors, writers, rounds = 8, 3, 150
	s := open(t, h, 1<<20)
	c := id(1, 0)
	must(t, s.WriteAt(t.Context(), c, chunkmeta.AtVersion(1), fill(sectors*sector, 1), 0))
	var writing, reading sync.WaitGroup
	done := make(chan struct{})
	for w := range writers {
		writing.Go(func() {
			for r := range rounds {
				first := (r + w) % (sectors / 2)
				data := fill(sectors/2*sector, byte(1+(w*rounds+r)%255))
				if err := s.WriteAt(t.Context(), c, chunkmeta.AtVersion(1), data, int64(first)*sector); err != nil {
					t.Errorf("write: %v", err)
					return
				}
			}
		})
	}
	for range 2 {
		reading.Go(func() {
			for p := make([]byte, sectors*sector); ; {
				if _, err := s.ReadAt(t.Context(), c, p, 0); err != nil {
					t.Errorf("read: %v", err)
					return
				}
				for i := range sectors {
					b := p[i*sector : (i+1)*sector]
					if j := slices.IndexFunc(b, func(x byte) bool { return x != b[0] }); j >= 0 || b[0] == 0 {
						t.Errorf("sector %d is torn: %#x at 0, byte %d differs", i, b[0], j)
						return
					}
				}
				select {
				case <-done:
					return
				default:
				}
			}
		})
	}
	writing.Wait()
	close(done)
	reading.Wait()
}

// testDisjointWriters writes unaligned records concurrently. Adjacent records share sectors, and no
// update may be lost.
func testDisjointWriters(t *testing.T, h Harness) {
	const record, writers, records = 4700, 4, 64
	s := open(t, h, 4<<20)
	c := id(1, 0)
	var writing sync.WaitGroup
	for w := range writers {
		writing.Go(func() {
			for r := w; r < records; r += writers {
				err := s.WriteAt(t.Context(), c, chunkmeta.AtVersion(uint64(r)), fill(record, byte(r+1)),
					int64(r*record))
				if err != nil {
					t.Errorf("write: %v", err)
				}
			}
		})
	}
	writing.Wait()
	p := make([]byte, record*records+1)
	if n, err := s.ReadAt(t.Context(), c, p, 0); n != record*records || !errors.Is(err, io.EOF) {
		t.Fatalf("ReadAt = %d, %v", n, err)
	}
	for i, b := range p[:record*records] {
		if b != byte(i/record+1) {
			t.Fatalf("byte %d of record %d is %#x, want %#x", i%record, i/record, b, byte(i/record+1))
		}
	}
}

// testNoStaleReads reads a counter while a writer increments it. Once a write is acknowledged, no
// reader may see an older value.
func testNoStaleReads(t *testing.T, h Harness) {
	const writes = 150
	s := open(t, h, 1<<20)
	c := id(1, 0)
	number := func(n uint64) []byte { return binary.LittleEndian.AppendUint64(fill(3*sector, 0), n) }
	must(t, s.WriteAt(t.Context(), c, chunkmeta.AtVersion(1), number(0), 100))
	var acked atomic.Uint64
	var reading sync.WaitGroup
	for range 3 {
		reading.Go(func() {
			for p, last := make([]byte, 8), uint64(0); last < writes; {
				last = max(last, acked.Load())
				if _, err := s.ReadAt(t.Context(), c, p, 100+3*sector); err != nil {
					t.Errorf("read: %v", err)
					return
				}
				n := binary.LittleEndian.Uint64(p)
				if n < last {
					t.Errorf("stale read: got %d, want at least %d", n, last)
					return
				}
				last = n
			}
		})
	}
	for n := uint64(1); n <= writes; n++ {
		if err := s.WriteAt(t.Context(), c, chunkmeta.AtVersion(n), number(n), 100); err != nil {
			t.Errorf("write: %v", err)
		}
		acked.Store(n)
	}
	reading.Wait()
}
