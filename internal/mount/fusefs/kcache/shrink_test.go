package kcache

import (
	"fmt"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"pgregory.net/rapid"
)

// kernelSize is the part of the kernel that decides whether a response lowers i_size: fuse_read_update_size and
// fuse_change_attributes.
type kernelSize struct {
	mu      sync.Mutex
	size    int64
	version int // attr_version
}

// sample returns the version, as the kernel notes it before it sends a request.
func (k *kernelSize) sample() int {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.version
}

// lower applies a size unless the request has been disturbed, and returns i_size afterwards.
func (k *kernelSize) lower(sampled int, size int64) int64 {
	k.mu.Lock()
	defer k.mu.Unlock()
	if sampled == k.version && size < k.size {
		k.size = size
		k.version++
	}
	return k.size
}

// disturb advances the version, as a write or a notification does.
func (k *kernelSize) disturb() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.version++
}

// impose applies a size in any case, as fuse_do_setattr does.
func (k *kernelSize) impose(size int64) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.size = size
	k.version++
}

// disturbingNotifier is a kernel whose invalidations disturb the requests in flight.
type disturbingNotifier struct {
	Notifier
	kernel *kernelSize
}

func (d disturbingNotifier) InodeNotify(uint64, int64, int64) fuse.Status {
	d.kernel.disturb()
	return fuse.OK
}

// lateCall is a request that a thread makes after the kernel has discarded the size of a truncated file.
type lateCall struct {
	page int64 // to read, or one of the negative constants below

	// These are consecutive delays in milliseconds: until the kernel sends the request, until the mount has the data,
	// and from the response until the thread applies it.
	start, serve, wakeUp int
}

const (
	getattrCall = -1 - iota
	writeCall
	chmodCall
	evictCall
	recallCall // of attributes that have been lent
)

// run makes call c in thread tid, on a file that has the given size. It returns whether a read has failed, and
// otherwise the range of padding that the read takes for data, if any.
func (c lateCall) run(f *fixture, kernel *kernelSize, tid uint32, size int64) (hasFailed bool, zeros string) {
	version := kernel.sample()
	r := f.conn.Begin(tid)
	time.Sleep(time.Duration(c.serve) * time.Millisecond)
	wakeUp := func() { time.Sleep(time.Duration(c.wakeUp) * time.Millisecond) }

	var err error
	switch c.page {
	case getattrCall:
		// Only the mount's record of a getattr matters here, so nothing is evicted for it.
		f.editPages(func(p *pageState, now instant) { p.report(r, size, true, now) })
		wakeUp()
		kernel.lower(version, size)
	case writeCall:
		w := &Write{Request: r, File: &descriptor{f, os.O_WRONLY}, Data: []byte("x")}
		err = f.FinishWrite(f.t.Context(), w, len(w.Data), true)
		wakeUp()
		kernel.disturb()
	case chmodCall:
		pinned := f.PinSize(f.t.Context(), r, size)
		wakeUp()
		kernel.impose(pinned)
	case evictCall:
		err = f.evict(f.t.Context(), r, 0, 0)
	case recallCall:
		f.LendACL()
		f.Invalidate()
	default:
		end := max(c.page*PageSize, size)
		if !f.admitPadding(r, end) {
			return true, ""
		}
		wakeUp()
		if got := kernel.lower(version, end); got > end {
			zeros = fmt.Sprintf("from %d to %d", end, got)
		}
	}
	if err != nil {
		f.t.Error(err)
	}
	return false, zeros
}

