package shortcircuit_test

import (
	"testing"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/shortcircuit"
)

// BenchmarkRead reads chunks that are in the kernel's memory, beside a bare copy. Both go through more than the processor's caches hold.
func BenchmarkRead(b *testing.B) {
	const size, chunks = 4 << 20, 64
	buf, from := make([]byte, size), make([]byte, chunks*size)
	for i := range from {
		from[i] = byte(i * i >> 8)
	}
	b.Run("copy", func(b *testing.B) {
		b.SetBytes(size)
		for i := 0; b.Loop(); i++ {
			copy(buf, from[i%chunks*size:])
		}
	})
	b.Run("short cut", func(b *testing.B) {
		n := serve(b)
		p := dial(b, n.instance)
		var told [chunks]shortcircuit.Stamp
		var where [chunks]*chunkstore.Location
		for i := range chunks {
			id := chunkstore.ID{Ino: 1, Index: uint64(i)}
			err := n.WriteAt(b.Context(), id, chunkstore.Stamp{Version: 1}, from[i*size:][:size], 0)
			if err == nil {
				told[i] = n.board.Stamp(id)
				where[i], err = n.Locate(id, 0, size)
			}
			if err != nil {
				b.Fatal(err)
			}
		}
		b.SetBytes(size)
		for i := 0; b.Loop(); i++ {
			if _, err := p.Read(1, chunkstore.ID{Ino: 1, Index: uint64(i % chunks)}, told[i%chunks], where[i%chunks], buf, 0, false); err != nil {
				b.Fatal(err)
			}
		}
	})
}
