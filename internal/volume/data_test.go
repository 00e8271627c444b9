package volume

import (
	"errors"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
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
			if p.lo != next || p.hi <= p.lo || p.hi-p.lo > maxPiece {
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
	regular := file{ino: 2, layout: placement.Layout{ChunkBytes: 4096, Replicas: 1}}
	tests := []struct {
		name string
		f    file
		n    int
		off  int64
		ok   bool
	}{
		{"in range", regular, 10, 0, true},
		{"last byte", regular, 1, posix.FileSizeMax - 1, true},
		{"past the maximum size", regular, 2, posix.FileSizeMax - 1, false},
		{"negative", regular, 1, -1, false},
		{"not a regular file", file{ino: 2}, 1, 0, false},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			if err := tt.f.checkRange(tt.n, tt.off); (err == nil) != tt.ok {
				t.Errorf("check(%d, %d) = %v, want ok %v", tt.n, tt.off, err, tt.ok)
			}
		})
	}
}

func TestProgressKeepsLowestFailure(t *testing.T) {
	early, expired := errors.New("early"), errors.New("late")
	f := newProgress(100)
	f.failAt(60, expired)
	f.failAt(20, early)
	f.failAt(40, expired)
	if n, err := f.result(); n != 20 || err != early {
		t.Errorf("result() = %d, %v, want 20, early", n, err)
	}
	if f.precedesFailure(20) || !f.precedesFailure(19) {
		t.Error("want offset 19, but not 20, to precede the failure")
	}
}

func TestDirtySetCoversWrittenGroups(t *testing.T) {
	f := file{ino: 77, layout: placement.Layout{ChunkBytes: 1000, Replicas: 2}}
	d := dirtySet{cluster: newTestVolume(t).Cluster}
	d.add(f, 2500, 1501) // chunks 2, 3 and 4
	set, since := d.take()
	for i := range uint64(placement.MinGroups) {
		if got, want := set[1].Has(f.layout.Slot(f.ino, i)), i >= 2 && i <= 4; got != want {
			t.Errorf("chunk %d dirty = %v, want %v", i, got, want)
		}
	}
	if left, _ := d.take(); !left.IsEmpty() {
		t.Error("dirty set is not empty after take")
	}
	d.merge(set, since)
	d.add(f, 0, 1<<60) // far more chunks than groups
	all, _ := d.take()
	for i := range placement.MinGroups {
		if !all[1].Has(placement.Slot(i)) {
			t.Fatalf("group %d not dirty after a write over all chunks", i)
		}
	}
}
