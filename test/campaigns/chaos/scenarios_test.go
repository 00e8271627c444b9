package chaos

import (
	"bytes"
	"testing"
)

func TestCheckMissingWrites(t *testing.T) {
	// Each character stands for a word, and a dot for zeros.
	words := func(text string) (p []byte) {
		for _, c := range bytes.ReplaceAll([]byte(text), []byte("."), []byte{0}) {
			p = append(p, bytes.Repeat([]byte{c}, wordBytes)...)
		}
		return p
	}
	healthy, failed := &bufferedFile{}, &bufferedFile{}
	changes := []resizeChange{
		{data: words("aaaaa"), unsyncedBy: healthy},
		{off: 3 * wordBytes},
		{off: 1 * wordBytes, data: words("bbb"), unsyncedBy: failed},
		{off: 2 * wordBytes, data: words("c"), unsyncedBy: healthy},
		{off: 6 * wordBytes, data: words("dd"), unsyncedBy: failed},
	}
	for _, tt := range []struct {
		name, got string
		ok        bool
	}{
		{"nothing is missing", "abcb..dd", true},
		{"the last write is missing", "abcb", true},
		{"both writes are missing", "aac", true},
		{"parts are missing", "abc...d", true},
		{"a write of the healthy file is missing", "abbb..dd", false},
		{"zeros replace older data", "a.cb..dd", false},
		{"truncated data returns", "abca..dd", false},
		{"a hole has data", "abcbd.dd", false},
		{"unknown data", "abcb..dx", false},
		{"too short", "ab", false},
		{"ends in a hole", "abcb..", false},
		{"too long", "abcb..dd.", false},
	} {
		t.Run(tt.name, func(t *testing.T) {
			if err := checkMissingWrites(words(tt.got), changes, []file{failed}); (err == nil) != tt.ok {
				t.Errorf("checkMissingWrites(%q) = %v, want ok %v", tt.got, err, tt.ok)
			}
		})
	}
}
