package store

import (
	"encoding/binary"
	"errors"
	"slices"

	"github.com/golang/snappy"

	"github.com/benchfs/benchfs/internal/stats/push"
)

// recordHeader precedes the snappy-compressed write request in a WAL record. Its encoding is:
//
//	byte     low nibble: remote write version (1 or 2); high nibble: index into scopes
//	uvarint  number of rejected samples
//	uvarint  ordinal of each rejected sample in append order, delta-encoded
type recordHeader struct {
	v2       bool
	scope    push.Scope
	rejected []int
}

// scopes are numbered by their position, which is part of the WAL's format.
var scopes = []push.Scope{
	push.ScopeDefault, push.ScopePrimary, push.ScopeReplica, push.ScopeBackfill,
	push.ScopeBackfillReplica, push.ScopeExternalReplica,
}

// replicaScopes maps the scope of each write that needs replication to the scope of its replica.
var replicaScopes = map[push.Scope]push.Scope{
	push.ScopeDefault: push.ScopeExternalReplica, push.ScopeBackfill: push.ScopeBackfillReplica,
}

var errCorruptRecord = errors.New("corrupt metrics WAL record")

func (h recordHeader) encode() []byte {
	first := byte(1)
	if h.v2 {
		first = 2
	}
	b := binary.AppendUvarint([]byte{first | byte(slices.Index(scopes, h.scope))<<4}, uint64(len(h.rejected)))
	last := 0
	for _, n := range h.rejected {
		b = binary.AppendUvarint(b, uint64(n-last))
		last = n
	}
	return b
}

// parseRecord splits a record into its header and body. body aliases record.
func parseRecord(record []byte) (h recordHeader, body []byte, err error) {
	if len(record) == 0 || record[0]&15 > 2 || int(record[0]>>4) >= len(scopes) {
		return h, nil, errCorruptRecord
	}
	h.v2 = record[0]&15 == 2
	h.scope = scopes[record[0]>>4]
	body = record[1:]
	next := func() int {
		v, n := binary.Uvarint(body)
		if n <= 0 || v > 1<<32 {
			err = errCorruptRecord
			return 0
		}
		body = body[n:]
		return int(v)
	}
	for n, last := next(), 0; n > 0 && err == nil; n-- {
		last += next()
		h.rejected = append(h.rejected, last)
	}
	return h, body, err
}

// decodeRecord decodes a record into b and returns the ordinals of its rejected samples.
func (b *writeBuffer) decodeRecord(record []byte) (rejected []int, err error) {
	h, body, err := parseRecord(record)
	if err != nil {
		return nil, err
	}
	b.plain, err = snappy.Decode(b.plain[:cap(b.plain)], body)
	if err != nil {
		return nil, err
	}
	return h.rejected, b.decode(b.plain, h.v2)
}

func (b *writeBuffer) decode(plain []byte, v2 bool) error {
	if v2 {
		return b.request.Decode2(plain)
	}
	return b.request.Decode1(plain)
}
