package wal

import (
	"bytes"
	"errors"
	"io"
	"os"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/wal/frame"
)

// Position is a record boundary. The zero value is the start of the log.
type Position struct {
	Segment uint64
	Offset  int64
}

// Before reports whether p precedes q.
func (p Position) Before(q Position) bool {
	return p.Segment < q.Segment || p.Segment == q.Segment && p.Offset < q.Offset
}

// Read calls fn for each record starting at from, until the log ends or fn fails, and returns the
// position to resume at. record is valid only during the call, and next is the position after it.
//
// Torn writes and corrupt records are skipped, and logged with their file and offset.
func (l *Log) Read(from Position, fn func(record []byte, next Position) error) (Position, error) {
	for {
		next, size := l.seek(from)
		if next.Offset >= size {
			return next, nil
		}
		var err error
		from, err = l.scan(next, size, fn, nil)
		if err != nil {
			return from, err
		}
	}
}

// ReadSegment is like [Log.Read], but reads only the records of s.
func (l *Log) ReadSegment(s Segment, fn func(record []byte, next Position) error) error {
	_, err := l.scan(Position{Segment: s.Number}, s.Bytes, fn, nil)
	return err
}

// seek moves p past dropped and exhausted segments, to where the next record is or will be, and returns the size of
// that segment. There is nothing to read if the offset is not below the size. seek never moves past the newest segment,
// which may still grow.
func (l *Log) seek(p Position) (next Position, size int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, s := range l.segments {
		if s.Number < p.Segment {
			continue
		}
		if s.Number > p.Segment {
			p = Position{Segment: s.Number}
		}
		size = s.Bytes
		if p.Offset < size {
			break
		}
	}
	return p, size
}

// scan calls fn for each record in the bytes [from.Offset, to) of a segment, and skipped, unless it is nil, for each
// run of invalid data.
func (l *Log) scan(
	from Position, to int64, fn func(record []byte, next Position) error, skipped func(next Position) error,
) (Position, error) {
	// A descriptor of its own keeps the read independent of the writer and of Drop. It is closed before fn is
	// called, which may block for long and would keep a dropped segment's space in use. If the file is shorter than
	// expected, the rest of b stays zero and is skipped as invalid.
	f, err := l.cfg.FS.OpenFile(l.path(from.Segment), os.O_RDONLY, 0)
	if err != nil {
		return from, err
	}
	b := make([]byte, to-from.Offset)
	_, err = f.ReadAt(b, from.Offset)
	_ = f.Close() // read-only
	if err != nil && !errors.Is(err, io.EOF) {
		return from, err
	}

	// Invalid data does not end the scan, since the records after it were acknowledged too. The position advances
	// only after fn has succeeded, so that a retry gets the same record.
	for len(b) > 0 {
		record := frame.Decode(b, 0, from.Offset)
		n := min(frame.Size(len(record)), int64(len(b))) // a crash may have truncated the padding
		var err error
		if record != nil {
			err = fn(record, Position{from.Segment, from.Offset + n})
		} else {
			n = l.skipInvalid(b, from)
			if skipped != nil {
				err = skipped(Position{from.Segment, from.Offset + n})
			}
		}
		if err != nil {
			return from, err
		}
		b = b[n:]
		from.Offset += n
	}
	return from, nil
}

// skipInvalid logs the invalid data at the start of b and returns its length.
func (l *Log) skipInvalid(b []byte, at Position) int64 {
	n, corrupt := nextFrame(b, at.Offset)
	fields := []zap.Field{zap.String("file", l.path(at.Segment)), zap.Int64("offset", at.Offset), zap.Int64("bytes", n)}
	if corrupt {
		l.cfg.Log.Error("write-ahead log is corrupt; skipping to the next valid record", fields...)
	} else if len(bytes.TrimLeft(b[:n], "\x00")) > 0 {
		l.cfg.Log.Warn("write-ahead log ends in a torn write; ignoring the incomplete record", fields...)
	}
	return n
}
