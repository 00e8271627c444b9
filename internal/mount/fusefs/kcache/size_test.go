package kcache

import (
	"os"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
)

func TestUnchangedFileCostsNothing(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.Close(f.cache(os.O_RDONLY))
		_, flags := f.open(writer, os.O_RDONLY)
		expect(t, "open flags", flags, fuse.FOPEN_KEEP_CACHE)
		f.getattr(reader, true)
		f.getattr(writer, true)
		f.expectEvents("reads", "")
	})
}

func TestGrowthEvictsPaddingFirst(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.cache(os.O_RDONLY)
		f.change("abcd")
		expect(t, "size in a lookup", f.lookup(reader), 3)
		expect(t, "size in a setattr", f.PinSize(t.Context(), f.conn.Begin(reader), 4), 3)
		f.getattr(reader, true)
		f.expectEvents("sole reader", "evict, store d at 3, evict 3+1")
		expect(t, "size in a lookup afterwards", f.lookup(reader), 4)

		f.idle()
		_, _ = f.readPage(reader)
		f.change("abcde")
		f.getattr(writer, false)
		f.expectEvents("stat beside a reader", "evict, wait 20ms, store e at 4, evict 4+1")
	})
}

// The response to a setattr would undo the growth, and zero the page under a reader.
func TestGrowthWaitsForPinnedSize(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		f.PinSize(t.Context(), f.conn.Begin(writer), 3)
		f.change("abcd")
		f.getattr(reader, true)
		f.expectEvents("read", "wait 20ms, evict, store d at 3, evict 3+1")
	})
}

func TestWriteBesideCachedReader(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.cache(os.O_RDONLY)
		f.write(writer, 0, "A", false)
		f.expectEvents("overwrite", "")
		f.write(writer, 3, "d", false)
		f.expectEvents("first append", "evict, wait 20ms")
		f.write(writer, 4, "e", false)
		f.expectEvents("second append", "")
		f.getattr(reader, true)
		f.expectEvents("the reader gives way", "wait 60ms, evict")
		_, _ = f.readPage(reader)
		f.write(writer, 5, "f", true)
		f.expectEvents("append that has its page locked", "")
	})
}

func TestGrowthOfClosedFileDropsPages(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.Close(f.cache(os.O_RDONLY))
		f.data = "abcd" // the version lacks unreported writes
		f.lookup(reader)
		_, flags := f.open(reader, os.O_RDONLY)
		expect(t, "open flags", flags, 0)
	})
}

func TestReadBelowSizeFails(t *testing.T) {
	withFile(t, "abcdef", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		f.Lend(f.conn.Begin(reader), f.attr(), fixedLease(time.Minute), 0)
		f.change("ab")
		_, err := f.readPage(reader)
		expect(t, "read before the getattr", err, errTruncated)
		f.expectEvents("failed read", "expire")
		f.getattr(reader, true)
		f.expectEvents("getattr, which must not be canceled", "")
		got, err := f.readPage(reader)
		expect(t, "read after the getattr", err, nil)
		expect(t, "page", got, "ab")
	})
}

// If the kernel has discarded the smaller size, only an undisturbed short read lowers it.
func TestDisturbedReadAfterTruncation(t *testing.T) {
	withFile(t, "abcdef", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		overwrite := func() { f.write(writer, 0, "A", false) }
		overwrite()
		f.change("ab")
		f.getattr(reader, true)
		f.expectEvents("getattr beside a writer", "wait 40ms")
		_, err := f.readPage(reader)
		expect(t, "undisturbed read", err, nil)
		_, err = f.readPage(reader, overwrite)
		expect(t, "disturbed read", err, errTruncated)
		_, err = f.readPage(reader, overwrite, f.idle)
		expect(t, "disturbed read that is slow", err, errTruncated)
		f.idle()
		_, err = f.readPage(reader, overwrite)
		expect(t, "disturbed read later on", err, nil)
	})
}

func TestFrozenSizeAdmitsNoPadding(t *testing.T) {
	withFile(t, "abcdef", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		thaw := f.FreezeSize()
		f.change("ab")
		f.getattr(reader, false)
		_, err := f.readPage(reader)
		expect(t, "read after an ignored size", err, errTruncated)
		f.idle()
		time.AfterFunc(time.Second, thaw)
		f.getattr(reader, true)
		f.expectEvents("getattr for a read", "wait 1s, evict")
		expect(t, "size after a response that the kernel may discard", f.Size(), 6)
		f.getattr(reader, true)
		expect(t, "size after the next", f.Size(), 2)
	})
}

