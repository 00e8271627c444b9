// Package codec is the binary coding of everything BenchFS writes to its log, its snapshots and the wire.
//
// A type states its fields once, in a Code method that both encodes and decodes, so that the two can never disagree:
//
//	func (a *Attr) Code(c *codec.Coder) {
//		codec.Uint(c, &a.Ino)
//		c.String(&a.Name)
//	}
//
// Integers are varints (zigzag when signed), strings and byte slices carry their length. A decoder never allocates more
// than its input could fill, and reports the first fault through [Coder.Err]; fields decoded after a fault are zero.
package codec

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math/bits"
)

// ErrMalformed is wrapped by every decoding error.
var ErrMalformed = errors.New("malformed encoding")

// Message is a value with a binary coding. Code is called with an encoding or a decoding Coder and must visit the same
// fields in the same order for both.
type Message interface{ Code(c *Coder) }

// Coder encodes to or decodes from one byte slice. Make one with [NewEncoder] or [NewDecoder].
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

// Decoding reports whether Code methods are to fill their fields rather than to write them.
func (c *Coder) Decoding() bool { return c.decoding }

// Err returns the first decoding fault.
func (c *Coder) Err() error { return c.err }

// Finish returns the first decoding fault, or an error when input is left over.
func (c *Coder) Finish() error {
	if c.err == nil && c.decoding && c.off != len(c.buf) {
		c.Fail("%d bytes left over", len(c.buf)-c.off)
	}
	return c.err
}

// Bytes returns what has been encoded, or what is left to decode.
func (c *Coder) Bytes() []byte { return c.buf[c.off:] }

// Fail records a decoding fault found by a Code method, such as a value out of range.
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
	if n <= 0 || n > 1 && c.buf[c.off+n-1] == 0 { // a value has one encoding only
		c.Fail("no varint")
		return 0
	}
	c.off += n
	return v
}

// Uint codes any unsigned integer as a varint; a value too large for its type is a fault.
func Uint[T ~uint8 | ~uint16 | ~uint32 | ~uint64 | ~uint | ~uintptr](c *Coder, v *T) {
	if !c.decoding {
		c.putUvarint(uint64(*v))
		return
	}
	u := c.getUvarint()
	*v = T(u)
	if uint64(*v) != u {
		*v = 0
		c.Fail("%d-bit value in a smaller field", bits.Len64(u))
	}
}

// Int codes any signed integer as a zigzag varint; a value too large for its type is a fault.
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
		c.Fail("%d-bit value in a smaller field", bits.Len64(u))
	}
}

// Bool codes a truth value as one byte.
func (c *Coder) Bool(v *bool) {
	b := uint8(0)
	if *v {
		b = 1
	}
	Uint(c, &b)
	if !c.decoding {
		return // v may be read by others
	}
	if b > 1 {
		c.Fail("%d is no truth value", b)
	}
	*v = b == 1
}

// Bits codes up to eight truth values as one byte. A single one is coded as by Bool, so others can join it.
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
		c.Fail("%#x has more than %d truth values", b, len(vs))
	}
	for i, v := range vs {
		*v = b>>i&1 == 1
	}
}

// take returns the next n encoded bytes.
func (c *Coder) take(n uint64) []byte {
	if c.err == nil && n > uint64(len(c.buf)-c.off) {
		c.Fail("%d bytes announced, %d left", n, len(c.buf)-c.off)
	}
	if c.err != nil {
		return nil
	}
	p := c.buf[c.off : c.off+int(n) : c.off+int(n)]
	c.off += int(n)
	return p
}

// String codes a string of any bytes.
func (c *Coder) String(v *string) {
	if c.decoding {
		*v = string(c.take(c.getUvarint()))
		return
	}
	c.putUvarint(uint64(len(*v)))
	c.buf = append(c.buf, *v...)
}

// Blob codes a byte slice. A decoded slice aliases the input; an empty one is nil.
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

// Slice codes the length of s and then each element with code. An empty slice decodes as nil.
func Slice[T any](c *Coder, s *[]T, code func(*Coder, *T)) {
	n := len(*s)
	Int(c, &n)
	if c.decoding {
		*s = nil
		// Every element takes at least one byte, so this bounds the allocation by the input.
		if n < 0 || n > len(c.buf)-c.off {
			c.Fail("%d elements announced, %d bytes left", n, len(c.buf)-c.off)
			return
		}
		if n > 0 {
			*s = make([]T, 0, min(n, 4096))
		}
		for range n {
			var v T
			if code(c, &v); c.err != nil {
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

// Messages codes a slice of values whose pointers are messages.
func Messages[T any, P interface {
	*T
	Message
}](c *Coder, s *[]T) {
	Slice(c, s, func(c *Coder, v *T) { P(v).Code(c) })
}
