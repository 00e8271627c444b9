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
		d.Lend(Request{}, 2, "old", false, lease, 0)
		d.BeginRename(f.conn.Begin(1), 2, "old", 3, "new")
		d.Invalidate(2, "uncached")
		d.Invalidate(3, "new")
		f.expectEvents("invalidations", "drop new")
	})
}

// A second notification could arrive late, and drop the dentry of a new directory of that name.
func TestDroppedDentryIsNotInvalidatedAgain(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		d := f.conn.NewDentries()
		d.Lend(Request{}, 2, "a", true, lease, 0)
		d.Invalidate(2, "a")
		synctest.Wait()
		d.Invalidate(2, "a")
		f.expectEvents("invalidations", "drop a")

		// The kernel may apply a response after a notification that was waiting for the directory's lock.
		d.Lend(Request{}, 2, "a", true, lease, 0)
		f.kernel.dirLock = make(chan struct{})
		d.Drop(2, "a", func() {})
		synctest.Wait()
		d.Lend(Request{}, 2, "a", true, lease, 0)
		close(f.kernel.dirLock)
		synctest.Wait()
		expect(t, "a name that was lent meanwhile is cached", d.IsCached(2, "a"), true)
	})
}

// The recall of a directory's name queues two notifications, which both wait if its parent is locked.
func TestQueuedInvalidationEndsWithItsLoan(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		d := f.conn.NewDentries()
		d.Lend(Request{}, 2, "a", true, lease, 0)
		f.kernel.dirLock = make(chan struct{})
		d.Drop(2, "a", func() {})
		d.Invalidate(2, "a")
		close(f.kernel.dirLock)
		synctest.Wait()
		f.expectEvents("invalidations", "wait 200ms, drop a")
	})
}

// The kernel uses a removed name until the system call has completed, which only the directory's lock tells us.
func TestRemovalIsConfirmedByDirectoryLock(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		d := f.conn.NewDentries()
		d.Lend(Request{}, 2, "a", false, lease, 0)
		d.BeginChange(f.conn.Begin(1), 2, "a")
		const callTime = dentryTimeout / 2
		f.kernel.dirLock = make(chan struct{})
		time.AfterFunc(callTime, func() { close(f.kernel.dirLock) })
		start := time.Now()
		d.AwaitRemoval(2)
		expect(t, "wait for the removal", time.Since(start), callTime)
	})
}

// The holder of the lock may be waiting for a mount whose own request waits for this invalidation.
func TestInvalidationInLockedDirectoryAwaitsTimeout(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		d := f.conn.NewDentries()
		ttl := d.Lend(Request{}, 2, "a", false, lease, 0)
		d.Lend(Request{}, 2, "b", false, lease, 0)
		f.kernel.dirLock = make(chan struct{})
		start := time.Now()
		d.Invalidate(2, "a")
		expect(t, "wait for the first name", time.Since(start), ttl+wakeUpSlack)
		d.Invalidate(2, "b")
		expect(t, "wait for both names", time.Since(start), ttl+wakeUpSlack)

		close(f.kernel.dirLock)
		synctest.Wait()
		f.expectEvents("invalidations", "wait 200ms, drop a, drop b")
		expect(t, "timeout anywhere at first", d.Lend(Request{}, 3, "c", false, lease, 0), 0)
		time.Sleep(suspensionTime + 1)
		expect(t, "timeout in that directory", d.Lend(Request{}, 2, "c", false, lease, 0), 0)
		expect(t, "timeout of a subdirectory", d.Lend(Request{}, 2, "d", true, lease, 0), ttl)
		expect(t, "timeout in another directory", d.Lend(Request{}, 3, "c", false, lease, 0), ttl)
		time.Sleep(generationTime + 1)
		expect(t, "timeout later on", d.Lend(Request{}, 2, "c", false, lease, 0), ttl)
	})
}

func TestExpiryIsNotContention(t *testing.T) {
	withFile(t, "", func(t *testing.T, f *fixture) {
		d := f.conn.NewDentries()
		ttl := d.Lend(Request{}, 2, "a", false, lease, 0)
		time.Sleep(ttl + expirySlack - time.Microsecond)
		d.Invalidate(2, "a")
		f.expectEvents("invalidation", "wait 1.099999s, drop a")
		expect(t, "timeout", d.Lend(Request{}, 2, "b", false, lease, 0), ttl)
	})
}