func TestSizeIsFrozenBeforeRequestArrives(t *testing.T) {
	withFile(t, "abcdef", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		f.open(writer, os.O_RDWR)
		f.idle()
		f.change("ab")
		f.getattr(reader, true)
		f.expectEvents("getattr", "wait 20ms")
		thaw := f.FreezeSize()
		defer thaw()
		_, err := f.readPage(reader)
		expect(t, "read", err, errTruncated)
	})
}

func TestWritesThatFreezeSize(t *testing.T) {
	withFile(t, strings.Repeat("x", 4<<20), func(t *testing.T, f *fixture) {
		freezes := func(off, n int64, paged bool) bool {
			return f.MayFreezeSize(&Write{Offset: off, Data: make([]byte, n), IsPaged: paged})
		}
		expect(t, "one page", freezes(0, PageSize, true), false)
		expect(t, "partial first page", freezes(1, PageSize-1, true), true)
		expect(t, "full request", freezes(0, 1<<20, true), true)
		expect(t, "at the end", freezes(4<<20, 1, true), true)
		expect(t, "uncached", freezes(4<<20, 1, false), false)
	})
}

// The page into which the kernel has copied a write can be evicted, and read again before that write is stored.
func TestCachedWriteWaitsForPaddedRead(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		thaw := f.FreezeSize()
		defer thaw()
		_, err := f.readPage(reader)
		expect(t, "read", err, nil)
		f.write(writer, 3, "d", true)
		f.expectEvents("write", "wait 20ms")
	})
}

// The second getattr stands for SEEK_END after an open.
func TestWritesPauseForSmallerSize(t *testing.T) {
	withFile(t, "abcdef", func(t *testing.T, f *fixture) {
		f.open(writer, os.O_WRONLY)
		f.write(writer, 0, "A", false)
		f.change("ab")
		f.getattr(reader, false)
		f.expectEvents("first getattr", "wait 20ms")
		f.getattr(reader, true)
		f.expectEvents("second getattr", "")
		f.write(writer, 0, "B", false)
		f.expectEvents("write", "wait 20ms")
		f.getattr(reader, false)
		f.write(writer, 0, "C", false)
		f.expectEvents("afterwards", "")
	})
}

// shrinkInDoubt reports a smaller size beside a writer, so that the kernel may discard it.
func (f *fixture) shrinkInDoubt() {
	f.open(reader, os.O_RDONLY)
	f.open(writer, os.O_WRONLY)
	f.write(writer, 0, "A", false)
	f.change("ab")
	f.getattr(reader, false)
	f.kernel.take()
}

func TestSmallerSizeIsRepeatedOnceWithoutEviction(t *testing.T) {
	withFile(t, "abcdef", func(_ *testing.T, f *fixture) {
		f.shrinkInDoubt()
		f.change("xy")
		f.getattr(reader, true)
		f.expectEvents("first read", "")
		f.getattr(reader, true)
		f.expectEvents("second read", "wait 20ms, evict")
	})
}

// A busy writer keeps the size in doubt for any length of time. The getattrs stand for an open and SEEK_END.
func TestOpenLetsLateSeekLowerSize(t *testing.T) {
	for _, data := range []string{"xy", "xyz"} {
		withFile(t, "abcdef", func(_ *testing.T, f *fixture) {
			f.shrinkInDoubt()
			f.idle()
			f.write(writer, 0, "B", false)
			f.change(data)
			f.getattr(reader, false)
			f.kernel.take()
			f.change(data) // by a write whose response is held back
			f.getattr(reader, true)
			f.expectEvents("seek", "")
		})
	}
}

func TestEvictionWaitsForShortReadToLowerSize(t *testing.T) {
	withFile(t, "abcdef", func(t *testing.T, f *fixture) {
		f.shrinkInDoubt()
		_, err := f.readPage(reader)
		expect(t, "read", err, nil)
		expect(t, "evict", f.evict(t.Context(), f.conn.Begin(writer), 0, 0), nil)
		f.expectEvents("eviction", "wait 20ms, evict")
	})
}

func TestOnlyTruncationInDoubtDelaysWrites(t *testing.T) {
	withFile(t, "abcdef", func(t *testing.T, f *fixture) {
		f.shrinkInDoubt()
		f.idle()
		for i, want := range []string{"wait 20ms", ""} {
			size := 2 - i
			f.change(f.data[:size])
			expect(t, "ftruncate", f.Truncate(t.Context(), f.conn.Begin(writer), int64(size)), nil)
			f.write(writer, 0, "B", false)
			f.expectEvents("write", want)
		}
	})
}

