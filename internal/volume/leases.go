package volume

import (
	"math"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// leases holds the state that lets a mount cache dentries and attributes. The leader recalls the
// affected leases before it acknowledges another client's mutation.
type leases struct {
	mutations atomic.Uint64           // number of mutations by this client
	holder    atomic.Pointer[session] // session that receives leases, or nil
	recalls   atomic.Uint64           // number of recalls received

	invalidate atomic.Pointer[func(posix.Ino, string)] // set by EnableLeases
	onAppend   func(posix.Ino, int64)                  // set by OnAppend; published by invalidate
}

// EnableLeases starts accepting leases on the results of [Volume.Lookup] and [Volume.ReadDir].
// invalidate is called, possibly concurrently, when another client changes a leased inode or the
// entry name in directory ino. That client's mutation blocks until invalidate returns or the lease
// expires.
func (v *Volume) EnableLeases(invalidate func(ino posix.Ino, name string)) {
	v.usage.mount.Store(true)
	v.leases.invalidate.Store(&invalidate)
	v.spawn(func() {
		for v.ctx.Err() == nil {
			s, err := v.ensureSession(v.ctx)
			if err == nil {
				err = s.holdLeases()
			}
			v.log.Debug("metadata leases unavailable; will retry", zap.Error(err))
			select {
			case <-time.After(sessionTick):
			case <-v.ctx.Done():
			}
		}
	})
}

// holdLeases accepts leases until the session ends. It first takes a read lock on the
// root directory, from which a new leader learns that leases may be outstanding. The lock never
// conflicts, because directories cannot be write-locked.
func (s *session) holdLeases() error {
	mark := &command.Lock{Ino: posix.RootIno, Type: command.ReadLock, End: math.MaxInt64}
	if _, err := s.mutateWithTimeout(s.ctx, forever, &posix.Cred{}, mark); err != nil {
		return err
	}
	s.v.leases.holder.Store(s)
	defer s.v.leases.holder.Store(nil)
	s.startRecalls()
	<-s.ctx.Done()
	return errSessionEnded
}

// startRecalls must be called before the session obtains a lease or delegation.
func (s *session) startRecalls() { s.polling.Do(func() { s.v.spawn(s.recallLoop) }) }

// recallLoop long-polls for recalls until the session ends.
func (s *session) recallLoop() {
	for after := uint64(0); s.ctx.Err() == nil; {
		retries, start := newRetry(forever), time.Since(s.opened)
		r, err := callLeaderWith(s.ctx, s.v, &retries, wire.Recalls, &wire.RecallsRequest{Session: s.id, After: after})
		if err != nil {
			_ = sleep(s.ctx, sessionTick) // keepAliveLoop detects an expired session
			continue
		}
		s.creates.recordPoll(start)
		for _, c := range r.Recalls {
			if after = c.ID; c.Grant == 0 && c.Size == 0 {
				s.v.leases.recalls.Add(1)
			}
			s.v.spawn(func() {
				if err := s.serveRecall(&c); err != nil && s.ctx.Err() == nil {
					s.v.log.Debug("recall not acknowledged; the leader will wait for its timeout", zap.Error(err))
				}
			})
		}
	}
}

func (s *session) serveRecall(c *wire.Recall) (err error) {
	switch invalidate := s.v.leases.invalidate.Load(); {
	case c.Grant != 0:
		if w, _ := s.writers.find(c.Ino, 0); w != nil {
			err = w.serveRecall(s.ctx, c)
		}
	case c.Size != 0:
		if invalidate != nil && s.v.leases.onAppend != nil {
			s.v.leases.onAppend(c.Ino, c.Size)
		}
	case c.Delegation:
		s.creates.returnDelegation(c.Ino)
	case invalidate != nil:
		(*invalidate)(c.Ino, c.Name)
	}
	if err == nil {
		_, err = CallLeader(s.ctx, s.v, wire.Recalled, &wire.RecalledRequest{Session: s.id, ID: c.ID})
	}
	return err
}

// Lease determines how long a metadata response may be cached.
type Lease struct {
	Session            uint64 // to be sent in the request; 0 if leases are unavailable
	wire.Lease                // set by the caller from the response
	v                  *Volume
	start              time.Time
	recalls, mutations uint64
}

// LocallyModified reports whether this client has mutated any metadata since the lease began. A
// client's own mutations cause no recalls.
func (l *Lease) LocallyModified() bool { return l.v.leases.mutations.Load() != l.mutations }

// BeginLease starts a lease. Call it before sending the request, so that the lease expires no later
// on the client than on the leader.
func (v *Volume) BeginLease() Lease {
	l := Lease{v: v, recalls: v.leases.recalls.Load(), mutations: v.leases.mutations.Load(), start: time.Now()}
	if s := v.leases.holder.Load(); s != nil {
		l.Session = s.id
	}
	return l
}

// DentryTTL returns the remaining time for which the dentry or listing may be cached.
func (l *Lease) DentryTTL() time.Duration { return l.remaining(l.NameMs) }

// AttrTTL returns the remaining time for which the attributes may be cached.
func (l *Lease) AttrTTL() time.Duration { return l.remaining(l.AttrMs) }

// remaining returns the unexpired part of a lease of ms milliseconds. It returns 0 after any
// recall, because the recall may have overtaken the response.
func (l *Lease) remaining(ms uint32) time.Duration {
	if ms == 0 || l.v.leases.recalls.Load() != l.recalls {
		return 0
	}
	return max(time.Duration(ms)*time.Millisecond-time.Since(l.start), 0)
}
