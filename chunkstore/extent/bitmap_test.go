package extent

import (
	"math/rand/v2"
	"testing"
)

// TestBitmap checks the bitmap against an array of booleans.
func TestBitmap(t *testing.T) {
	const limit = 3*pageSectors + 1000
	var b bitmap
	var plain [limit]bool
	rng := rand.New(rand.NewPCG(1, 1))
	for range 2000 {
		from := rng.IntN(limit)
		to := min(limit, from+rng.IntN(2<<rng.IntN(14)))
		used := rng.IntN(2) == 0
		b.set(from, to, used)
		for i := from; i < to; i++ {
			plain[i] = used
		}
		i := rng.IntN(limit)
		for _, used := range []bool{true, false} {
			want := i
			for want < limit && plain[want] != used {
				want++
			}
			if got := b.next(i, limit, used); got != want {
				t.Fatalf("next(%d, %v) = %d, want %d", i, used, got, want)
			}
		}
		want := i
		for want > 0 && !plain[want-1] {
			want--
		}
		if got := b.freeRunStart(i); got != want {
			t.Fatalf("freeRunStart(%d) = %d, want %d", i, got, want)
		}
	}
}
