// Package protobuf is a zero-copy field iterator on top of protowire.
package protobuf

import (
	"errors"
	"math"
	"unsafe"

	"google.golang.org/protobuf/encoding/protowire"
)

// Decoding errors.
var (
	ErrMalformed = errors.New("protobuf: truncated or malformed field")
	ErrWireType  = errors.New("protobuf: unexpected wire type")
)

// Field is one field of a message. The contents of fixed32 and group fields are skipped.
type Field struct {
	Num   protowire.Number
	Wire  protowire.Type
	Value uint64 // varint and fixed64 fields
	Bytes []byte // length-delimited fields; aliases the message, with no spare capacity
}

// Float returns the value of a double field.
func (f *Field) Float() float64 { return math.Float64frombits(f.Value) }

// Text returns Bytes as a string that aliases the message.
func (f *Field) Text() string { return unsafe.String(unsafe.SliceData(f.Bytes), len(f.Bytes)) }

// Parse sets f to the first field of b and returns the remaining bytes, or [ErrMalformed].
func (f *Field) Parse(b []byte) (rest []byte, err error) {
	num, wire, n := protowire.ConsumeTag(b)
	if n < 0 {
		return nil, ErrMalformed
	}
	*f = Field{Num: num, Wire: wire}
	b = b[n:]
	switch wire {
	case protowire.VarintType:
		f.Value, n = protowire.ConsumeVarint(b)
	case protowire.Fixed64Type:
		f.Value, n = protowire.ConsumeFixed64(b)
	case protowire.BytesType:
		var v []byte
		v, n = protowire.ConsumeBytes(b)
		f.Bytes = v[:len(v):len(v)]
	default:
		n = protowire.ConsumeFieldValue(num, wire, b)
	}
	if n < 0 {
		return nil, ErrMalformed
	}
	return b[n:], nil
}

// Walk calls visit for each field of message b and stops at the first error.
func Walk(b []byte, visit func(f Field) error) (err error) {
	var f Field
	for len(b) > 0 {
		b, err = f.Parse(b)
		if err != nil {
			return err
		}
		if err := visit(f); err != nil {
			return err
		}
	}
	return nil
}
