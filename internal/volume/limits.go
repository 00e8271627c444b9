package volume

import (
	"context"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/rpc/wire"
)

// limitKey names a zone as the cluster does: user alice, directory /scratch.
type limitKey struct{ filter, name string }

// limit is what all requests for a user, a job, a directory or this client together may take.
type limit struct {
	begun           time.Time
	bytes, requests rate
	full            atomic.Bool // the user or the directory holds as much as it may, the job or the client has written as much
	ofWrites        bool        // the latter: a write within a file counts too
}

// limitSlack is how far a rate may be exceeded for a moment by who has used less before.
const limitSlack = int64(100 * time.Millisecond)

// rate lets so much pass in a second. Whoever comes too early is told how long to wait, one behind the other.
type rate struct {
	perSec atomic.Uint64 // 0 = any number
	free   atomic.Int64  // when the next one may pass, in nanoseconds after the limit began
}

// take lets n pass after the time that it returns, or not at all when that would be longer than most.
func (r *rate) take(n uint64, now, most int64) (wait int64, ok bool) {
	perSec := r.perSec.Load()
	if perSec == 0 || n == 0 {
		return 0, true
	}
	for {
		free := r.free.Load()
		at := max(free, now-limitSlack)
		if wait = at - now; wait > most {
			return 0, false
		}
		if r.free.CompareAndSwap(free, at+int64(float64(n)/float64(perSec)*1e9)) {
			return max(wait, 0), true
		}
	}
}

// pace waits until a request that moves so many bytes is within all limits. It returns EAGAIN when that takes too long.
func pace(ctx context.Context, limits []*limit, bytes int, most time.Duration) error {
	wait := int64(0)
	for _, l := range limits {
		now := int64(time.Since(l.begun))
		a, ok := l.requests.take(1, now, int64(most))
		b, also := l.bytes.take(uint64(bytes), now, int64(most))
		if !ok || !also {
			return syscall.EAGAIN
		}
		wait = max(wait, a, b)
	}
	if wait == 0 {
		return nil
	}
	return sleep(ctx, time.Duration(wait))
}

// full reports whether a quota forbids p a write, by which a file grows or not.
func (p *payer) full(grows bool) bool {
	all := p.limits.Load()
	return all != nil && slices.ContainsFunc(*all, func(l *limit) bool { return l.full.Load() && (grows || l.ofWrites) })
}

// hear takes over the limits of what the cluster was told. It reports whether the cluster wants to know what open files have grown by.
func (u *uses) hear(limits []wire.Limit, told []wire.Use) (quota bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(limits) == 0 && len(u.limits) == 0 {
		return false
	}
	gone := map[limitKey]bool{{"client", ""}: true}
	for _, t := range told {
		gone[limitKey{t.Filter, t.Name}] = true
	}
	for _, m := range limits {
		key := limitKey{m.Filter, m.Name}
		l := u.limits[key]
		if l == nil {
			l = &limit{begun: time.Now(), ofWrites: m.Filter == "job" || m.Filter == "client"}
			u.limits[key] = l
		}
		l.bytes.perSec.Store(m.Bytes)
		l.requests.perSec.Store(m.Requests)
		l.full.Store(m.Full)
		quota = quota || m.Quota
		delete(gone, key)
	}
	for key := range gone {
		delete(u.limits, key)
	}
	for _, p := range u.payers {
		u.limit(p)
	}
	return quota
}

// limit finds the limits of p. u.mu is held.
func (u *uses) limit(p *payer) {
	var all []*limit
	for _, key := range append(u.keys(p), limitKey{"client", ""}) {
		if l := u.limits[key]; l != nil {
			all = append(all, l)
		}
	}
	if all == nil {
		p.limits.Store(nil)
		return
	}
	p.limits.Store(&all)
}
