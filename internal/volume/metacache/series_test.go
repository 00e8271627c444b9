package metacache

import (
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
)

func TestGuessNames(t *testing.T) {
	long := strings.Repeat("x", 254)
	for _, tt := range []struct{ name, changed, next, want string }{
		{"more digits", "f5 f6 f7", "f8", "f9 f10"},
		{"padded", "0096.mp4 0097.mp4 0098.mp4", "0099.mp4", "0100.mp4 0101.mp4"},
		{"stride", "1-of-90 4-of-90 7-of-90", "10-of-90", "13-of-90 16-of-90"},
		{"down to zero", "4 3 2", "1", "0"},
		{"two ranks", "r1.5 r2.7 r1.6 r2.8 r2.9 r1.7", "r2.10", "r2.11 r2.12"},
		{"limit", "5 6 7 8 9 10 11", "12", "13 14 15 16 17"},
		{"too short", "5 6", "7", ""},
		{"interrupted", "5 6 7", "9", ""},
		{"repeated", "5 5 5 5", "5", ""},
		{"no number", "a b c", "d", ""},
		{"too long", long + "5 " + long + "6 " + long + "7", long + "8", long + "9"},
	} {
		table := newSeriesTable()
		for name := range strings.FieldsSeq(tt.changed) {
			table.record(command.At{Path: name})
		}
		if got := strings.Join(table.guess(command.At{Path: tt.next}, 5), " "); got != tt.want {
			t.Errorf("%s: guessed %q, want %q", tt.name, got, tt.want)
		}
	}
}
