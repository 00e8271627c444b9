package bench

import "testing"

// TestShapeCoversFiles checks that the clients together write every byte exactly once.
func TestShapeCoversFiles(t *testing.T) {
	for _, s := range []Shape{
		{Transfer: 4, Block: 12, Segments: 3},
		{Transfer: 4, Block: 12, Segments: 3, Shared: true},
		{Transfer: 47008, Block: 47008, Segments: 5, Shared: true},
	} {
		const clients = 3
		seen := map[[2]int64]int{}
		for rank := range clients {
			for i := range s.transfers() {
				seen[[2]int64{int64(s.fileIndex(rank)), s.offset(i, rank, clients)}]++
			}
		}
		files := int64(clients)
		if s.Shared {
			files = 1
		}
		for f := range files {
			for off := int64(0); off < s.bytes()*clients/files; off += s.Transfer {
				if n := seen[[2]int64{f, off}]; n != 1 {
					t.Errorf("%+v: byte %d of file %d is written %d times", s, off, f, n)
				}
			}
		}
		if want := clients * s.transfers(); len(seen) != want {
			t.Errorf("%+v: %d distinct offsets for %d transfers", s, len(seen), want)
		}
	}
}

func TestPermutation(t *testing.T) {
	for _, n := range []int{1, 2, 3, 5, 64, 1000} {
		seen := make([]bool, n)
		fixed := 0
		for i := range n {
			at := newPermutation(n, 3).at(i)
			if seen[at] {
				t.Fatalf("duplicate element %d in a permutation of %d", at, n)
			}
			seen[at] = true
			if at == i {
				fixed++
			}
		}
		if n >= 64 && fixed > n/8 {
			t.Errorf("%d of %d elements are fixed points", fixed, n)
		}
	}
}
