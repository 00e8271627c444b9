package volume

import (
	"cmp"
	"context"
	"math"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/wait"
)

// activeTime is for how long after the last use of its cache a mount keeps renewing the lease. It exceeds
// idleDelegationTime, since a directory is taken by force from a mount without a lease.
const activeTime = 10 * time.Second

// leases holds the state that lets a mount cache dentries and attributes. The leader revokes the affected
// capabilities before it acknowledges another client's mutation.
type leases struct {
	holder  atomic.Pointer[session] // session that has a cache, or nil
	recalls atomic.Uint64           // number of revocations received

	invalidate atomic.Pointer[func(posix.Ino, string)] // set by EnableLeases
}

// EnableLeases turns on the metadata cache. invalidate is called, possibly concurrently, when another
// client changes a cached inode or the entry name in directory ino. That client's mutation blocks until
// invalidate returns or the lease expires. Unless exact is set, the times and size of a directory can lag by a second
// while others are changing it.
func (v *Volume) EnableLeases(invalidate func(ino posix.Ino, name string), exact bool) {
	v.Usage.Mount.Store(true)
	v.leases.invalidate.Store(&invalidate)
	v.tasks.Go(func() {
		for v.tasks.Ctx.Err() == nil {
			s, err := v.ensureSession(v.tasks.Ctx)
			if err == nil {
				err = s.holdLeases(exact)
			}
			v.Cluster.Log.Debug("metadata cache unavailable; will retry", zap.Error(err))
			_ = wait.Sleep(v.tasks.Ctx, sessionTick)
		}
	})
}

// findCachingSession returns the session whose cache may be used, or nil.
func (v *Volume) findCachingSession() *session {
	if s := v.leases.holder.Load(); s != nil && !s.ended.Load() {
		return s
	}
	return nil
}

// holdLeases keeps the cache usable, while it is in use, until the session ends. The lock with which it registers
// never conflicts, because directories cannot be write-locked.
func (s *session) holdLeases(exact bool) error {
	s.startStream()
	mark := &command.Lock{Ino: posix.RootIno, Type: command.ReadLock, End: math.MaxInt64, Owner: command.MountOwner}
	if _, err := s.mutateWithTimeout(s.ctx, route.Forever, &posix.Cred{}, mark); err != nil {
		return err
	}
	if exact {
		s.cache.DisableLag()
	}
	s.v.leases.holder.Store(s)
	defer s.v.leases.holder.Store(nil)
	for wait.Signal(s.renewalDue); wait.Sleep(s.ctx, sessionTick) == nil; {
		s.returnIdleDelegations(idleDelegationTime)
		s.policy.prune()
		s.reports.releaseDeferred()
	}
	return route.ErrSessionEnded
}

// wantsLease reports whether the session caches or buffers, and so must know that it has all its revocations.
func (s *session) wantsLease() bool {
	return s.v.leases.holder.Load() == s || s.v.buffers.Enabled.Load() && s.inbox.running.Load()
}

// isActive reports whether the session must keep the lease on its cache.
func (s *session) isActive() bool {
	return s.v.leases.holder.Load() == s &&
		(s.cache.IdleTime() < activeTime || s.cache.Delegations() > 0 || s.reports.backlog().find(0) != nil)
}

// revalidate renews a lease that has lapsed. It waits only briefly and once per lapse, because the caller can do
// without.
func (s *session) revalidate(ctx context.Context) {
	if !s.wantsLease() || !s.freshness.mayProbe() {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if s.renewing.Acquire(ctx, 1) == nil {
		defer s.renewing.Release(1)
		if s.freshness.mayProbe() {
			_, _ = s.renewLocked(ctx) // keepAliveLoop handles errors
		}
	}
	s.freshness.recordProbe()
}

// maxSilence is less than the time after which the leader fences a writer that does not respond.
const maxSilence = 3 * time.Second

// freshness tells how recently a mount is known to have received all its revocations.
type freshness struct {
	mu     sync.Mutex
	asOf   time.Time     // start of the last renewal that brought them all
	lease  time.Duration // that it granted
	term   uint64        // of that renewal
	since  time.Time     // end of the first one in that term, unless that is the session's first
	probed bool          // revalidate has failed since
}

func (f *freshness) record(start time.Time, lease time.Duration, term uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.term != 0 && f.term != term {
		f.since = time.Now()
	}
	f.asOf, f.lease, f.term, f.probed = start, lease, term, false
}

func (f *freshness) hasLapsedLocked() bool {
	return time.Since(f.asOf) >= min(cmp.Or(f.lease, maxSilence), maxSilence)
}

func (f *freshness) mayProbe() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return !f.probed && f.hasLapsedLocked()
}

func (f *freshness) recordProbe() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.probed = f.hasLapsedLocked()
}

// renewalInterval returns how often an active mount renews its lease.
func (f *freshness) renewalInterval() time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	return min(cmp.Or(f.lease/2, sessionTick), sessionTick)
}

// coversDelegation reports whether a write delegation that was valid at t cannot have been revoked unnoticed.
func (f *freshness) coversDelegation(t time.Time) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return time.Since(f.asOf) < maxSilence && t.After(f.since)
}

// Lease determines how long the kernel may cache an [Entry]. The zero value permits no caching.
type Lease struct {
	v       *Volume
	ttl     metacache.TTLs
	start   time.Time // origin of ttl
	recalls uint64    // leases.recalls at start
}

// beginLease must be called before the metadata is read.
func (v *Volume) beginLease() Lease {
	return Lease{v: v, recalls: v.leases.recalls.Load(), start: time.Now()}
}

func (l Lease) newEntry(in metacache.Inode, ttl metacache.TTLs) Entry {
	if l.ttl = ttl; in.Attr.Writing {
		l.ttl.Attr = 0 // the kernel cannot follow the writes of this client
	}
	return Entry{Attr: in.Attr, Link: in.Link, Lease: l}
}

// DentryTTL returns the remaining time for which the dentry may be cached.
func (l *Lease) DentryTTL() time.Duration { return l.remaining(l.ttl.Name) }

// AttrTTL returns the remaining time for which the attributes may be cached.
func (l *Lease) AttrTTL() time.Duration { return l.remaining(l.ttl.Attr) }

// remaining returns 0 after any invalidation, because that may have overtaken the entry.
func (l *Lease) remaining(ttl time.Duration) time.Duration {
	if ttl <= 0 || l.v.leases.recalls.Load() != l.recalls {
		return 0
	}
	return max(ttl-time.Since(l.start), 0)
}
