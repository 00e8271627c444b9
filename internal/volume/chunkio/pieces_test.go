package chunkio

import (
	"cmp"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"
	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
)

func TestSplitRange(t *testing.T) {
	tests := []struct {
		name  string
		chunk uint32
		off   int64
		n     int
		want  []piece
	}{
		{"empty", 4096, 7, 0, nil},
		{"within a chunk", 4096, 5000, 10, []piece{{1, 904, 0, 10}}},
		{"to a chunk's end", 4096, 4000, 96, []piece{{0, 4000, 0, 96}}},
		{"across two chunks", 4096, 4000, 100, []piece{{0, 4000, 0, 96}, {1, 0, 96, 100}}},
		{"chunks of one byte", 1, 3, 2, []piece{{3, 0, 0, 1}, {4, 0, 1, 2}}},
		{
			"a large chunk in parts", 8 << 20, 3 << 20, 4 << 20,
			[]piece{{0, 3 << 20, 0, 1 << 20}, {0, 4 << 20, 1 << 20, 4 << 20}},
		},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			if got := slices.Collect(splitRange(tt.chunk, tt.off, tt.n)); !slices.Equal(got, tt.want) {
				t.Errorf("cut(%d, %d, %d) = %v, want %v", tt.chunk, tt.off, tt.n, got, tt.want)
			}
		})
	}
}

func TestSplitRangeCoversEveryByteOnce(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		chunk := rapid.Uint32Range(1<<10, 128<<20).Draw(t, "chunk")
		off := rapid.Int64Range(0, 1<<40).Draw(t, "off")
		n := rapid.IntRange(0, 64<<20).Draw(t, "n")
		next := 0
		for p := range splitRange(chunk, off, n) {
			if p.lo != next || p.hi <= p.lo || p.hi-p.lo > MaxPiece {
				t.Fatalf("piece %+v after byte %d", p, next)
			}
			if at := int64(p.index)*int64(chunk) + p.off; at != off+int64(p.lo) ||
				p.off+int64(p.hi-p.lo) > int64(chunk) {
				t.Fatalf("piece %+v starts at file offset %d", p, at)
			}
			next = p.hi
		}
		if next != n {
			t.Fatalf("pieces cover %d bytes, want %d", next, n)
		}
	})
}

func TestCheckRange(t *testing.T) {
	regular := &File{Ino: 2, layout: placement.Layout{ChunkBytes: 4096, Replicas: 1}}
	tests := []struct {
		name string
		f    *File
		n    int
		off  int64
		ok   bool
	}{
		{"in range", regular, 10, 0, true},
		{"last byte", regular, 1, posix.FileSizeMax - 1, true},
		{"past the maximum size", regular, 2, posix.FileSizeMax - 1, false},
		{"negative", regular, 1, -1, false},
		{"not a regular file", &File{Ino: 2}, 1, 0, false},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			if err := tt.f.CheckRange(tt.n, tt.off); (err == nil) != tt.ok {
				t.Errorf("check(%d, %d) = %v, want ok %v", tt.n, tt.off, err, tt.ok)
			}
		})
	}
}

func TestForEachPieceKeepsLowestFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		early, late := errors.New("early"), errors.New("late")
		f := &File{layout: placement.Layout{ChunkBytes: 20}}
		delays, errs := map[int]time.Duration{60: 1, 20: 2, 40: 3}, map[int]error{60: late, 20: early, 40: late}
		n, err := f.forEachPiece(0, 1000, func(p piece) (int, error) {
			if p.index > MaxPieces {
				t.Errorf("piece %d was started after a failure", p.index)
			}
			time.Sleep(cmp.Or(delays[p.lo], time.Second))
			return 5, errs[p.lo]
		})
		if n != 25 || err != early {
			t.Errorf("forEachPiece() = %d, %v, want 25, early", n, err)
		}
	})
}

func TestDirtySetCoversWrittenGroups(t *testing.T) {
	f := &File{Ino: 77, layout: placement.Layout{ChunkBytes: 1000, Replicas: 2}}
	d := newDirtySet(route.New(t.Context(), nil, 0, rpc.ClientConfig{Log: zap.NewNop()}))
	d.Add(f.Ino, f.layout, 2500, 1501) // chunks 2, 3 and 4
	set, since := d.take()
	for i := range uint64(placement.MinGroups) {
		if got, want := set[1].Has(f.layout.Slot(f.Ino, i)), i >= 2 && i <= 4; got != want {
			t.Errorf("chunk %d dirty = %v, want %v", i, got, want)
		}
	}
	if left, _ := d.take(); !left.IsEmpty() {
		t.Error("dirty set is not empty after take")
	}
	d.merge(set, since)
	d.Add(f.Ino, f.layout, 0, 1<<60) // far more chunks than groups
	all, _ := d.take()
	for i := range placement.MinGroups {
		if !all[1].Has(placement.Slot(i)) {
			t.Fatalf("group %d not dirty after a write over all chunks", i)
		}
	}
}
