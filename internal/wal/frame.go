package wal

import "github.com/benchfs/benchfs/internal/wal/frame"

// appendFrame adds a frame to b, the content of a write that goes to offset start. The record is given in parts.
func appendFrame(b []byte, start int64, record [][]byte) []byte {
	at := len(b)
	b = append(b, make([]byte, frame.Head)...)
	for _, part := range record {
		b = append(b, part...)
	}
	return frame.Seal(b, at, start)
}

// nextFrame returns how far into b, which lies at offset at of a file and begins with no frame, there is one, or the length of
// b. It reports damage if a later write is there: a crash can only cut off the last one.
func nextFrame(b []byte, at int64) (n int64, damaged bool) {
	n = int64(len(b))
	for i := int64(frame.Align); i < int64(len(b)); i += frame.Align {
		if n == int64(len(b)) && frame.Open(b[i:], 0, at+i) != nil {
			n = i
		}
		if n < int64(len(b)) && frame.Open(b[i:], at+1, at+i) != nil {
			return n, true
		}
	}
	return n, false
}
