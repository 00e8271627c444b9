package bench

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
)

const (
	blockBytes = 4096      // each block of this size has unique content
	noiseLen   = 256 << 10 // fits in the CPU cache, which keeps generation and verification cheap
)

// noise is the incompressible random data from which file content is taken.
var noise = func() []byte {
	b := make([]byte, noiseLen+blockBytes)
	r := rand.NewChaCha8([32]byte{1})
	_, _ = r.Read(b) // never fails
	return b
}()

// content is a seed that determines a file's data at every offset.
type content uint64

// contentOf derives a file's content from the benchmark seed. generation distinguishes an overwrite
// from the data it replaces.
func contentOf(seed uint64, file, generation int) content {
	return content(splitMix64(splitMix64(splitMix64(seed)^uint64(file)) ^ uint64(generation)))
}

// splitMix64 hashes x with one step of the SplitMix64 generator.
func splitMix64(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// forEachBlock splits p, which starts at file offset off, at block boundaries. It calls fn with
// each piece and its expected data: head from the block's 8-byte stamp, and tail from noise.
func (c content) forEachBlock(p []byte, off int64, fn func(p []byte, at int64, head, tail []byte) error) error {
	var head [8]byte
	for len(p) > 0 {
		lo := off % blockBytes
		hi := min(blockBytes, lo+int64(len(p)))

		// Random bytes for a whole block would cost CPU time that the benchmark needs. So only the stamp is
		// computed: it exposes a block of another file, offset or generation. It also selects the window of noise,
		// so that the rest of a misplaced block differs too.
		stamp := splitMix64(uint64(c) ^ uint64(off/blockBytes))
		binary.LittleEndian.PutUint64(head[:], stamp)
		tail := noise[stamp%noiseLen:][max(lo, 8):max(hi, 8)]
		if err := fn(p[:hi-lo], off, head[min(lo, 8):min(hi, 8)], tail); err != nil {
			return err
		}
		p = p[hi-lo:]
		off += hi - lo
	}
	return nil
}

// fill fills p with the file's data at offset off.
func (c content) fill(p []byte, off int64) {
	_ = c.forEachBlock(p, off, func(p []byte, _ int64, head, tail []byte) error {
		copy(p[copy(p, head):], tail)
		return nil
	})
}

// verify compares p with the file's data at offset off and returns a [DataError] for the first
// mismatch.
func (c content) verify(name string, p []byte, off int64) error {
	return c.forEachBlock(p, off, func(p []byte, at int64, head, tail []byte) error {
		if bytes.Equal(p[:len(head)], head) && bytes.Equal(p[len(head):], tail) {
			return nil
		}
		want := append(bytes.Clone(head), tail...)
		for i := range p {
			if p[i] != want[i] {
				return &DataError{File: name, Off: at + int64(i), Got: p[i], Want: want[i]}
			}
		}
		return nil
	})
}

// DataError reports that the data read from a file differs from the data written.
type DataError struct {
	File      string
	Off       int64
	Got, Want byte
}

func (e *DataError) Error() string {
	return fmt.Sprintf("data mismatch in %s: byte %d is %#02x, want %#02x", e.File, e.Off, e.Got, e.Want)
}
