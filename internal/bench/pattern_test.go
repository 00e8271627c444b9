package bench

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"testing"
)

// However a file is cut, its content is the same, and any changed byte is found.
func TestContent(t *testing.T) {
	c := contentOf(7, 1, 0)
	whole := make([]byte, 5*unit+123)
	c.fill(whole, 0)
	for range 2000 {
		lo := rand.IntN(len(whole))
		hi := lo + rand.IntN(min(len(whole)-lo, 2*unit)+1)
		p := make([]byte, hi-lo)
		c.fill(p, int64(lo))
		if !bytes.Equal(p, whole[lo:hi]) {
			t.Fatalf("bytes %d to %d differ from the whole file's", lo, hi)
		}
		if err := c.check("f", p, int64(lo)); err != nil {
			t.Fatal(err)
		}
		if len(p) == 0 {
			continue
		}
		i := rand.IntN(len(p))
		p[i] ^= 0x10
		var wrong *DataError
		if err := c.check("f", p, int64(lo)); !errors.As(err, &wrong) || wrong.Off != int64(lo+i) {
			t.Fatalf("byte %d changed, check says %v", lo+i, err)
		}
	}
}

// Blocks of other places, files, runs and generations are not taken for the right one.
func TestContentIsUnique(t *testing.T) {
	p := make([]byte, unit)
	contentOf(7, 1, 1).fill(p, 3*unit)
	for name, at := range map[string]struct {
		c   content
		off int64
	}{
		"place": {contentOf(7, 1, 1), 4 * unit}, "file": {contentOf(7, 2, 1), 3 * unit},
		"seed": {contentOf(8, 1, 1), 3 * unit}, "generation": {contentOf(7, 1, 0), 3 * unit},
	} {
		if at.c.check("f", p, at.off) == nil {
			t.Errorf("another %s has the same content", name)
		}
	}
}

func BenchmarkCheck(b *testing.B) {
	p := make([]byte, 4<<20)
	c := contentOf(7, 1, 0)
	c.fill(p, 0)
	b.SetBytes(int64(len(p)))
	for b.Loop() {
		if err := c.check("f", p, 0); err != nil {
			b.Fatal(err)
		}
	}
}
