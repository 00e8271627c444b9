package node

import (
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	leaseLeast = 100 * time.Millisecond // shorter ones are not given: what changes so often is not worth recalls
	leaseSlack = time.Second            // that the leader adds to a lease: for answers that reach a kernel late, and for clocks
	leasesMost = 1 << 19                // inodes that are leased within the time of one lease

	recallWait = time.Second      // one call for recalls waits at most; then its mount calls again, which its claims rest on
	mountWait  = 12 * time.Second // a mount that has not called for so long gets no leases
)

// failYoung gives whole leases on what has just been changed, so that tests need not wait for it to rest.
var failYoung = failpoint.New("node.lease.young")

// leases are what the metadata leader has promised to mounts: to have them forget what they know of an inode before it answers a
// change of it by another client. A directory's lease is on its attributes and on all its names. DESIGN.md of package metadata says
// why this is exact.
type leases struct {
	mu     sync.Mutex
	length time.Duration // of the longest; 0 = none are given
	term   uint64        // of the leadership that gives them
	free   time.Time     // when those given by earlier leaders have ended
	last   uint64        // ID of the newest recall

	// Inodes with leases, and those that mounts have changed: in fresh since turned. What stays in stale until the next turn has no
	// leases any more.
	fresh, stale map[posix.Ino]*leased
	turned       time.Time
	mounts       map[uint64]*lessee // by session
	waits        map[changeID][]*recall
}

// leased is an inode's part of leases.
type leased struct {
	dir     bool
	holders []holder
	changer uint64    // session that has made all changes
	since   time.Time // then
}

type holder struct {
	session uint64
	given   time.Time // last
	until   time.Time
}

// lessee is a mount.
type lessee struct {
	recalls []*recall     // not acknowledged, the oldest first
	more    chan struct{} // closed when there are more
	heard   time.Time     // when it last asked for them
}

// changeID names a session's change.
type changeID struct{ session, seq uint64 }

type recall struct {
	wire.Recall
	begun time.Time
	until time.Time // when the lease ends in any case
	done  chan struct{}
}

// lead begins a term as leader. others says that there are mounts with leases from former terms.
func (l *leases) lead(term uint64, now time.Time, length time.Duration, others bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.term, l.length, l.free, l.turned = term, length, now, now
	if others {
		l.free = now.Add(length + leaseSlack)
	}
	l.last = term << 32 // a later leader's recalls have greater numbers
	l.fresh, l.stale = map[posix.Ino]*leased{}, nil
	l.mounts, l.waits = map[uint64]*lessee{}, map[changeID][]*recall{}
}

// of returns what is known of an inode's leases, or nil. With add there is something, as long as there is room.
func (l *leases) of(ino posix.Ino, add bool) *leased {
	p := l.fresh[ino]
	if p != nil {
		return p
	}
	if p = l.stale[ino]; p == nil && add && len(l.fresh) < leasesMost {
		p = &leased{}
	}
	if p != nil {
		l.fresh[ino] = p
	}
	return p
}

// turn forgets what has ended long ago.
func (l *leases) turn(now time.Time) {
	if now.Sub(l.turned) <= l.length+leaseSlack {
		return
	}
	l.fresh, l.stale, l.turned = map[posix.Ino]*leased{}, l.fresh, now
	for session, m := range l.mounts {
		m.recalls = slices.DeleteFunc(m.recalls, func(r *recall) bool { return now.After(r.until) })
		if now.Sub(m.heard) > mountWait+l.length+leaseSlack {
			delete(l.mounts, session)
		}
	}
	for id, recalls := range l.waits {
		if now.After(recalls[0].until) {
			delete(l.waits, id)
		}
	}
}

