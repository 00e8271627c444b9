package kcache

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
)

const lease = fixedLease(3 * time.Second)

func TestInvalidateDentry(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		d := f.conn.NewDentries()
		d.Lend(2, "old", 0, lease, 0)
		d.Rename(2, "old", 3, "new", func() fuse.Status { return fuse.OK })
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
			d.Lend(2, "a", 0, lease, 0)
			f.kernel.dirLock = make(chan struct{})
			var end func()
			if mutationFirst {
				end = d.BeginMutation(2)
			}
			go func() {
				d.Invalidate(2, "a")
				done <- struct{}{}
			}()
			synctest.Wait()
			if !mutationFirst {
				expect(t, "acknowledgments while the dentry is cached", len(done), 0)
				end = d.BeginMutation(2)
			}
			<-done
			end()
			close(f.kernel.dirLock)
			synctest.Wait()
			f.expectEvents("invalidation", "drop a")
			expect(t, "timeout in that directory", d.Lend(2, "b", 0, lease, 0), 0)
			expect(t, "timeout in another", d.Lend(3, "b", 0, lease, 0), lease.DentryTTL())
			time.Sleep(generationTime + 1)
			expect(t, "timeout later on", d.Lend(2, "b", 0, lease, 0), lease.DentryTTL())
		})
	}
}

func TestOneConflictSparesSubdirectories(t *testing.T) {
	for name, want := range map[string]time.Duration{"new": lease.DentryTTL(), "subdir": 0} {
		withFile(t, "", func(t *testing.T, f *fixture) {
			d := f.conn.NewDentries()
			d.Lend(2, "subdir", 7, lease, 0)
			d.BeginMutation(2)
			d.Invalidate(2, name)
			time.Sleep(time.Second)
			expect(t, "timeout of a file", d.Lend(2, "latest", 0, lease, 0), 0)
			expect(t, "timeout of a subdirectory", d.Lend(2, "subdir", 7, lease, 0), want)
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
			d.Lend(dir, "a", 0, lease, 0)
			time.Sleep(lease.DentryTTL() + expirySlack - time.Microsecond)
			d.Invalidate(dir, "a")
		}
		for dir := range uint64(3) {
			expect(t, "timeout", d.Lend(dir, "b", 0, lease, 0), lease.DentryTTL())
		}
	})
}

// Local mutations could overtake a backlog that waited for the directory's lock one by one.
func TestOverdueInvalidationsWaitTogether(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		d := f.conn.NewDentries()
		d.Lend(2, "a", 0, lease, 0)
		f.kernel.dirLock = make(chan struct{})
		defer close(f.kernel.dirLock)
		endMutation := d.BeginMutation(2)
		defer endMutation()
		for range 4 {
			d.Invalidate(2, "a")
		}
		time.Sleep(2 * maxQueueTime)
		synctest.Wait()
		expect(t, "queued behind the first", len(d.queues[2]), 3)
		f.kernel.dirLock <- struct{}{}
		synctest.Wait()
		expect(t, "queued after it", len(d.queues[2]), 0)
	})
}

func TestRecordLastsUntilItsExpiry(t *testing.T) {
	const step = expirySlack / 4
	for phase := step; phase < 2*generationTime; phase += step {
		withFile(t, "", func(t *testing.T, f *fixture) {
			d := f.conn.NewDentries()
			d.rotated = f.conn.now()
			time.Sleep(phase)
			ttl := d.Lend(2, "a", 0, fixedLease(time.Hour), 0)
			for age := step; age < ttl+expirySlack; age += step {
				time.Sleep(step)
				d.Lend(2, "other", 0, lease, 0)
				if d.TryInvalidate(2, "a") {
					t.Fatalf("a dentry lent at %v for %v is forgotten after %v", phase, ttl, age)
				}
			}
		})
	}
}
