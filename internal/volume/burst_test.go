package volume

import (
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/placement"
)

func TestCreateBurst(t *testing.T) {
	var b createBurst
	now := time.Now()
	for turn, step := range []struct {
		name         string
		write, pause time.Duration // before and after the close of the previous file
		open         int
		others       uint16
	}{
		{"first", 0, 0, 0, 0},
		{"after an empty file", 0, burstPause / 2, 0, 1},
		{"after a large file", time.Minute, 0, 0, 2},
		{"after a pause", 0, burstPause, 0, 0},
		{"beside open files", 0, burstPause, 7, 7},
		{"beside very many", 0, 0, 1 << 16, placement.MaxLocalFiles},
	} {
		b.recordClose(now.Add(step.write))
		now = now.Add(step.write + step.pause)
		want := placement.PrefixRequest{Others: step.others, Turn: uint16(turn)}
		if next, got := b.next(step.open, now), b.add(step.open, now); next != want || got != want {
			t.Errorf("%s: got %+v and %+v, want %+v", step.name, next, got, want)
		}
	}
}