// Two hosts that remove files from one directory would otherwise wait for each other's expired dentries.
func TestLoanEndsEarlyOnceItsThreadsHaveWokenUp(t *testing.T) {
	const pause = expirySlack / 4
	const shortest = pause + dentryTimeout + 2*maxJiffy
	const longest = expirySlack + dentryTimeout
	lookUp := func(f *fixture, d *Dentries, tid uint32, names ...string) {
		r := f.conn.Begin(tid)
		for _, name := range names {
			d.Lend(r, 2, name, false, lease, 0)
		}
	}
	for name, c := range map[string]struct {
		first  func(*fixture, *Dentries)
		second uint32 // the thread that looks up another name after the pause
		want   time.Duration
	}{
		"woken thread":  {func(f *fixture, d *Dentries) { lookUp(f, d, 1, "a") }, 1, shortest},
		"silent thread": {func(f *fixture, d *Dentries) { lookUp(f, d, 1, "a") }, 2, longest},
		"listing":       {func(f *fixture, d *Dentries) { lookUp(f, d, 1, "a", "b") }, 2, longest},
		"hidden thread": {func(f *fixture, d *Dentries) { lookUp(f, d, unknownThread, "a") }, unknownThread, longest},
		"directory": {func(f *fixture, d *Dentries) {
			d.Lend(f.conn.Begin(1), 2, "a", true, lease, 0)
		}, 1, longest},
		"one of two threads": {func(f *fixture, d *Dentries) {
			lookUp(f, d, 2, "a")
			lookUp(f, d, 1, "a")
		}, 1, longest},
		"renamed onto it": {func(f *fixture, d *Dentries) {
			lookUp(f, d, 2, "b")
			lookUp(f, d, 1, "a")
			d.BeginRename(f.conn.Begin(1), 2, "a", 2, "b")
		}, 1, longest},
	} {
		withFile(t, "", func(t *testing.T, f *fixture) {
			d := f.conn.NewDentries()
			c.first(f, d)
			time.Sleep(pause)
			lookUp(f, d, c.second, "other")
			time.Sleep(c.want - pause - time.Microsecond)
			expect(t, name+": cached just before the end", d.IsCached(2, "a"), true)
			time.Sleep(time.Microsecond)
			expect(t, name+": cached at the end", d.IsCached(2, "a"), false)
		})
	}
}

func TestRecordLastsUntilItsExpiry(t *testing.T) {
	const step = expirySlack / 4
	for phase := step; phase < 2*generationTime; phase += step {
		withFile(t, "", func(t *testing.T, f *fixture) {
			d := f.conn.NewDentries()
			d.rotated = f.conn.now()
			time.Sleep(phase)
			ttl := d.Lend(Request{}, 2, "a", false, lease, generationTime)
			for age := step; age < ttl+expirySlack; age += step {
				time.Sleep(step)
				d.Lend(Request{}, 2, "other", false, lease, 0)
				if !d.IsCached(2, "a") {
					t.Fatalf("a dentry lent at %v for %v is forgotten after %v", phase, ttl, age)
				}
			}
		})
	}
}

func TestFinalExpiryAllowsForLateWakeUps(t *testing.T) {
	const longest = expirySlack + dentryTimeout + maxJiffy
	const exited = 3
	for name, c := range map[string]struct {
		first, second uint32 // the threads that look up a name in the directory, and then in another
		pause, want   time.Duration
	}{
		"prompt thread":  {1, 1, 0, dentryTimeout + maxJiffy},
		"late thread":    {1, 1, expirySlack / 2, longest - expirySlack/2},
		"silent thread":  {1, 2, 0, longest},
		"exited thread":  {exited, 2, 0, dentryTimeout + maxJiffy},
		"hidden threads": {unknownThread, unknownThread, 0, longest},
	} {
		withFile(t, "", func(t *testing.T, f *fixture) {
			d := f.conn.NewDentries()
			d.hasExited = func(tid uint32) bool { return tid == exited }
			start := time.Now()
			d.Lend(f.conn.Begin(c.first), 2, "a", false, lease, 0)
			time.Sleep(c.pause)
			d.Lend(f.conn.Begin(c.second), 3, "b", false, lease, 0)
			d.AwaitFinalExpiry(2)
			expect(t, name, time.Since(start), c.want)
		})
	}
}
