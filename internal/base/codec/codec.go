// Package codec implements the binary encoding used in logs, snapshots and RPC messages.
//
// A type lists its fields once, in a Code method that both encodes and decodes, so the two
// directions cannot diverge:
//
//	func (a *Attr) Code(c *codec.Coder) {
//		codec.Uint(c, &a.Ino)
//		c.String(&a.Name)
//	}
//
// Integers are varints (zigzag if signed). Strings and slices are length-prefixed. A decoder's
// allocations are bounded by the size of its input. It reports the first error through [Coder.Err],
// and fields decoded after an error are zero.
package codec

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/bits"
)

// ErrMalformed is wrapped by every decoding error.
var ErrMalformed = errors.New("malformed encoding")

// Message is a value with a binary encoding. Code must visit the same fields in the same order when
// encoding and decoding.
type Message interface{ Code(c *Coder) }

// Coder encodes to or decodes from a byte slice. Create one with [NewEncoder] or [NewDecoder].
type Coder struct {
	buf      []byte
	off      int
	decoding bool
	err      error
}

// NewEncoder returns a Coder that appends to b.
func NewEncoder(b []byte) *Coder { return &Coder{buf: b} }

// NewDecoder returns a Coder that reads b. Byte slices it yields alias b.
func NewDecoder(b []byte) *Coder { return &Coder{buf: b, decoding: true} }

// Append encodes m to the end of b and returns the extended slice.
func Append(b []byte, m Message) []byte {
	c := Coder{buf: b}
	m.Code(&c)
	return c.buf
}

// Decode fills m from b, which must hold exactly one encoding of it. Byte slices in m alias b.
func Decode(b []byte, m Message) error {
	c := Coder{buf: b, decoding: true}
	m.Code(&c)
	return c.Finish()
}

// Decoding reports whether c is a decoder.
func (c *Coder) Decoding() bool { return c.decoding }

// Err returns the first decoding error.
func (c *Coder) Err() error { return c.err }

// Finish returns the first decoding error, or an error if there is trailing input.
func (c *Coder) Finish() error {
	if c.err == nil && c.decoding && c.off != len(c.buf) {
		c.Fail("%d trailing bytes", len(c.buf)-c.off)
	}
	return c.err
}

// Bytes returns the encoded output or, for a decoder, the remaining input.
func (c *Coder) Bytes() []byte { return c.buf[c.off:] }

// Fail records a decoding error found by a Code method, such as a value out of range.
func (c *Coder) Fail(format string, args ...any) {
	if c.err == nil {
		c.err = fmt.Errorf("%w at byte %d: %s", ErrMalformed, c.off, fmt.Sprintf(format, args...))
	}
}

func (c *Coder) putUvarint(v uint64) { c.buf = binary.AppendUvarint(c.buf, v) }

func (c *Coder) getUvarint() uint64 {
	if c.err != nil {
		return 0
	}
	v, n := binary.Uvarint(c.buf[c.off:])
	if n <= 0 || n > 1 && c.buf[c.off+n-1] == 0 { // reject non-canonical encodings
		c.Fail("invalid varint")
		return 0
	}
	c.off += n
	return v
}

// Uint encodes or decodes an unsigned varint. Decoding fails if the value overflows T.
func Uint[T ~uint8 | ~uint16 | ~uint32 | ~uint64 | ~uint | ~uintptr](c *Coder, v *T) {
	if !c.decoding {
		c.putUvarint(uint64(*v))
		return
	}
	u := c.getUvarint()
	*v = T(u)
	if uint64(*v) != u {
		*v = 0
		c.Fail("%d-bit value overflows the field", bits.Len64(u))
	}
}

// Int encodes or decodes a zigzag varint. Decoding fails if the value overflows T.
func Int[T ~int8 | ~int16 | ~int32 | ~int64 | ~int](c *Coder, v *T) {
	if !c.decoding {
		s := int64(*v)
		c.putUvarint(uint64(s<<1) ^ uint64(s>>63))
		return
	}
	u := c.getUvarint()
	s := int64(u>>1) ^ -int64(u&1)
	*v = T(s)
	if int64(*v) != s {
		*v = 0
		c.Fail("%d-bit value overflows the field", bits.Len64(u))
	}
}

// Bool encodes or decodes a boolean as one byte.
func (c *Coder) Bool(v *bool) {
	b := uint8(0)
	if *v {
		b = 1
	}
	Uint(c, &b)
	if !c.decoding {
		return // do not write to v, which may have concurrent readers
	}
	if b > 1 {
		c.Fail("invalid boolean %d", b)
	}
	*v = b == 1
}

// Bits encodes or decodes up to seven booleans as one byte. A single flag is encoded like Bool, so
// a Bool field can be extended compatibly.
func (c *Coder) Bits(vs ...*bool) {
	b := uint8(0)
	for i, v := range vs {
		if *v {
			b |= 1 << i
		}
	}
	Uint(c, &b)
	if !c.decoding {
		return
	}
	if b >= 1<<len(vs) {
		c.Fail("bit set %#x has more than %d flags", b, len(vs))
	}
	for i, v := range vs {
		*v = b>>i&1 == 1
	}
}

// take returns the next n encoded bytes.
func (c *Coder) take(n uint64) []byte {
	if c.err == nil && n > uint64(len(c.buf)-c.off) {
		c.Fail("length %d exceeds the remaining %d bytes", n, len(c.buf)-c.off)
	}
	if c.err != nil {
		return nil
	}
	p := c.buf[c.off : c.off+int(n) : c.off+int(n)]
	c.off += int(n)
	return p
}

// String encodes or decodes a string, which need not be UTF-8.
func (c *Coder) String(v *string) {
	if c.decoding {
		*v = string(c.take(c.getUvarint()))
		return
	}
	c.putUvarint(uint64(len(*v)))
	c.buf = append(c.buf, *v...)
}

// Blob encodes or decodes a byte slice. A decoded slice aliases the input, and is nil if empty.
func (c *Coder) Blob(v *[]byte) {
	if c.decoding {
		*v = nil
		if n := c.getUvarint(); n > 0 {
			*v = c.take(n)
		}
		return
	}
	c.putUvarint(uint64(len(*v)))
	c.buf = append(c.buf, *v...)
}

// Slice encodes or decodes a length-prefixed slice, calling code for each element. An empty slice
// decodes as nil.
func Slice[T any](c *Coder, s *[]T, code func(*Coder, *T)) {
	n := len(*s)
	Int(c, &n)
	if c.decoding {
		*s = nil
		// Every element takes at least one byte, so this bounds the allocation by the input.
		if n < 0 || n > len(c.buf)-c.off {
			c.Fail("invalid element count %d with %d bytes remaining", n, len(c.buf)-c.off)
			return
		}

		// An element can be far larger in memory than its one byte, so beyond a modest start, the slice grows only
		// with the elements that really decode.
		if n > 0 {
			*s = make([]T, 0, min(n, 4096))
		}
		for range n {
			var v T
			code(c, &v)
			if c.err != nil {
				*s = nil
				return
			}
			*s = append(*s, v)
		}
		return
	}
	for i := range *s {
		code(c, &(*s)[i])
	}
}

// Messages encodes or decodes a slice of values whose pointers implement [Message].
func Messages[T any, P interface {
	*T
	Message
}](c *Coder, s *[]T) {
	Slice(c, s, func(c *Coder, v *T) { P(v).Code(c) })
}
