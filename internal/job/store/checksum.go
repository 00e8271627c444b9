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

// checksum hashes the segments of a range. Copies from and to S3 use MD5, to match ETags. Others use XXH64 over the
// offsets and contents of the segments that are not all zero, so that holes need not be read.
type checksum struct {
	hash    hash.Hash
	isMD5   bool
	hasData bool // a segment has been hashed
}

func newChecksum(useMD5 bool) *checksum {
	if useMD5 {
		return &checksum{hash: md5.New(), isMD5: true}
	}
	return &checksum{hash: xxhash.New()}
}

// add is a [SegmentFunc] that never fails.
func (c *checksum) add(off int64, p []byte) error {
	if !c.isMD5 {
		if isZero(p) {
			return nil
		}
		c.hash.Write(binary.BigEndian.AppendUint64(nil, uint64(off)))
	}

	c.hasData = true
	c.hash.Write(p)
	return nil
}

func (c *checksum) String() string { return hex.EncodeToString(c.hash.Sum(nil)) }

// isZero compares each byte with its neighbor, because bytes.Equal is vectorized and a loop is not.
func isZero(p []byte) bool { return len(p) == 0 || p[0] == 0 && bytes.Equal(p[1:], p[:len(p)-1]) }

// Sum returns the checksum of a range of e. It is comparable with other sums of the same range and kind.
func Sum(ctx context.Context, src Source, e Entry, s Span, useMD5 bool) (string, error) {
	if useMD5 {
		e.Sparse = false // the zeros count
	}

	sum := newChecksum(useMD5)
	err := src.Read(ctx, &e, s, sum.add)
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
