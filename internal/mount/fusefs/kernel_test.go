package fusefs

import (
	"bytes"
	"os"
	"syscall"
	"testing"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
)

func TestCachePolicy(t *testing.T) {
	old, current := kernel{}, kernel{mapsUncached: true}
	for _, tt := range []struct {
		name         string
		mode         Cache
		flags        int
		safe         bool
		old, current bool
	}{
		{"reader", Auto, os.O_RDONLY, true, true, true},
		{"reader beside a writer", Auto, os.O_RDONLY, false, true, false},
		{"the same with cache=kernel", Kernel, os.O_RDONLY, false, true, true},
		{"read and write", Auto, os.O_RDWR, true, true, false},
		{"writer", Kernel, os.O_WRONLY, true, false, false},
		{"appender", Auto, os.O_RDWR | os.O_APPEND, true, false, false},
		{"O_DIRECT", Kernel, os.O_RDONLY | syscall.O_DIRECT, true, false, false},
		{"strict mode", Direct, os.O_RDONLY, true, false, false},
	} {
		isSafe := func() bool { return tt.safe }
		expect(t, tt.name+" on an old kernel", old.mayCache(tt.mode, tt.flags, isSafe), tt.old)
		expect(t, tt.name, current.mayCache(tt.mode, tt.flags, isSafe), tt.current)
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
		got := newKernel(tt.flags, maxRequestBytes, tt.pageBytes).minSplitBytes()
		if unaligned := tt.limit - tt.pageBytes + 1; got > unaligned || got < tt.limit/2 {
			t.Errorf("%+v: threshold %d, want at most %d and at least half of it", tt, got, unaligned)
		}
	}
}

// A store that undoes a write differs from the page as it was after that write, but not as it was read.
func TestCachedWriteChangesTwin(t *testing.T) {
	for name, limit := range map[string]int{"copy": maxTwinBytes, "checksum": 0} {
		withMount(t, Config{}, func(t *testing.T, m testMount) {
			file, page := m.create("map"), bytes.Repeat([]byte("."), int(pageSize))
			ino := posix.Ino(file.NodeId)
			m.write(file, fuse.WriteIn{}, string(page)+"tail")
			expect(t, "whole page is recorded", m.twins.find(ino, 0).recorded, true)
			expect(t, "partial page is recorded", m.twins.find(ino, pageSize).recorded, false)
			m.twins.record(ino, 0, 1, page, limit)
			m.write(file, fuse.WriteIn{Offset: 1}, "W")
			page[0] = 'S'
			m.write(file, fuse.WriteIn{WriteFlags: fuse.WRITE_CACHE}, string(page))
			expect(t, "contents with a "+name, m.readElsewhere("map")[:3], "S..")
		})
	}
}
