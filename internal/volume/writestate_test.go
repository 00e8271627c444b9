package volume

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// TestSpansMatchBitmap compares the set of ranges with a plain array of sectors.
func TestSpansMatchBitmap(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var s spans
		var used [200]bool
		for range rapid.IntRange(1, 60).Draw(t, "writes") {
			lo := rapid.Int64Range(0, 199).Draw(t, "lo")
			hi := rapid.Int64Range(lo, min(lo+30, 200)).Draw(t, "hi")
			want := int64(0)
			for i := lo; i < hi; i++ {
				if !used[i] {
					used[i] = true
					want++
				}
			}
			if got := s.add(lo, hi); got != want {
				t.Fatalf("add(%d, %d) = %d, want %d", lo, hi, got, want)
			}
			for i := range s {
				if s[i][0] >= s[i][1] || i > 0 && s[i-1][1] >= s[i][0] {
					t.Fatalf("ranges out of order: %v", s)
				}
			}
		}
	})
}

func TestWriteState(t *testing.T) {
	const ino = 5
	f := file{ino: ino, layout: placement.Layout{ChunkBytes: 1 << 20, Replicas: 1}}
	fresh := posix.Attr{Ino: ino, Version: 10}
	tests := []struct {
		name string
		attr posix.Attr
		do   func(*writeState)
		want command.WriteReport // Mtime is not compared
	}{
		{"nothing written", fresh, func(*writeState) {}, command.WriteReport{}},
		{"one write", fresh, func(c *writeState) { c.recordWrite(0, 5, c.currentVersion()) }, command.WriteReport{End: 5, Blocks: 8, Version: 10}},
		{"sectors shared by writes count once", fresh, func(c *writeState) {
			c.recordWrite(0, 100, c.currentVersion())
			c.recordWrite(100, 5000, c.currentVersion())
		}, command.WriteReport{End: 5100, Blocks: 16, Version: 10}},
		{"a full file overwritten", posix.Attr{Version: 3, Size: 8192, Blocks: 16}, func(c *writeState) {
			c.recordWrite(4096, 4096, c.currentVersion())
		}, command.WriteReport{End: 8192, Version: 3}},
		{"a file with holes", posix.Attr{Version: 3, Size: 8192, Blocks: 8}, func(c *writeState) {
			c.recordWrite(4096, 10, c.currentVersion())
		}, command.WriteReport{End: 4106, Blocks: -1, Version: 3}},
		{"modified by another client between writes", fresh, func(c *writeState) {
			c.recordWrite(0, 9000, c.currentVersion())
			c.observeVersion(12)
			c.recordWrite(0, 10, c.currentVersion())
		}, command.WriteReport{End: 9000, Blocks: -1, Version: 12}},
		{"truncated by this client", fresh, func(c *writeState) {
			c.recordWrite(0, 9000, c.currentVersion())
			c.recordTruncate(0, 12)
			c.recordWrite(0, 10, c.currentVersion())
		}, command.WriteReport{End: 10, Blocks: 8, Version: 12}},
		{"single appender", fresh, func(c *writeState) {
			c.recordReservation(11, 0, 0)
			c.recordWrite(0, 10, c.currentVersion())
			c.recordReservation(12, 10, 10)
			c.recordWrite(10, 10, c.currentVersion())
		}, command.WriteReport{End: 20, Blocks: 8, Version: 12}},
		{"concurrent appenders", fresh, func(c *writeState) {
			c.recordReservation(11, 0, 0)
			c.recordWrite(0, 10, c.currentVersion())
			c.recordReservation(15, 30, 10)
			c.recordWrite(30, 10, c.currentVersion())
		}, command.WriteReport{End: 40, Blocks: -1, Version: 15}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			var c writeState
			c.init(f, &tt.attr)
			tt.do(&c)
			got := c.take(ino)
			if wrote := got.Mtime != 0; wrote != (tt.want.End > 0) {
				t.Errorf("mtime %d after writes up to %d", got.Mtime, tt.want.End)
			}
			tt.want.Ino, got.Mtime = ino, 0
			if got != tt.want {
				t.Errorf("take() = %+v, want %+v", got, tt.want)
			}
			if rest := c.take(ino); rest.End != 0 || rest.Blocks != 0 || rest.Mtime != 0 {
				t.Errorf("second take() = %+v, want nothing", rest)
			}
		})
	}
}
