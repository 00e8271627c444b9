package kcache

import (
	"testing"
	"testing/synctest"
	"time"
)

const lease = fixedLease(3 * time.Second)

func TestInvalidateDentry(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		d := f.conn.NewDentries()
		d.Lend(2, "old", lease, 0)
		d.Rename(2, "old", 3, "new")
		d.BeginMutation(4)
		d.Invalidate(2, "uncached")
		d.Invalidate(3, "new")
		f.expectEvents("invalidations", "drop new")
	})
}

// The mutation may be waiting for a mount whose own mutation waits for this invalidation.
func TestInvalidationDoesNotWaitForMutation(t *testing.T) {
	for _, mutationFirst := range []bool{true, false} {
		withFile(t, "", func(t *testing.T, f *fixture) {
			d, done := f.conn.NewDentries(), make(chan struct{}, 1)
			d.Lend(2, "a", lease, 0)
			f.kernel.dirLock = make(chan struct{})
			if mutationFirst {
				d.BeginMutation(2)
			}
			go func() { d.Invalidate(2, "a"); done <- struct{}{} }()
			if synctest.Wait(); !mutationFirst {
				expect(t, "acknowledgments while the dentry is cached", len(done), 0)
				d.BeginMutation(2)
			}
			<-done
			d.EndMutation(2)
			close(f.kernel.dirLock)
			synctest.Wait()
			f.expectEvents("invalidation", "drop a")
			expect(t, "timeout in that directory", d.Lend(2, "b", lease, 0), 0)
			expect(t, "timeout in another", d.Lend(3, "b", lease, 0), lease.DentryTTL())
			time.Sleep(generationTime + 1)
			expect(t, "timeout later on", d.Lend(2, "b", lease, 0), lease.DentryTTL())
		})
	}
}

// A dentry can have only microseconds left, which no notification meets.
func TestExpiryIsNotContention(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		d := f.conn.NewDentries()
		f.kernel.dirLock = make(chan struct{})
		defer close(f.kernel.dirLock)
		for dir := range uint64(2) {
			d.Lend(dir, "a", lease, 0)
			time.Sleep(lease.DentryTTL() + expirySlack - time.Microsecond)
			d.Invalidate(dir, "a")
		}
		for dir := range uint64(3) {
			expect(t, "timeout", d.Lend(dir, "b", lease, 0), lease.DentryTTL())
		}
	})
}
