package kcache

import (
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

// The kernel has discarded the size after a truncation. Several threads then read pages at and beyond the new end, or
// ask for the attributes. Each applies its response after a delay of its own, but within the grace.
func TestConcurrentRequestsAfterDiscardedSize(t *testing.T) {
	type call struct {
		page                 int64 // or -1 for a getattr
		start, serve, wakeUp time.Duration
	}
	milliseconds := func(t *rapid.T, limit time.Duration, label string) time.Duration {
		return time.Duration(rapid.Int64Range(0, limit.Milliseconds()).Draw(t, label)) * time.Millisecond
	}
	calls := rapid.SliceOfN(rapid.Custom(func(t *rapid.T) call {
		return call{
			page:   rapid.Int64Range(-1, 2).Draw(t, "page"),
			start:  milliseconds(t, 2*grace, "start"),
			serve:  milliseconds(t, grace, "serve"),
			wakeUp: milliseconds(t, grace-time.Millisecond, "wake up"),
		}
	}), 2, 5)

	rapid.Check(t, func(rt *rapid.T) {
		plan := calls.Draw(rt, "calls")
		withFile(t, "abcdef", func(_ *testing.T, f *fixture) {
			f.shrinkInDoubt()
			kernel := &kernelSize{size: 3 * PageSize}
			a := f.attr()

			var threads sync.WaitGroup
			for i, c := range plan {
				threads.Go(func() {
					time.Sleep(c.start)
					version := kernel.sample()
					r := f.conn.Begin(uint32(100 + i))
					time.Sleep(c.serve)

					// Only the mount's record of the response matters here, so nothing is evicted for a getattr.
					if c.page < 0 {
						f.editPages(func(p *pageState, now instant) { p.report(r, a.Size, true, now) })
						time.Sleep(c.wakeUp)
						kernel.lower(version, a.Size)
						return
					}

					end := max(c.page*PageSize, a.Size)
					if !f.admitPadding(r, end) {
						return
					}
					time.Sleep(c.wakeUp)
					if size := kernel.lower(version, end); size > end {
						rt.Errorf("call %d reads the zeros from %d to %d", i, end, size)
					}
				})
			}
			threads.Wait()

			if !f.copyPages().shrink.uncertain && kernel.size != a.Size {
				rt.Errorf("the mount is sure of the size %d, but the kernel has %d", a.Size, kernel.size)
			}
		})
	})
}
