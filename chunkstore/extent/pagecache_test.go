package extent

import (
	"bytes"
	"errors"
	"slices"
	"testing"
	"testing/synctest"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/readhistory"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// blockingFile reports the start of each write and blocks it until end is closed.
type blockingFile struct {
	vfs.File
	name    string
	started chan<- string
	end     chan struct{}
}

func (f blockingFile) WriteAt(p []byte, _ int64) (int, error) {
	f.started <- f.name
	<-f.end
	return len(p), nil
}

func TestWriteRouter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		started := make(chan string, 4)
		direct, buffered := blockingFile{nil, "direct", started, make(chan struct{})},
			blockingFile{nil, "cached", started, make(chan struct{})}
		l, file := newWriteRouter(), &dataFile{File: direct, buffered: buffered}
		write := func(off int64, n int) {
			go l.write(syncDriver{}, []transfer{{file, make([]byte, n), off, true}})
		}
		expect := func(step string, want ...string) {
			t.Helper()
			synctest.Wait()
			var got []string
			for len(started) > 0 {
				got = append(got, <-started)
			}
			if !slices.Equal(got, want) {
				t.Errorf("%s: started %v, want %v", step, got, want)
			}
		}
		write(2*folioBytes-sectorBytes, sectorBytes)
		expect("small write", "cached")
		write(sectorBytes, folioBytes)
		expect("large write overlapping its folio")
		write(0, sectorBytes)
		expect("small write next to the large one", "direct")
		write(2*folioBytes, sectorBytes)
		expect("small write in another folio", "cached")
		close(buffered.end)
		expect("after the first write completes", "direct")
		close(direct.end)
		synctest.Wait()
		if len(l.buffered)+len(l.direct) > 0 {
			t.Errorf("leaked in-flight counts: %v, %v", l.buffered, l.direct)
		}
	})
}

func TestSmallReadUsesWrittenPages(t *testing.T) {
	t.Parallel()
	s, id, want := open(t, Config{Dir: t.TempDir(), MaxBytes: 8 << 20}), chunkID(1), randomBytes(8*sectorBytes)
	defer func() { must(t, s.Close()) }()
	must(t, s.WriteAt(t.Context(), id, chunkmeta.AtVersion(1), want, 0))
	file, off := s.alloc.locate(s.index.get(id).runs[0].disk)
	f, supported := file.buffered.(vfs.Descriptor)
	if supported { // not every file system has RWF_NOWAIT
		_, err := unix.Preadv2(int(f.Fd()), [][]byte{{0}}, off, unix.RWF_NOWAIT)
		supported = err == nil
	}
	for store, wantDirect := range map[chunkstore.Store]bool{s: !supported, s.Uncached(): true} {
		must(t, s.WriteAt(t.Context(), id, chunkmeta.AtVersion(1), want, 0))
		got, before := make([]byte, len(want)), s.CountTransfers()
		_, err := store.ReadAt(t.Context(), id, got, 0)
		if direct := s.CountTransfers() > before; err != nil || direct != wantDirect || !bytes.Equal(got, want) {
			t.Errorf("%T: %v; read from the disk: %t, want %t", store, err, direct, wantDirect)
		}
	}
}

func TestPopularChunkUsesPageCache(t *testing.T) {
	t.Parallel()
	s := open(t, Config{Dir: t.TempDir(), MaxBytes: 32 << 20})
	defer func() { must(t, s.Close()) }()
	id := chunkID(1)

	// Each write makes the chunk start over.
	for version, readBytes := range []int{2 << 20, readhistory.MinReadBytes} {
		want := randomBytes(2 << 20)
		must(t, s.WriteAt(t.Context(), id, chunkmeta.AtVersion(uint64(version+1)), want, 0))
		for pass, store := range []chunkstore.Store{s.Uncached(), s, s, s, s, s.Uncached()} {
			wantDirect := pass <= readhistory.DirectPasses || store != s || unix.Getpagesize() != sectorBytes
			for off := 0; off < len(want); off += readBytes {
				got := make([]byte, readBytes)
				before := s.CountTransfers()
				_, err := store.ReadAt(t.Context(), id, got, int64(off))
				must(t, err)
				if direct := s.CountTransfers() > before; direct != wantDirect || !bytes.HasPrefix(want[off:], got) {
					t.Fatalf("pass %d, %d bytes at %d: wrong data, or direct = %t", pass, readBytes, off, direct)
				}
			}
		}
	}

	file, off := s.alloc.locate(s.index.get(id).runs[0].disk)
	zeros := bufpool.Get(sectorBytes)
	defer zeros.Release()
	clear(zeros.B)
	_, err := file.WriteAt(zeros.B, off)
	must(t, err)
	if _, err := s.ReadAt(t.Context(), id, make([]byte, 2<<20), 0); !errors.Is(err, chunkstore.ErrCorrupt) {
		t.Errorf("read of a corrupt popular chunk: %v", err)
	}
}
