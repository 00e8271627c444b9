package account

import (
	"context"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/volume/wait"
	"github.com/benchfs/benchfs/rpc/wire"
)

// limitKey identifies a zone, such as user "alice" or directory "/scratch".
type limitKey struct{ filter, name string }

// limit holds the rate limits and quota state of one user, job, directory or client.
type limit struct {
	start           time.Time // origin of the limiters' times
	bytes, requests rateLimiter
	overQuota       atomic.Bool // the quota on bytes written is exhausted
}

// burstWindow is how much idle time, in nanoseconds, a rate limiter credits toward a burst.
const burstWindow = int64(100 * time.Millisecond)

// rateLimiter is a lock-free rate limiter that assigns consecutive time slots to requests.
type rateLimiter struct {
	perSec   atomic.Uint64 // 0 means unlimited
	nextSlot atomic.Int64  // start of the next slot, in nanoseconds since limit.start
}

// reserve reserves n units and returns how long the caller must wait. If that exceeds maxWait, it
// reserves nothing and returns false. Times are in nanoseconds.
func (r *rateLimiter) reserve(n uint64, now, maxWait int64) (delay int64, ok bool) {
	perSec := r.perSec.Load()
	if perSec == 0 || n == 0 {
		return 0, true
	}
	for {
		free := r.nextSlot.Load()
		at := max(free, now-burstWindow)
		if delay = at - now; delay > maxWait {
			return 0, false
		}
		if r.nextSlot.CompareAndSwap(free, at+int64(float64(n)/float64(perSec)*1e9)) {
			return max(delay, 0), true
		}
	}
}

// throttle delays a request of the given size until all limits admit it. It returns EAGAIN if that
// would take longer than maxWait.
func throttle(ctx context.Context, limits []*limit, bytes int, maxWait time.Duration) error {
	delay := int64(0)
	for _, l := range limits {
		now := int64(time.Since(l.start))
		a, ok := l.requests.reserve(1, now, int64(maxWait))
		b, bytesOK := l.bytes.reserve(uint64(bytes), now, int64(maxWait))
		if !ok || !bytesOK {
			return syscall.EAGAIN
		}
		delay = max(delay, a, b)
	}
	if delay == 0 {
		return nil
	}
	return wait.Sleep(ctx, time.Duration(delay))
}

// IsOverQuota reports whether the quota of the job or the client forbids all writes.
func (p *Account) IsOverQuota() bool {
	all := p.limits.Load()
	return all != nil && slices.ContainsFunc(*all, func(l *limit) bool { return l.overQuota.Load() })
}

// UpdateLimits installs the limits that the leader returned for the reported zones.
func (u *Tracker) UpdateLimits(limits []wire.Limit, reported []wire.Usage) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(limits) == 0 && len(u.limits) == 0 {
		return
	}
	removed := map[limitKey]bool{{"client", ""}: true}
	for _, t := range reported {
		removed[limitKey{t.Filter, t.Name}] = true
	}
	for _, m := range limits {
		key := limitKey{m.Filter, m.Name}
		l := u.limits[key]
		if l == nil {
			l = &limit{start: time.Now()}
			u.limits[key] = l
		}
		l.bytes.perSec.Store(m.Bytes)
		l.requests.perSec.Store(m.Requests)
		l.overQuota.Store(m.Full)
		delete(removed, key)
	}
	for key := range removed {
		delete(u.limits, key)
	}
	for _, p := range u.accounts {
		u.bindLimits(p)
	}
}

// bindLimits stores in p the limits that apply to it. u.mu must be held.
func (u *Tracker) bindLimits(p *Account) {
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

// IsLimited reports whether a request may have to be delayed or refused.
func (p *Account) IsLimited() bool { return p.limits.Load() != nil }

// ListUsers returns the users that have accounts, in ascending order.
func (u *Tracker) ListUsers() (uids []uint32) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	for key := range u.accounts {
		uids = append(uids, key.uid)
	}
	slices.Sort(uids)
	return slices.Compact(uids)
}

// SetFullUsers sets UserOverQuota in the accounts of these users, and clears it in all others.
func (u *Tracker) SetFullUsers(uids []uint32) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	for key, p := range u.accounts {
		p.UserOverQuota.Store(slices.Contains(uids, key.uid))
	}
}
