// Package protobuf walks protobuf messages without copying them.
package protobuf

import (
	"encoding/binary"
	"errors"
	"math"
	"unsafe"
)

// The wire types of protobuf.
const (
	Varint   = 0
	Fixed64  = 1
	Bytes    = 2
	group    = 3 // long out of use, but to be skipped
	groupEnd = 4
	Fixed32  = 5
)

// What can be wrong with a message.
var (
	ErrMalformed = errors.New("protobuf: the message ends within a field")
	ErrWireType  = errors.New("protobuf: a field has the wrong wire type")
)

// Field is one field of a message. Its bytes point into the message.
type Field struct {
	Num   int32
	Wire  uint8  // the wire type
	Value uint64 // of a varint or a fixed number
	Bytes []byte
}

// Float returns the value of a double.
func (f *Field) Float() float64 { return math.Float64frombits(f.Value) }

// Text returns the bytes as a string that points into the message.
func (f *Field) Text() string { return unsafe.String(unsafe.SliceData(f.Bytes), len(f.Bytes)) }

// Uvarint returns the number that b begins with and how many bytes it takes, or 0 bytes when it is torn. Bits beyond 64
// are ignored, as protobuf does.
func Uvarint(b []byte) (v uint64, n int) {
	if len(b) > 0 && b[0] < 0x80 {
		return uint64(b[0]), 1
	}
	return longUvarint(b)
}

func longUvarint(b []byte) (v uint64, n int) {
	for i, c := range b[:min(len(b), binary.MaxVarintLen64)] {
		v |= uint64(c&0x7f) << (7 * i)
		if c < 0x80 {
			return v, i + 1
		}
	}
	return 0, 0
}

// Next cuts the first field off b, which is not empty.
func Next(b []byte) (f Field, rest []byte, err error) {
	tag, n := Uvarint(b)
	if n == 0 {
		return f, nil, ErrMalformed
	}
	b = b[n:]
	f.Num, f.Wire = int32(tag>>3), uint8(tag&7)
	if f.Num <= 0 || f.Wire == groupEnd {
		return f, nil, ErrWireType
	}
	switch f.Wire {
	case Varint:
		if f.Value, n = Uvarint(b); n == 0 {
			return f, nil, ErrMalformed
		}
	case Fixed64:
		if n = 8; len(b) < n {
			return f, nil, ErrMalformed
		}
		f.Value = binary.LittleEndian.Uint64(b)
	case Bytes:
		size, m := Uvarint(b)
		if m == 0 || size > uint64(len(b)-m) {
			return f, nil, ErrMalformed
		}
		n = m + int(size)
		f.Bytes = b[m:n:n]
	default:
		if n, err = skip(b, f.Wire); err != nil {
			return f, nil, err
		}
	}
	return f, b[n:], nil
}

// skip returns how many bytes a field takes that nobody reads, the tag aside.
func skip(b []byte, wire uint8) (n int, err error) {
	for depth := 0; ; {
		switch wire {
		case Varint:
			_, m := Uvarint(b[n:])
			if m == 0 {
				return 0, ErrMalformed
			}
			n += m
		case Fixed64:
			n += 8
		case Bytes:
			size, m := Uvarint(b[n:])
			if m == 0 || size > uint64(len(b)) {
				return 0, ErrMalformed
			}
			n += m + int(size)
		case group:
			depth++
		case groupEnd:
			depth--
		case Fixed32:
			n += 4
		default:
			return 0, ErrWireType
		}
		if n > len(b) {
			return 0, ErrMalformed
		}
		if depth == 0 {
			return n, nil
		}
		tag, m := Uvarint(b[n:])
		if m == 0 {
			return 0, ErrMalformed
		}
		n, wire = n+m, uint8(tag&7)
	}
}

// Walk calls do with each field of message b.
func Walk(b []byte, do func(f Field) error) error {
	for len(b) > 0 {
		f, rest, err := Next(b)
		if err != nil {
			return err
		}
		if err := do(f); err != nil {
			return err
		}
		b = rest
	}
	return nil
}
