package wal

import (
	"bytes"
	"errors"
	"io"
	"os"
	"slices"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/wal/frame"
)

// Position is a place between two records. The zero value is before all.
type Position struct {
	Segment uint64
	Offset  int64
}

// Read calls fn for each record from a position on, until there is none or fn fails, and returns where to go on. A record is
// only valid during the call. next is the position behind it.
//
// Where a crash cut off a write, the segment ends with the last whole record. What is damaged otherwise is left out. The log
// tells of both, with the file and the offset.
func (j *Journal) Read(from Position, fn func(record []byte, next Position) error) (Position, error) {
	for {
		s, last, ok := j.at(from.Segment)
		if !ok {
			return from, nil
		}
		if s.number > from.Segment {
			from = Position{Segment: s.number}
		}
		switch {
		case from.Offset < s.bytes:
			b, err := j.load(from, s.bytes)
			if err == nil {
				from, err = j.scan(b, from, fn)
			}
			if err != nil {
				return from, err
			}
		case last:
			return from, nil
		default:
			from = Position{Segment: s.number + 1}
		}
	}
}

// at returns the first segment with the given number or a higher one, and whether it is the last, which may grow.
func (j *Journal) at(number uint64) (s segment, last, ok bool) {
	j.mu.Lock()
	defer j.mu.Unlock()
	i := slices.IndexFunc(j.segments, func(s segment) bool { return s.number >= number })
	if i < 0 {
		return segment{}, false, false
	}
	return j.segments[i], i == len(j.segments)-1, true
}

// load reads a segment from a position to an offset.
func (j *Journal) load(from Position, to int64) ([]byte, error) {
	f, err := j.cfg.FS.OpenFile(j.path(from.Segment), os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	defer f.Close() // it was only read
	b := make([]byte, to-from.Offset)
	if _, err := f.ReadAt(b, from.Offset); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	return b, nil
}

// scan calls fn for the records in b, which lies at a position.
func (j *Journal) scan(b []byte, from Position, fn func(record []byte, next Position) error) (Position, error) {
	for len(b) > 0 {
		record := frame.Open(b, 0, from.Offset)
		n := int64(0)
		if record == nil {
			n = j.skip(b, from)
		} else {
			n = min(frame.Bytes(len(record)), int64(len(b))) // a crash may have cut the zeros off
		}
		next := Position{from.Segment, from.Offset + n}
		if record != nil {
			if err := fn(record, next); err != nil {
				return from, err
			}
		}
		b, from = b[n:], next
	}
	return from, nil
}

// skip tells of a place that no record begins at, and returns after how many bytes of b one does.
func (j *Journal) skip(b []byte, at Position) int64 {
	n, damaged := nextFrame(b, at.Offset)
	where := []zap.Field{zap.String("file", j.path(at.Segment)), zap.Int64("offset", at.Offset), zap.Int64("bytes", n)}
	if damaged {
		j.cfg.Log.Error("journal is damaged, what is whole is kept", where...)
	} else if len(bytes.TrimLeft(b[:n], "\x00")) > 0 {
		j.cfg.Log.Warn("journal ends with a write that was cut off, what is whole is kept", where...)
	}
	return n
}