func TestShortReadOvertakenByAnotherFails(t *testing.T) {
	withFile(t, "abcdef", func(t *testing.T, f *fixture) {
		f.shrinkInDoubt()
		_, err := f.readPage(reader, func() {
			expect(t, "read past the end", f.admitPadding(f.conn.Begin(writer), PageSize), true)
		})
		expect(t, "error", err, errTruncated)
	})
}

func TestWriteMayOutlastTruncatingOpen(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		f.write(writer, 3, "d", false)
		f.change("")
		f.open(reader, os.O_WRONLY|os.O_TRUNC)
		_, err := f.readPage(reader)
		expect(t, "error", err, errTruncated)
	})
}

func TestGrowthWaitsForReadersOfEvictedPadding(t *testing.T) {
	withFile(t, "abc", func(_ *testing.T, f *fixture) {
		f.cache(os.O_RDONLY)
		f.change("xyz")
		f.getattr(reader, true)
		f.expectEvents("change", "evict")
		f.write(writer, 3, "d", false)
		f.expectEvents("append", "evict, wait 20ms")
	})
}

func TestReadOvertakenByGrowthIsRepeated(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		got, err := f.readPage(reader, func() { f.write(writer, 3, "d", false) })
		expect(t, "error", err, nil)
		expect(t, "page", got, "abcd")
	})
}

func TestOlderSizeIsNoTruncation(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		r, old := f.conn.Begin(reader), f.attr()
		time.Sleep(time.Millisecond)
		f.write(writer, 3, "d", false)
		expect(t, "getattr", f.answer(r, old, false), nil)
		expect(t, "size", f.Size(), 4)
		expect(t, "lower bound", f.MinSize(), 3)
	})
}

// An eviction would cancel the response, and the kernel would check the previous mode.
func TestNewModeIsNotCanceled(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.cache(os.O_RDONLY)
		f.change("abcd")
		f.mode = 0
		f.getattr(writer, false)
		f.expectEvents("permission check", "wait 20ms")
		f.getattr(reader, true)
		f.expectEvents("next read", "evict, store d at 3, evict 3+1")
	})
}

func TestOpenConfirmsSize(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.change("abcd")
		f.lookup(reader)
		d, _ := f.open(reader, os.O_RDWR)
		f.expectEvents("open by the only thread", "")
		f.write(writer, 0, "A", false)
		f.change("abcde")
		f.lookup(reader)
		f.Close(d)
		f.open(reader, os.O_RDWR)
		f.expectEvents("open after another thread's write", "store e at 4, evict 4+1")
		f.open(writer, os.O_RDWR)
		f.expectEvents("another open", "")
	})
}

// The file is mapped up to its new end, whose last byte a store would overwrite.
func TestNoStoreAfterLocalGrowth(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.cache(os.O_RDWR)
		f.change("abcd")
		done := make(chan error)
		go func() { done <- f.answer(f.conn.Begin(writer), f.attr(), false) }()
		synctest.Wait()
		expect(t, "ftruncate", f.Truncate(t.Context(), f.conn.Begin(reader), 4), nil)
		expect(t, "stat", <-done, nil)
		f.expectEvents("stat", "evict, wait 20ms")
	})
}

func TestUnreadableLastByte(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.cache(os.O_RDONLY)
		f.readErr = syscall.EIO
		f.change("abcd")
		f.getattr(reader, false)
		f.expectEvents("stat", "evict")
		f.change("abcde")
		expect[error](t, "read", f.answer(f.conn.Begin(reader), f.attr(), true), syscall.EIO)
		expect(t, "size in the next response", f.lookup(reader), 5)
	})
}

func TestUnreadableLastByteOfMappableFile(t *testing.T) {
	withFile(t, "abc", func(t *testing.T, f *fixture) {
		f.cache(os.O_RDWR)
		f.readErr = syscall.EIO
		f.change("abcd")
		expect[error](t, "stat", f.answer(f.conn.Begin(reader), f.attr(), false), syscall.EIO)
		f.expectEvents("stat", "evict")
		f.readErr = nil
		f.getattr(reader, true)
		f.expectEvents("read", "evict, store d at 3, evict 3+1")
	})
}

