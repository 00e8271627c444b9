package bench

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
)

const (
	unit     = 4096      // bytes of a file that are told apart from all others
	noiseLen = 256 << 10 // small enough for a processor's cache, so that filling and checking cost little
)

// noise is what all content is cut from. It does not compress.
var noise = func() []byte {
	b := make([]byte, noiseLen+unit)
	r := rand.NewChaCha8([32]byte{1})
	_, _ = r.Read(b) // it never fails
	return b
}()

// content is what a file holds: a function of its seed and the offset.
type content uint64

// contentOf returns the content of a file for a benchmark's seed; generation tells what is written anew from what was there.
func contentOf(seed uint64, file, generation int) content {
	return content(mix(mix(mix(seed)^uint64(file)) ^ uint64(generation)))
}

// mix is the finisher of SplitMix64: each bit of x changes half the bits of the result.
func mix(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}

// each calls fn with the pieces of p, which begins at off of the file, and what they hold: a stamp and noise.
func (c content) each(p []byte, off int64, fn func(p []byte, at int64, head, tail []byte) error) error {
	var head [8]byte
	for len(p) > 0 {
		lo := off % unit
		hi := min(unit, lo+int64(len(p)))
		stamp := mix(uint64(c) ^ uint64(off/unit))
		binary.LittleEndian.PutUint64(head[:], stamp)
		start := int64(stamp % noiseLen)
		if err := fn(p[:hi-lo], off, head[min(lo, 8):min(hi, 8)], noise[start+max(lo, 8):start+max(hi, 8)]); err != nil {
			return err
		}
		p, off = p[hi-lo:], off+hi-lo
	}
	return nil
}

// fill makes p what the file holds from off on.
func (c content) fill(p []byte, off int64) {
	_ = c.each(p, off, func(p []byte, _ int64, head, tail []byte) error {
		copy(p[copy(p, head):], tail)
		return nil
	})
}

// check returns a [DataError] for the first byte of p that is not what the file holds from off on.
func (c content) check(name string, p []byte, off int64) error {
	return c.each(p, off, func(p []byte, at int64, head, tail []byte) error {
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

// DataError says that a file does not hold what was written to it.
type DataError struct {
	File      string
	Off       int64
	Got, Want byte
}

func (e *DataError) Error() string {
	return fmt.Sprintf("wrong data in %s: byte %d is %#02x and was written as %#02x", e.File, e.Off, e.Got, e.Want)
}
