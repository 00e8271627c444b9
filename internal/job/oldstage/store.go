package oldstage

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"hash"

	"github.com/cespare/xxhash/v2"
)

// segmentBytes is the maximum size of a read or write. It equals the default chunk size.
const segmentBytes = 4 << 20

// store is one side of a transfer: a [tree] or a [bucket].
type store interface {
	source
	destination
	// checkWritable verifies that the store accepts new files.
	checkWritable(ctx context.Context) error
	// placeMarker returns an entry that probe finds only in this very store.
	placeMarker(ctx context.Context, write bool) (marker entry, remove func(), err error)
	probe(ctx context.Context, marker entry) error
	close()
}

// source reads files.
type source interface {
	// list passes the entries of a directory to visit, a page at a time. Names are not validated.
	list(ctx context.Context, dir string, visit func([]entry)) error
	// stat returns the current state of e.
	stat(ctx context.Context, e entry) (entry, error)
	// split divides a large file into ranges, and completes e.
	split(ctx context.Context, e *entry) ([]span, error)
	// read passes a range of a file, or the target of a symlink, to visit in ascending segments that
	// start at multiples of segmentBytes from s.Off. It may omit segments within holes if e.Sparse is
	// set. It completes e before the first call, and returns errChanged unless the data is that of
	// e.Version; but see [tree.verify].
	read(ctx context.Context, e *entry, s span, visit func(off int64, p []byte) error) error
}

// destination writes files. Workers call copyFile and copyRange, and the coordinator the rest.
type destination interface {
	// makeDir prepares a directory for writing. old is the entry in its place, or nil.
	makeDir(ctx context.Context, dir entry, old *entry) error
	// finishDir sets a directory's attributes and makes its entries durable.
	finishDir(ctx context.Context, dir entry, empty bool) error
	// newTemp returns the value of piece.Temp for a small file.
	newTemp(e entry) string
	copyFile(ctx context.Context, src source, p piece) (outcome, error)
	// keepFile is called for a large file whose contents are up to date. It reports whether the
	// attributes are too, after correcting them if possible.
	keepFile(ctx context.Context, e entry) bool
	// begin starts a large file. With resume, it continues an interrupted run if it can; leftover is
	// the path of that run's temporary file, if any.
	begin(ctx context.Context, e entry, resume bool, leftover string) (upload, error)
	copyRange(ctx context.Context, src source, p piece) (outcome, error)
	// commit publishes a large file. It returns errRestart if the file must be copied again.
	commit(ctx context.Context, e entry, u upload, ranges []outcome) error
	// discard removes a temporary file or upload, even if the transfer has been canceled.
	discard(e entry, temp string)
	removeFile(ctx context.Context, name string) error
	// saveFile gives a file that is about to be replaced another name.
	saveFile(ctx context.Context, e entry, to string) error
	// moveDir and removeDir are atomic, in S3 only together with [repair]. The new name must be unused.
	moveDir(ctx context.Context, from, to string) error
	removeDir(ctx context.Context, name string) error
	// recoverPrevious completes or undoes the replacement of name, whose previous version is whole.
	recoverPrevious(ctx context.Context, previous entry, name string, state dirState) error
}

// upload is a large file under construction.
type upload struct {
	temp   string         // see piece.Temp
	reused bool           // it is from an interrupted run
	etags  map[int]string // of the parts that S3 already has
	out    *output        // the open file, if all ranges are written by this process
}

// checkUnchanged returns errChanged unless e is still current, and otherwise completes it.
func checkUnchanged(ctx context.Context, src source, e *entry) error {
	now, err := src.stat(ctx, *e)
	if err != nil {
		return err
	} else if now.Version != e.Version {
		return errChanged
	}
	if e.As == "" { // stage-out has chosen the attributes of the copy
		*e = now
	}
	return nil
}

const (
	rangeBytes = 16 << 20 // larger files are split into ranges of at least this size
	maxRanges  = 10000    // S3's limit on parts
)

// splitEvenly divides a file into ranges that are whole segments, so that writers on different nodes
// never share a page.
func splitEvenly(size int64) (spans []span) {
	step := max(rangeBytes, (size/maxRanges/segmentBytes+1)*segmentBytes)
	for off := int64(0); off == 0 || off < size; off += step {
		spans = append(spans, span{off, min(step, size-off)})
	}
	return spans
}

// checksum hashes the segments of a range. Transfers with S3 use MD5, to match ETags. Others use
// XXH64 over the offsets and contents of the segments that are not all zero, so holes need not be read.
type checksum struct {
	hash  hash.Hash
	dense bool
	empty bool // no segment has been hashed
}

func newChecksum(useMD5 bool) *checksum {
	if useMD5 {
		return &checksum{hash: md5.New(), dense: true, empty: true}
	}
	return &checksum{hash: xxhash.New(), empty: true}
}

func (c *checksum) add(off int64, p []byte) error {
	if !c.dense {
		if isZero(p) {
			return nil
		}
		c.hash.Write(binary.BigEndian.AppendUint64(nil, uint64(off)))
	}
	c.empty = false
	c.hash.Write(p)
	return nil
}

func isZero(p []byte) bool { return len(p) == 0 || p[0] == 0 && bytes.Equal(p[1:], p[:len(p)-1]) }

func (c *checksum) String() string { return hex.EncodeToString(c.hash.Sum(nil)) }

// sumSource returns the checksum of a range of e.
func sumSource(ctx context.Context, src source, e *entry, s span, useMD5 bool) (string, error) {
	sum := newChecksum(useMD5)
	err := src.read(ctx, e, s, sum.add)
	return sum.String(), err
}

// multipartETag returns the ETag of an object whose parts have the given MD5 sums.
func multipartETag(parts []outcome) string {
	h := md5.New()
	for _, p := range parts {
		b, _ := hex.DecodeString(p.Sum) // an invalid sum yields an ETag that matches nothing
		h.Write(b)
	}
	return fmt.Sprintf("%x-%d", h.Sum(nil), len(parts))
}