// The kernel suspends writeback during a truncation, so an eviction could wait forever.
func TestTruncationOfMappableFileEvictsNothing(t *testing.T) {
	for flags, want := range map[int]string{os.O_RDONLY: "evict, store d at 3, evict 3+1", os.O_RDWR: ""} {
		withFile(t, "abc", func(t *testing.T, f *fixture) {
			f.cache(flags)
			f.change("abcd")
			expect(t, "error", f.Truncate(t.Context(), f.conn.Begin(reader), 4), nil)
			f.expectEvents("ftruncate", want)
			expect(t, "size", f.Size(), 4)
		})
	}
}

// The kernel's size is below the reported one here, so a smaller size that it discards would end a read too early.
func TestReadRaisesSizeThatSeemsToShrink(t *testing.T) {
	truncateDuringStat := func(f *fixture) {
		f.change("abcdef")
		r, a := f.conn.Begin(writer), f.attr()
		f.change("")
		expect(f.t, "stat", f.answer(r, a, false), nil)
	}
	for name, prepare := range map[string]func(*fixture){
		"truncation during a stat": truncateDuringStat,
		"the same before Linux 5.8": func(f *fixture) {
			f.conn.Kernel.discardsResponses = false
			truncateDuringStat(f)
		},
		"truncating open behind an append": func(f *fixture) {
			f.open(writer, os.O_WRONLY|os.O_TRUNC)
			f.write(writer, 0, "abcdef", false)
		},
	} {
		withFile(t, "", func(t *testing.T, f *fixture) {
			f.open(reader, os.O_RDONLY)
			prepare(f)
			f.change("xy")
			f.getattr(reader, false)
			f.getattr(reader, true)
			if events := f.kernel.take(); !strings.Contains(events, "store y at 1") {
				t.Errorf("%s: no store among %q", name, events)
			}
		})
	}
}

// The file has had at least two bytes throughout the read, which must not end at the kernel's size of 0.
func TestReadOvertakenByTruncationStartsOver(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		f.change("abcdef")
		r, a := f.conn.Begin(reader), f.attr()
		f.change("ab")
		expect(t, "getattr", f.answer(r, a, true), nil)
		f.expectEvents("getattr", "evict, evict, store b at 1, evict 1+1")
	})
}

// The outdated size must cause no eviction, which could make the kernel discard the response to a seek.
func TestGetattrOvertakenByAnotherStartsOver(t *testing.T) {
	withFile(t, "abcdef", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		r, a := f.conn.Begin(writer), f.attr()
		f.change("ab")
		f.getattr(reader, false)
		f.kernel.take()
		expect(t, "slow stat", f.answer(r, a, false), nil)
		f.expectEvents("slow stat", "")
		expect(t, "size", f.Size(), 2)
	})
}

// Every attempt is overtaken by a truncation.
func TestRefetchesAreBounded(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		f.change("abcdef")
		r, a := f.conn.Begin(reader), f.attr()
		f.change("ab")
		for range maxRefetches {
			expect(t, "attempt", f.Revalidate(t.Context(), r, a, true), ErrOutdated)
			r = r.Refetch()
		}
		expect(t, "last attempt", f.Revalidate(t.Context(), r, a, true), nil)
		expect(t, "size", f.Size(), 6)
	})
}

func TestEvictingReadStoresAppendedSize(t *testing.T) {
	withFile(t, "", func(_ *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		f.write(writer, 0, "abc", false)
		f.getattr(reader, true)
		f.expectEvents("read", "evict, store c at 2, evict 2+1") // a wait would hold up the writer too
		time.Sleep(grace)
		f.kernel.take()
		f.write(reader, 3, "d", false)
		f.getattr(reader, true)
		f.expectEvents("read by the writer", "evict")
	})
}

func TestTruncationWhileShortReadWaits(t *testing.T) {
	withFile(t, "abcdef", func(t *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		f.PinSize(t.Context(), f.conn.Begin(writer), 6)
		f.change("")
		time.AfterFunc(grace/2, func() { _ = f.Truncate(t.Context(), f.conn.Begin(writer), 0) })
		_, err := f.readPage(reader)
		expect(t, "error", err, errTruncated)
	})
}

func TestAppendQueuedBehindSmallerSize(t *testing.T) {
	withFile(t, "abcdef", func(_ *testing.T, f *fixture) {
		f.open(reader, os.O_RDONLY)
		f.write(writer, 0, "A", false)
		f.change("ab")
		go f.getattr(reader, true) // takes 40 ms
		synctest.Wait()
		w := &Write{Request: f.conn.Begin(writer), File: &descriptor{f, os.O_WRONLY}, Offset: 6, Data: []byte("g")}
		expect(f.t, "append", f.FinishWrite(f.t.Context(), w, 1, true), nil)
		f.expectEvents("append", "wait 60ms")
	})
}
