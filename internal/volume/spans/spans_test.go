package spans

import (
	"testing"

	"pgregory.net/rapid"
)

// TestSpansMatchBitmap compares the set of ranges with a plain array of sectors.
func TestSpansMatchBitmap(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var s Set
		var used [200]bool
		for range rapid.IntRange(1, 60).Draw(t, "writes") {
			lo := rapid.Int64Range(0, 199).Draw(t, "lo")
			hi := rapid.Int64Range(lo, min(lo+30, 200)).Draw(t, "hi")
			want := int64(0)
			for i := lo; i < hi; i++ {
				if !used[i] {
					used[i] = true
					want++
				}
			}
			if got := s.Add(lo, hi); got != want {
				t.Fatalf("add(%d, %d) = %d, want %d", lo, hi, got, want)
			}
			for i := range s {
				if s[i][0] >= s[i][1] || i > 0 && s[i-1][1] >= s[i][0] {
					t.Fatalf("ranges out of order: %v", s)
				}
			}
		}
	})
}
