package kcache

import (
	"os"
	"strings"
	"testing"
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
		d := f.cache(os.O_RDWR)
		expect(t, "bytes for one copy", f.conn.twinBytes.Load(), 4+twinOverhead)
		f.change("...B")
		expect(t, "writeback", f.writeBack("A..."), nil)
		expect(t, "contents", f.data, "A..B")
		f.Close(d)
		expect(t, "bytes after the last close", f.conn.twinBytes.Load(), 0)
	})
}

// Without room for a copy of the clean page, a conflict must be refused rather than overwritten.
func TestTwinWithoutCopy(t *testing.T) {
	for stored, want := range map[string]string{"..": "A.", "A.": "A.", ".B": ".B"} {
		withFile(t, "..", func(t *testing.T, f *fixture) {
			f.conn.twinBytes.Store(maxTwinBytes)
			f.cache(os.O_RDWR)
			f.change(stored)
			expect(t, "refused", f.writeBack("A.") == errPageConflict, stored == ".B")
			expect(t, "merge into "+stored, f.data, want)
		})
	}
}

// A store that undoes a write differs from the page as it was after that write, but not as it was read.
func TestCachedWriteChangesTwin(t *testing.T) {
	for name, used := range map[string]int64{"copy": 0, "checksum": maxTwinBytes} {
		withFile(t, "", func(t *testing.T, f *fixture) {
			f.conn.twinBytes.Store(used)
			f.open(writer, os.O_RDWR)
			page := strings.Repeat(".", int(PageSize))
			f.write(writer, 0, page+"tail", true)
			expect(t, "whole page is recorded", f.findTwin(0).recorded, true)
			expect(t, "partial page is recorded", f.findTwin(PageSize).recorded, false)
			f.write(writer, 1, "W", true)
			expect(t, "writeback", f.writeBack("S"+page[1:]), nil)
			expect(t, "contents with a "+name, f.data[:3], "S..")
		})
	}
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
