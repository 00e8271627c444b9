package volume

import (
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/internal/volume/wait"
)

// EnableLeases turns on the metadata cache. invalidate is called, possibly concurrently, when another
// client changes a cached inode or the entry name in directory ino. That client's mutation blocks until
// invalidate returns or the lease expires. Unless exact is set, the times and size of a directory can lag by a second
// while others are changing it.
func (v *Volume) EnableLeases(invalidate func(ino posix.Ino, name string), exact bool) {
	v.Usage.Mount.Store(true)
	v.session.Invalidate.Store(&invalidate)
	v.tasks.Go(func() {
		for v.tasks.Ctx.Err() == nil {
			s, err := v.ensureSession(v.tasks.Ctx)
			if err == nil {
				err = s.HoldCache(exact)
			}
			v.Cluster.Log.Debug("metadata cache unavailable; will retry", zap.Error(err))
			_ = wait.Sleep(v.tasks.Ctx, session.Tick)
		}
	})
}

// findCachingSession returns the session whose cache may be used, or nil.
func (v *Volume) findCachingSession() *sessionState {
	if s := v.session.current.Load(); s != nil && s.IsCaching() {
		return s
	}
	return nil
}

// Lease determines how long the kernel may cache an [Entry]. The zero value permits no caching.
type Lease struct {
	v       *Volume
	ttl     metacache.TTLs
	start   time.Time // origin of ttl
	recalls uint64    // Env.Revocations at start
}

// beginLease must be called before the metadata is read.
func (v *Volume) beginLease() Lease {
	return Lease{v: v, recalls: v.session.Revocations.Load(), start: time.Now()}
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
	if ttl <= 0 || l.v.session.Revocations.Load() != l.recalls {
		return 0
	}
	return max(ttl-time.Since(l.start), 0)
}
