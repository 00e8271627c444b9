package kcache

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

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

// lateCall is a request that a thread makes after the kernel has discarded the size of a truncated file.
type lateCall struct {
	page int64 // to read, or getattrCall

	// These are consecutive delays in milliseconds: until the kernel sends the request, until the mount has the data,
	// and from the response until the thread applies it.
	start, serve, wakeUp int
}

const getattrCall = -1

// runLateCalls runs calls concurrently on a file that has shrunk from three pages to two bytes. It returns how many
// reads have failed, and the violations of the first invariant. With hasOldPadding, the file was empty when it was
// first read, and has grown since without an eviction.
func runLateCalls(t *testing.T, calls []lateCall, hasOldPadding bool) (failed int, violations []string) {
	withFile(t, strings.Repeat("x", int(3*PageSize)), func(_ *testing.T, f *fixture) {
		kernel := &kernelSize{size: f.Size()}
		f.shrinkInDoubt()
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
				version := kernel.sample()
				r := f.conn.Begin(uint32(100 + i))
				time.Sleep(time.Duration(c.serve) * time.Millisecond)

				// Only the mount's record of a getattr matters here, so nothing is evicted for it.
				end := max(c.page*PageSize, size)
				isAnswered := true
				if c.page == getattrCall {
					f.editPages(func(p *pageState, now instant) { p.report(r, size, true, now) })
				} else {
					isAnswered = f.admitPadding(r, end)
				}
				time.Sleep(time.Duration(c.wakeUp) * time.Millisecond)

				mu.Lock()
				defer mu.Unlock()
				if !isAnswered {
					failed++
					return
				}
				if got := kernel.lower(version, end); got > end && c.page != getattrCall {
					violations = append(violations, fmt.Sprintf("call %d reads zeros from %d to %d", i, end, got))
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

// No schedule of short reads and getattrs exposes padding, as long as each thread applies its response within the
// grace. Writes, invalidations and setattrs are left out; docs/contributing/consistency.md lists their known races.
func TestAnyRaceAfterDiscardedSize(t *testing.T) {
	const graceMillis = int(grace / time.Millisecond)
	call := rapid.Custom(func(t *rapid.T) lateCall {
		return lateCall{
			page:   rapid.Int64Range(getattrCall, 2).Draw(t, "page"),
			start:  rapid.IntRange(0, 3*graceMillis).Draw(t, "start"),
			serve:  rapid.IntRange(0, graceMillis).Draw(t, "serve"),
			wakeUp: rapid.IntRange(0, graceMillis-1).Draw(t, "wake up"),
		}
	})
	rapid.Check(t, func(rt *rapid.T) {
		calls := rapid.SliceOfN(call, 2, 8).Draw(rt, "calls")
		hasOldPadding := rapid.Bool().Draw(rt, "has old padding")
		if _, violations := runLateCalls(t, calls, hasOldPadding); violations != nil {
			rt.Fatalf("%q", violations)
		}
	})
}
