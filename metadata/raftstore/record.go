package raftstore

import (
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/wal/frame"
)

// record is either a Raft log entry or a marker that truncates the log's tail.
type record struct {
	raft.Log
	truncate bool // discard the entries from Index on
}

// Code implements [codec.Message].
func (r *record) Code(c *codec.Coder) {
	c.Bool(&r.truncate)
	codec.Uint(c, &r.Index)
	codec.Uint(c, &r.Term)
	codec.Uint(c, &r.Type)
	at := int64(0)
	if !r.AppendedAt.IsZero() {
		at = r.AppendedAt.UnixNano()
	}
	codec.Int(c, &at)
	if c.Decoding() && at != 0 {
		r.AppendedAt = time.Unix(0, at)
	}
	c.Blob(&r.Extensions)
	c.Blob(&r.Data)
}

// appendFrame appends r as a frame to b, which will be written at file offset start. It also
// returns the length of the encoded record.
func appendFrame(b []byte, start int64, r *record) (_ []byte, n int) {
	at := len(b)
	b = codec.Append(append(b, make([]byte, frame.HeaderSize)...), r)
	n = len(b) - at - frame.HeaderSize
	return frame.Seal(b, at, start), n
}

func alignUp(n int64) int64 { return (n + frame.Align - 1) &^ (frame.Align - 1) }

// readFrames calls fn for each record in b and returns the offset past the last one. b holds a
// segment, padded to a multiple of frame.Align.
//
// The remainder must be zeros or a single torn write. A valid frame from a later write proves that
// synced data was corrupted. That is reported as [ErrCorrupt], because truncating the log there
// would lose acknowledged entries.
func readFrames(b []byte, fn func(at int64, n int, r *record)) (end int64, err error) {
	for body := frame.Decode(b, 0, 0); body != nil; body = frame.Decode(b[end:], 0, end) {
		var r record
		if err := codec.Decode(body, &r); err != nil {
			return end, fmt.Errorf("record at byte %d: %w", end, err)
		}
		fn(end, len(body), &r)
		end += frame.Size(len(body))
	}

	// The frames of a torn write can reach the disk in any order, so only one whose write began after end counts.
	for at := end; at < int64(len(b)); at += frame.Align {
		if frame.Decode(b[at:], end+1, at) != nil {
			return end, fmt.Errorf("%w at byte %d", ErrCorrupt, end)
		}
	}
	return end, nil
}
