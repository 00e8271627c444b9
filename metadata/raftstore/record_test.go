package raftstore

import (
	"errors"
	"testing"
)

// FuzzFrames parses arbitrary segments. A record appended at the reported end must be readable.
func FuzzFrames(f *testing.F) {
	first, _ := appendFrame(nil, 0, &record{Index: 1, Term: 1, Data: []byte("data")})
	second, _ := appendFrame(nil, int64(len(first)), &record{Index: 1, truncate: true})
	f.Add(first)
	f.Add(append(first, second...))
	f.Fuzz(func(t *testing.T, b []byte) {
		b = append(b, zeros[:alignUp(int64(len(b)))-int64(len(b))]...)
		before := 0
		end, err := readFrames(b, func(int64, int, *record) { before++ })
		if err != nil {
			return
		}
		next, _ := appendFrame(b[:end:end], end, &record{})
		after := 0
		if _, err := readFrames(next, func(int64, int, *record) { after++ }); err != nil || after != before+1 {
			t.Errorf("%d records, then %d, %v", before, after, err)
		}
	})
}

// A corrupt frame is a torn write only if no later write follows it.
func TestCorruptFrame(t *testing.T) {
	r := &record{Index: 1, Term: 1, Data: make([]byte, 100)}
	corrupt, _ := appendFrame(nil, 0, r)
	corrupt[len(corrupt)/2] ^= 1
	ignore := func(int64, int, *record) {}

	sameWrite, _ := appendFrame(corrupt, 0, r)
	if end, err := readFrames(sameWrite, ignore); end != 0 || err != nil {
		t.Errorf("torn write: got %d, %v, want 0, nil", end, err)
	}
	laterWrite, _ := appendFrame(nil, int64(len(corrupt)), r)
	if _, err := readFrames(append(corrupt, laterWrite...), ignore); !errors.Is(err, ErrCorrupt) {
		t.Errorf("before a later write: got %v, want ErrCorrupt", err)
	}
}
