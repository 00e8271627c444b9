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

// leases let a mount keep answers of the metadata leader's, which has them forgotten before it answers a change of another client's.
type leases struct {
	own     atomic.Uint64           // changes by this client
	holder  atomic.Pointer[session] // who gets leases; nil = nobody
	recalls atomic.Uint64           // begun so far
}

// KeepAnswers has the cluster give leases on what [Volume.Lookup] and [Volume.ReadDir] return. forget is called, by many goroutines at
// once, when what was told of an inode has changed, or of a directory and a name in it; the other client's change is not answered
// before it returns, or the lease ends.
func (v *Volume) KeepAnswers(forget func(ino posix.Ino, name string)) {
	v.uses.mount.Store(true)
	v.start(func() {
		for v.ctx.Err() == nil {
			s, err := v.needSession(v.ctx)
			if err == nil {
				err = s.takeLeases(forget)
			}
			v.log.Debug("no leases", zap.Error(err))
			select {
			case <-time.After(tick):
			case <-v.ctx.Done():
			}
		}
	})
}

// takeLeases holds leases until the session ends. A new metadata leader knows by the lock that there are some: nobody is hindered by
// it, because no directory can be locked for writing.
func (s *session) takeLeases(forget func(posix.Ino, string)) error {
	mark := &command.Lock{Ino: posix.RootIno, Type: command.ReadLock, End: math.MaxInt64}
	if _, err := s.mutateFor(s.ctx, forever, &posix.Cred{}, mark); err != nil {
		return err
	}
	s.v.leases.holder.Store(s)
	defer s.v.leases.holder.Store(nil)
	for after := uint64(0); ; {
		patience, begun := newRetry(forever), time.Since(s.opened)
		r, err := ask(s.ctx, s.v, &patience, wire.Recalls, &wire.RecallsRequest{Session: s.id, After: after})
		if err != nil {
			return err
		}
		s.promises.polled(begun)
		for _, c := range r.Recalls {
			after = c.ID
			s.v.leases.recalls.Add(1)
			s.v.start(func() {
				if c.Claim {
					s.promises.giveUp(c.Ino)
				} else {
					forget(c.Ino, c.Name)
				}
				_, err := CallLeader(s.ctx, s.v, wire.Recalled, &wire.RecalledRequest{Session: s.id, ID: c.ID})
				if err != nil && s.ctx.Err() == nil {
					s.v.log.Debug("recall not acknowledged", zap.Error(err))
				}
			})
		}
	}
}

// Lease says how long an answer can be kept. It is made before the question is asked.
type Lease struct {
	Session      uint64 // for the question; 0 = there are no leases now
	wire.Lease          // from the answer, for whoever asks to fill in
	v            *Volume
	begun        time.Time
	recalls, own uint64
}

// Overtaken reports whether this client has changed anything since, for which there are no recalls.
func (l *Lease) Overtaken() bool { return l.v.leases.own.Load() != l.own }

// Lease begins a lease.
func (v *Volume) Lease() Lease {
	l := Lease{v: v, recalls: v.leases.recalls.Load(), own: v.leases.own.Load(), begun: time.Now()}
	if s := v.leases.holder.Load(); s != nil {
		l.Session = s.id
	}
	return l
}

// Name returns for how long the name, or all names of a listing, can be kept from now on.
func (l *Lease) Name() time.Duration { return l.left(l.NameMs) }

// Attr returns for how long the attributes can be kept from now on.
func (l *Lease) Attr() time.Duration { return l.left(l.AttrMs) }

// left is 0 after a recall, which may have been about this answer while it was on its way.
func (l *Lease) left(ms uint32) time.Duration {
	if ms == 0 || l.v.leases.recalls.Load() != l.recalls {
		return 0
	}
	return max(time.Duration(ms)*time.Millisecond-time.Since(l.begun), 0)
}