// give promises a session to tell it of others' changes of an inode, and returns for how many milliseconds: for as long as others have
// left the inode alone. So what several clients keep changing costs them few recalls, and none that takes long.
//
// Whoever calls it looks at the inode again afterwards: a change that is not there yet will be told. a has the attributes from before.
func (l *leases) give(session uint64, a *posix.Attr, now time.Time) uint32 {
	l.mu.Lock()
	defer l.mu.Unlock()
	m := l.mounts[session]
	kills := a.Mode.IsRegular() && a.Mode&(syscall.S_ISUID|syscall.S_ISGID) != 0 // the mount's own writes change the mode
	if m == nil || now.Sub(m.heard) > mountWait || a.Writing || kills {
		return 0
	}
	l.turn(now)
	p := l.of(a.Ino, true)
	if p == nil {
		return 0
	}
	rest := now.Sub(a.Ctime.Time())
	if p.changer == session {
		rest = now.Sub(p.since)
	}
	if failYoung.Pass() != nil {
		rest = l.length
	}
	if rest = min(rest, l.length); rest < leaseLeast {
		return 0
	}
	p.dir = a.Mode.IsDir()
	p.hold(holder{session, now, now.Add(rest + leaseSlack)})
	return uint32(rest.Milliseconds())
}

func (p *leased) hold(h holder) {
	p.holders = slices.DeleteFunc(p.holders, func(o holder) bool {
		if o.session == h.session && o.until.After(h.until) {
			h.until = o.until
		}
		return o.session == h.session || o.until.Before(h.given)
	})
	p.holders = append(p.holders, h)
}

// changed begins to recall what a session's change has touched from all others. It is called in the order of the log.
func (l *leases) changed(h *command.Header, touched []state.Touched) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if h.Session == 0 || len(l.mounts) == 0 {
		return // the leader's own changes are of files that are being written, or gone
	}
	now := time.Now()
	for _, t := range touched {
		p := l.of(t.Ino, l.mounts[h.Session] != nil)
		if p == nil {
			continue
		}
		for _, to := range p.holders {
			if m := l.mounts[to.session]; m != nil && to.session != h.Session && now.Before(to.until) {
				l.last++
				r := &recall{wire.Recall{ID: l.last, Ino: t.Ino, Name: t.Name}, now, to.until, make(chan struct{})}
				l.waits[changeID{h.Session, h.Seq}] = append(l.waits[changeID{h.Session, h.Seq}], r)
				m.send(r)
			}
		}
		if p.changer != h.Session {
			p.changer, p.since = h.Session, now
		}
	}
}

func (m *lessee) send(r *recall) {
	m.recalls = append(m.recalls, r)
	close(m.more)
	m.more = make(chan struct{})
}

// outstanding returns the recalls that a session's change waits for, until when leases of earlier leaders may last, and the term that
// has begun here last.
func (l *leases) outstanding(id changeID) (recalls []*recall, free time.Time, term uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.waits[id], l.free, l.term
}

// answered forgets a change whose recalls are over.
func (l *leases) answered(id changeID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.waits, id)
}

// pending returns a session's recalls behind after, and a channel that is closed when there are more.
func (l *leases) pending(session, after uint64) (list []wire.Recall, more <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	m := l.mounts[session]
	if m == nil {
		m = &lessee{more: make(chan struct{})}
		l.mounts[session] = m
	}
	m.heard = time.Now()
	for _, r := range m.recalls {
		if r.ID > after {
			list = append(list, r.Recall)
		}
	}
	return list, m.more
}

// recalled notes that a session has forgotten what a recall named. Unless it was given a new lease meanwhile, nothing is left of one on a
// file: the kernel must not be told of the next change, too, for then it may take a later answer for an old one.
func (l *leases) recalled(session, id uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	m := l.mounts[session]
	if m == nil {
		return
	}
	i := slices.IndexFunc(m.recalls, func(r *recall) bool { return r.ID == id })
	if i < 0 {
		return
	}
	r := m.recalls[i]
	m.recalls = slices.Delete(m.recalls, i, i+1)
	if p := l.of(r.Ino, false); p != nil && !p.dir {
		p.holders = slices.DeleteFunc(p.holders, func(h holder) bool { return h.session == session && h.given.Before(r.begun) })
	}
	close(r.done)
}

// forget ends the leases of a session whose mount is gone.
func (l *leases) forget(session uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if m := l.mounts[session]; m != nil {
		for _, r := range m.recalls {
			close(r.done)
		}
		delete(l.mounts, session)
	}
}