// runLateCalls runs calls concurrently on a file that has shrunk from three pages to two bytes. It returns how many
// reads have failed, and the violations of the first invariant. With hasOldPadding, the file was empty when it was
// first read, and has grown since without an eviction.
func runLateCalls(t *testing.T, calls []lateCall, hasOldPadding bool) (failed int, violations []string) {
	withFile(t, strings.Repeat("x", int(3*PageSize)), func(_ *testing.T, f *fixture) {
		kernel := &kernelSize{size: f.Size()}
		f.shrinkInDoubt()
		f.conn.Notifier = disturbingNotifier{f.kernel, kernel}
		size := f.Size()
		if hasOldPadding {
			f.editPages(func(p *pageState, _ instant) { p.padding.add(0) })
		}

		var mu sync.Mutex // guards the results
		var threads sync.WaitGroup
		for i, c := range calls {
			threads.Go(func() {
				// The microseconds break most ties, whose order would depend on the scheduler.
				time.Sleep(time.Duration(c.start)*time.Millisecond + time.Duration(i)*time.Microsecond)
				hasFailed, zeros := c.run(f, kernel, uint32(100+i), size)

				mu.Lock()
				defer mu.Unlock()
				if hasFailed {
					failed++
				}
				if zeros != "" {
					violations = append(violations, fmt.Sprintf("call %d reads zeros %s", i, zeros))
				}
			})
		}
		threads.Wait()

		if !f.copyPages().shrink.uncertain && kernel.size != size {
			violations = append(violations, fmt.Sprintf("the mount is sure of size %d, not %d", size, kernel.size))
		}
	})
	return failed, violations
}

func TestKnownRacesAfterDiscardedSize(t *testing.T) {
	for name, tt := range map[string]struct {
		calls  []lateCall
		failed int
	}{
		"a later page is answered first":   {[]lateCall{{1, 0, 1, 0}, {0, 0, 2, 0}}, 1},
		"a later page is applied first":    {[]lateCall{{0, 0, 1, 10}, {1, 0, 2, 0}}, 0},
		"a later page overtakes a getattr": {[]lateCall{{1, 0, 1, 10}, {getattrCall, 5, 10, 0}}, 0},
		"waiting reads delay no other":     {[]lateCall{{1, 0, 0, 0}, {2, 1, 0, 0}, {2, 1, 0, 0}, {0, 30, 0, 0}}, 0},
		"a recall follows a read":          {[]lateCall{{0, 0, 0, 10}, {recallCall, 1, 0, 0}}, 0},
		"an eviction follows a read":       {[]lateCall{{0, 0, 0, 10}, {evictCall, 1, 0, 0}}, 0},
		"a write follows a read":           {[]lateCall{{0, 30, 0, 10}, {writeCall, 31, 0, 0}}, 0},
		"a chmod ends the doubt while a disturbed read waits": {
			[]lateCall{{getattrCall, 0, 1, 0}, {0, 0, 2, 0}, {chmodCall, 0, 10, 15}, {evictCall, 0, 0, 0}}, 0,
		},
		"the doubt ends while reads wait": {
			[]lateCall{{2, 0, 0, 5}, {getattrCall, 1, 9, 0}, {1, 21, 0, 1}, {getattrCall, 22, 3, 19}, {0, 21, 0, 5}}, 0,
		},
	} {
		t.Run(name, func(t *testing.T) {
			failed, violations := runLateCalls(t, tt.calls, false)
			if failed != tt.failed || violations != nil {
				t.Errorf("%d reads have failed, want %d; violations: %q", failed, tt.failed, violations)
			}
		})
	}
}

// No schedule of these calls exposes padding, as long as each thread applies its response within the grace.
func TestAnyRaceAfterDiscardedSize(t *testing.T) {
	const graceMillis = int(grace / time.Millisecond)
	call := rapid.Custom(func(t *rapid.T) lateCall {
		return lateCall{
			page:   rapid.Int64Range(recallCall, 2).Draw(t, "page"),
			start:  rapid.IntRange(0, 3*graceMillis).Draw(t, "start"),
			serve:  rapid.IntRange(0, graceMillis).Draw(t, "serve"),
			wakeUp: rapid.IntRange(0, graceMillis-1).Draw(t, "wake up"),
		}
	})
	rapid.Check(t, func(rt *rapid.T) {
		calls := rapid.SliceOfN(call, 2, 8).Draw(rt, "calls")
		hasOldPadding := rapid.Bool().Draw(rt, "has old padding")
		if _, violations := runLateCalls(t, calls, hasOldPadding); violations != nil {
			rt.Fatalf("%v: %q", calls, violations)
		}
	})
}
