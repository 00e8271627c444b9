package store

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"hash"
	"strings"

	"github.com/cespare/xxhash/v2"
)

// Checksum hashes the segments of a range. Copies from and to S3 use MD5, to match ETags. Others use XXH64 over the
// offsets and contents of the segments that are not all zero, so that holes need not be read.
type Checksum struct {
	hash    hash.Hash
	IsMD5   bool
	HasData bool // a segment has been hashed
}

// NewChecksum returns the checksum of no data.
func NewChecksum(useMD5 bool) *Checksum {
	if useMD5 {
		return &Checksum{hash: md5.New(), IsMD5: true}
	}
	return &Checksum{hash: xxhash.New()}
}

// Add is a [SegmentFunc] that never fails.
func (c *Checksum) Add(off int64, p []byte) error {
	if !c.IsMD5 {
		if IsZero(p) {
			return nil
		}
		c.hash.Write(binary.BigEndian.AppendUint64(nil, uint64(off)))
	}

	c.HasData = true
	c.hash.Write(p)
	return nil
}

// String returns the sum in hexadecimal.
func (c *Checksum) String() string { return hex.EncodeToString(c.hash.Sum(nil)) }

// IsZero reports whether p has only zeros. It compares each byte with its neighbor, because bytes.Equal is vectorized
// and a loop is not.
func IsZero(p []byte) bool { return len(p) == 0 || p[0] == 0 && bytes.Equal(p[1:], p[:len(p)-1]) }

// Sum returns the checksum of a range of e. It is comparable with other sums of the same range and kind.
func Sum(ctx context.Context, src Source, e Entry, s Span, useMD5 bool) (string, error) {
	if useMD5 {
		e.Sparse = false // the zeros count
	}

	sum := NewChecksum(useMD5)
	err := src.Read(ctx, &e, s, sum.Add)
	return sum.String(), err
}

// IsMultipart reports whether an ETag is that of an object that was uploaded in parts.
func IsMultipart(etag string) bool { return strings.Contains(etag, "-") }

// MatchesETag reports whether etag is that of an object whose parts have the MD5 sums of the receipts.
func MatchesETag(etag string, parts []Receipt) bool {
	if !IsMultipart(etag) {
		return len(parts) == 1 && parts[0].Sum == etag
	}

	all := md5.New()
	for _, p := range parts {
		sum, _ := hex.DecodeString(p.Sum) // an invalid sum yields an ETag that matches nothing
		all.Write(sum)
	}
	return etag == fmt.Sprintf("%x-%d", all.Sum(nil), len(parts))
}
