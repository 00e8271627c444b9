package kcache

import (
	"syscall"
	"testing"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// If the kernel discards new permissions, it checks the old ones. Those of a new mount refuse everyone.
func TestRecallKeepsNewPermissions(t *testing.T) {
	const mode = syscall.S_IFDIR | 0o700
	for name, a := range map[string]posix.Attr{
		"first access to the root": {Ino: posix.RootIno, Mode: mode},
		"remote chmod":             {Ino: 2, Mode: mode | 0o77},
		"remote chown":             {Ino: 2, Mode: mode, UID: 1},
		"remote chgrp":             {Ino: 2, Mode: mode, GID: 1},
	} {
		withFile(t, "", func(t *testing.T, f *fixture) {
			n := f.conn.NewInode(uint64(a.Ino))
			lend := func(tid uint32, a posix.Attr, timeout time.Duration) time.Duration {
				return n.Lend(f.conn.Begin(tid), &a, fixedLease(0), timeout)
			}
			if a.Ino != posix.RootIno && lend(1, posix.Attr{Ino: 2, Mode: mode}, time.Millisecond) == 0 {
				t.Error("the first lookup of a directory has no timeout")
			}
			time.Sleep(2 * expirySlack) // until that loan has ended
			f.kernel.take()
			for tid := uint32(1); tid <= 3; tid++ {
				expect(t, name+": timeout", lend(tid, a, time.Minute), 0)
				n.Invalidate()
				f.expectEvents(name+": recall", "")
			}
			for tid := uint32(3); tid <= 4; tid++ {
				expect(t, name+": timeout once applied", lend(tid, a, time.Minute), time.Minute)
				n.Invalidate()
				n.Invalidate()
				f.expectEvents(name+": two recalls", "expire")
			}
		})
	}
}

func TestRefetchDoesNotConfirmNewPermissions(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		f.mode = 0
		r := f.conn.Begin(reader)
		expect(t, "timeout of the first attempt", f.Lend(r, f.attr(), lease, 0), 0)
		expect(t, "timeout of the second attempt", f.Lend(r.Refetch(), f.attr(), lease, 0), 0)
	})
}

// Before Linux 5.8, a response in flight survives an invalidation.
func TestOldKernelIsInvalidatedAfterLoanIsApplied(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		f.conn.Kernel = NewKernel(fuse.CAP_MAX_PAGES-1, 1<<20, PageSize)
		lend := func() { f.Lend(f.conn.Begin(reader), f.attr(), lease, 0) }

		lend()
		expect(t, "attempt right after a loan", f.TryInvalidate(), false)
		f.expectEvents("attempt", "expire")
		f.Invalidate()
		f.Invalidate()
		f.expectEvents("two recalls", "wait 20ms, expire")

		lend()
		time.Sleep(grace)
		f.Invalidate()
		f.expectEvents("recall without a response in flight", "wait 20ms, expire")

		lend()
		f.InvalidateFor(reader)
		f.Invalidate()
		f.expectEvents("change by the thread that has the loan", "expire")
		lend()
		f.InvalidateFor(writer)
		f.expectEvents("change by another thread", "wait 20ms, expire")

		// A mount with attr_timeout keeps lending during a recall.
		lend()
		time.AfterFunc(grace/2, lend)
		f.Invalidate()
		f.expectEvents("recall beside another loan", "wait 20ms, expire")
		f.Invalidate()
		f.expectEvents("recall of that loan", "wait 10ms, expire")
	})
}
