package metadata

import (
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/wal/frame"
)

// record is an entry of the log, or says that entries were removed from its end.
type record struct {
	raft.Log
	cut bool // the entry at Index and all behind it are gone
}

// Code implements [codec.Message].
func (r *record) Code(c *codec.Coder) {
	c.Bool(&r.cut)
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

// appendFrame adds a frame to b, the content of a write that goes to offset start. It returns the record's length too.
func appendFrame(b []byte, start int64, r *record) (_ []byte, n int) {
	at := len(b)
	b = codec.Append(append(b, make([]byte, frame.Head)...), r)
	n = len(b) - at - frame.Head
	return frame.Seal(b, at, start), n
}

func aligned(n int64) int64 { return (n + frame.Align - 1) &^ (frame.Align - 1) }

// readFrames calls fn for each record in b, the content of a log file up to a multiple of frame.Align, and returns the offset
// behind the last one. What follows must be zeros, or the rest of a single write that a crash cut off. If a frame of a later
// write is there, the log was whole once and has been damaged: to go on would be to lose acknowledged changes.
func readFrames(b []byte, fn func(at int64, n int, r *record)) (end int64, err error) {
	for body := frame.Open(b, 0, 0); body != nil; body = frame.Open(b[end:], 0, end) {
		var r record
		if err := codec.Decode(body, &r); err != nil {
			return end, fmt.Errorf("record at byte %d: %w", end, err)
		}
		fn(end, len(body), &r)
		end += frame.Bytes(len(body))
	}
	for at := end; at < int64(len(b)); at += frame.Align {
		if frame.Open(b[at:], end+1, at) != nil {
			return end, fmt.Errorf("%w at byte %d", ErrDamaged, end)
		}
	}
	return end, nil
}
