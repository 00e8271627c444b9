package sectorsum

import (
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"testing"
)

func appendOneByOne(sums []uint32, data []byte) []uint32 {
	for ; len(data) >= sectorBytes; data = data[sectorBytes:] {
		sums = append(sums, crc32.Checksum(data[:sectorBytes], castagnoli))
	}
	return sums
}

func makeRandom(n int) []byte {
	data := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	return data
}

func TestAppendMatchesStandardLibrary(t *testing.T) {
	data := makeRandom(1 << 20)
	for n := 0; n < len(data)/2; n += sectorBytes / 2 {
		part := data[n%67:][:n] // of any alignment
		if got, want := Append([]uint32{7}, part), appendOneByOne([]uint32{7}, part); !slices.Equal(got, want) {
			t.Fatalf("checksums of %d bytes = %x, want %x", n, got, want)
		}
	}
}

// BenchmarkUncached goes through more data than a CPU's cache holds.
func BenchmarkUncached(b *testing.B) {
	data := makeRandom(256 << 20)
	for name, sum := range map[string]func([]uint32, []byte) []uint32{"interleaved": Append, "plain": appendOneByOne} {
		b.Run(name, func(b *testing.B) {
			b.SetBytes(int64(len(data)))
			var sums []uint32
			for b.Loop() {
				for part := range slices.Chunk(data, 1<<20) {
					sums = sum(sums[:0], part)
				}
			}
		})
	}
}
