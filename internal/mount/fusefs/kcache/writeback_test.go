package kcache

import (
	"errors"
	"os"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
)

func (f *fixture) writeBack(page string) error {
	return f.WriteBack(0, []byte(page), func(edit func([]byte)) error {
		current := make([]byte, len(page))
		_, _ = f.readAt(current, 0)
		edit(current)
		f.change(string(current) + f.data[min(len(page), len(f.data)):])
		return nil
	})
}

func TestWriteBackKeepsOthersBytes(t *testing.T) {
	withFile(t, "....", func(t *testing.T, f *fixture) {
		f.cache(os.O_RDWR)
		f.change("...B")
		expect(t, "writeback", f.writeBack("A..."), nil)
		expect(t, "contents", f.data, "A..B")
	})
}

func TestWriteBackWithOnlyChecksum(t *testing.T) {
	for name, tt := range map[string]struct {
		budget       int64
		writes       bool
		stored, want string
	}{
		"unchanged":    {pageSumsBytes, false, "....", "A..."},
		"changed":      {pageSumsBytes, false, "...B", "...B"},
		"write undone": {pageSumsBytes, true, "....", "...."},
		"over budget":  {pageSumsBytes - 1, false, "....", "...."},
	} {
		withFile(t, "....", func(t *testing.T, f *fixture) {
			pool := f.conn.twins
			pool.limits = twinLimits{segments: 10, sums: tt.budget}
			d, _ := f.open(writer, os.O_RDWR)
			f.recordTwins(0, PageSize, []byte(f.data), fromRead)
			if tt.writes {
				f.write(writer, 0, "A", true)
			}
			f.change(tt.stored)
			expect(t, name+": refused", errors.Is(f.writeBack("A..."), syscall.EIO), tt.want == tt.stored)
			expect(t, name+": contents", f.data, tt.want)
			f.Close(d)
			synctest.Wait()
			expect(t, name+": bytes after the close", pool.sums.Load(), 0)
		})
	}
}

// A store that undoes a write differs from the page as it was after that write, but not as it was read.
func TestCachedWriteChangesTwin(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		f.open(writer, os.O_RDWR)
		page := strings.Repeat(".", int(PageSize))
		f.write(writer, 0, page+"tail", true)
		expect(t, "twin of the partial page", f.loadTwin(PageSize, make([]byte, PageSize)), errNoTwin)
		f.write(writer, 1, "W", true)
		expect(t, "writeback", f.writeBack("S"+page[1:]), nil)
		expect(t, "contents", f.data[:3], "S..")
	})
}

// An old kernel can start the writeback of an earlier store while it sends an uncached write.
func TestLateWriteBackSparesUncachedWrite(t *testing.T) {
	withFile(t, "....", func(t *testing.T, f *fixture) {
		f.conn.Kernel.mapsUncached = false
		f.cache(os.O_RDWR)
		f.write(writer, 1, "WW", false)
		expect(t, "late writeback", f.writeBack("SS.."), nil)
		expect(t, "contents", f.data, "SWW.")
		f.cache(os.O_RDWR)
		expect(t, "writeback after a new fault", f.writeBack("STW."), nil)
		expect(t, "contents", f.data, "STW.")
	})
}

func TestStorePastEndIsDiscarded(t *testing.T) {
	withFile(t, "a", func(t *testing.T, f *fixture) {
		f.cache(os.O_RDWR)
		f.change("abc")
		expect(t, "ftruncate", f.Truncate(t.Context(), f.conn.Begin(reader), 3), nil)
		expect(t, "writeback", f.writeBack("A!!"), nil)
		expect(t, "contents", f.data, "Abc")
	})
}
