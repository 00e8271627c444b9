package store

import (
	"encoding/binary"
	"errors"
	"slices"

	"github.com/golang/snappy"

	"github.com/benchfs/benchfs/internal/telemetry/push"
)

// A record of the journal is a write request as it came, packed with snappy, behind a head. The head is a byte, whose lower half
// is the version of remote write (1 or 2) and whose upper half says who else has the request (an index of scopes); how many of
// its samples were refused; and the number of each in the order they were tried, as the distance to the one before. Numbers are
// uvarints.
type head struct {
	v2      bool
	scope   push.Scope
	refused []int
}

var scopes = []push.Scope{push.Alone, push.First, push.Copy, push.Past, push.PastCopy}

// copyScopes has the scopes of writes that another store gets a copy of, and those of the copies.
var copyScopes = map[push.Scope]push.Scope{push.Alone: push.Copy, push.Past: push.PastCopy}

var errRecord = errors.New("record of the metrics journal is not as it was written")

func (h head) encode() []byte {
	first := byte(1)
	if h.v2 {
		first = 2
	}
	b := binary.AppendUvarint([]byte{first | byte(slices.Index(scopes, h.scope))<<4}, uint64(len(h.refused)))
	last := 0
	for _, n := range h.refused {
		b = binary.AppendUvarint(b, uint64(n-last))
		last = n
	}
	return b
}

// readHead returns the head and the body of a record.
func readHead(record []byte) (h head, body []byte, err error) {
	if len(record) == 0 || record[0]&15 > 2 || int(record[0]>>4) >= len(scopes) {
		return h, nil, errRecord
	}
	h.v2, h.scope = record[0]&15 == 2, scopes[record[0]>>4]
	body = record[1:]
	next := func() int {
		v, n := binary.Uvarint(body)
		if n <= 0 || v > 1<<32 {
			err = errRecord
			return 0
		}
		body = body[n:]
		return int(v)
	}
	for n, last := next(), 0; n > 0 && err == nil; n-- {
		last += next()
		h.refused = append(h.refused, last)
	}
	return h, body, err
}

// unpack reads a record into b and returns which of its samples were refused.
func (b *write) unpack(record []byte) (refused []int, err error) {
	h, body, err := readHead(record)
	if err != nil {
		return nil, err
	}
	if b.plain, err = snappy.Decode(b.plain[:cap(b.plain)], body); err != nil {
		return nil, err
	}
	return h.refused, b.decode(b.plain, h.v2)
}

func (b *write) decode(plain []byte, v2 bool) error {
	if v2 {
		return b.request.Decode2(plain)
	}
	return b.request.Decode1(plain)
}
