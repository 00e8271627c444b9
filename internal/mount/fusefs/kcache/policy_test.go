package kcache

import (
	"os"
	"syscall"
	"testing"

	"github.com/hanwen/go-fuse/v2/fuse"
)

func TestCachePolicy(t *testing.T) {
	old, current := Kernel{}, Kernel{mapsUncached: true}
	for _, tt := range []struct {
		name         string
		mode         Mode
		flags        int
		noWriter     bool
		old, current bool
	}{
		{"reader", Auto, os.O_RDONLY, true, true, true},
		{"reader beside a writer", Auto, os.O_RDONLY, false, true, false},
		{"the same with cache=kernel", Always, os.O_RDONLY, false, true, true},
		{"read and write", Auto, os.O_RDWR, true, true, false},
		{"writer", Always, os.O_WRONLY, true, false, false},
		{"appender", Auto, os.O_RDWR | os.O_APPEND, true, false, false},
		{"O_DIRECT", Always, os.O_RDONLY | syscall.O_DIRECT, true, false, false},
		{"strict mode", Direct, os.O_RDONLY, true, false, false},
	} {
		expect(t, tt.name+" on an old kernel", old.mayCache(tt.mode, tt.flags, !tt.noWriter), tt.old)
		expect(t, tt.name, current.mayCache(tt.mode, tt.flags, !tt.noWriter), tt.current)
	}
}

// A part of a split append that passed for a whole call would let another client's record in between.
func TestSplitThreshold(t *testing.T) {
	for _, tt := range []struct {
		flags            uint64
		pageBytes, limit int64
	}{
		{fuse.CAP_MAX_PAGES, 4 << 10, 1 << 20},
		{fuse.CAP_MAX_PAGES, 64 << 10, 1 << 20},
		{0, 4 << 10, 128 << 10},
		{0, 64 << 10, 1 << 20},
	} {
		got := NewKernel(tt.flags, 1<<20, tt.pageBytes).MinSplitBytes()
		if unaligned := tt.limit - tt.pageBytes + 1; got > unaligned || got < tt.limit/2 {
			t.Errorf("%+v: threshold %d, want at most %d and at least half of it", tt, got, unaligned)
		}
	}
}
