package server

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
	minLease        = 100 * time.Millisecond // inodes that change more often are not worth the recalls
	leaseSlack      = time.Second            // margin for delayed responses and clock drift
	maxLeasedInodes = 1 << 19                // per generation of the table

	recallWait   = time.Second      // maximum long poll; each poll renews the mount's delegations
	mountTimeout = 12 * time.Second // a mount that has not polled for this long gets no leases
)

// failFullLease grants full leases on recently modified inodes, so that tests need not wait.
var failFullLease = failpoint.New("node.lease.young")

// leaseTable tracks the leases granted in one term. A lease guarantees that a mount's cached copy
// of an inode is invalidated before another client's change to it is acknowledged. A directory's
// lease covers its attributes and all its entries. metadata/DESIGN.md has the coherence argument.
type leaseTable struct {
	duration time.Duration // maximum lease; 0 disables leases
	graceEnd time.Time     // when all leases from earlier terms have expired

	mu         sync.Mutex // guards the fields below
	lastRecall uint64
	// Two generations of inodes that mounts have leased or modified. Access promotes an inode
	// to current; one that stays in previous for a whole rotation has no valid lease.
	current, previous map[posix.Ino]*inodeLeases
	rotated           time.Time
	mounts            map[uint64]*mount // by session
	waits             map[changeID][]*recall
}

// inodeLeases is the lease state of one inode.
type inodeLeases struct {
	dir        bool
	holders    []holder
	lastWriter uint64    // session that made the most recent change
	since      time.Time // when lastWriter became the only writer
}

type holder struct {
	session uint64
	granted time.Time // most recent grant
	until   time.Time
}

// mount is the recall queue of one session.
type mount struct {
	recalls   []*recall     // unacknowledged, oldest first
	notify    chan struct{} // closed when a recall is queued
	lastSeen  time.Time     // last poll
	delivered uint64        // highest recall ID sent to the client
}

// changeID is the request ID of a mutation.
type changeID struct{ session, seq uint64 }

type recall struct {
	wire.Recall
	issued time.Time
	until  time.Time // when the lease expires even without an acknowledgment
	done   chan struct{}
}

// newLeaseTable returns the table for a term. inherited indicates that mounts may hold leases from
// earlier terms, which requires a grace period.
func newLeaseTable(term uint64, now time.Time, duration time.Duration, inherited bool) *leaseTable {
	l := &leaseTable{
		duration: duration, graceEnd: now, rotated: now,
		lastRecall: term << 32, // recall IDs increase across terms
		current:    map[posix.Ino]*inodeLeases{},
		mounts:     map[uint64]*mount{},
		waits:      map[changeID][]*recall{},
	}
	if inherited {
		l.graceEnd = now.Add(duration + leaseSlack)
	}
	return l
}

// find returns an inode's entry, or nil. With add, it creates one unless the table is full. The
// caller holds mu.
func (l *leaseTable) find(ino posix.Ino, add bool) *inodeLeases {
	p := l.current[ino]
	if p != nil {
		return p
	}
	if p = l.previous[ino]; p == nil && add && len(l.current) < maxLeasedInodes {
		p = &inodeLeases{}
	}
	if p != nil {
		l.current[ino] = p
	}
	return p
}

// rotate drops expired state, once per lease period. The caller holds mu.
func (l *leaseTable) rotate(now time.Time) {
	if now.Sub(l.rotated) <= l.duration+leaseSlack {
		return
	}
	l.current, l.previous, l.rotated = map[posix.Ino]*inodeLeases{}, l.current, now
	for session, m := range l.mounts {
		m.recalls = slices.DeleteFunc(m.recalls, func(r *recall) bool { return now.After(r.until) })
		if now.Sub(m.lastSeen) > mountTimeout+l.duration+leaseSlack {
			delete(l.mounts, session)
		}
	}
	for id, recalls := range l.waits {
		if now.After(recalls[0].until) {
			delete(l.waits, id)
		}
	}
}

// grant leases an inode to a session and returns the duration in milliseconds, or 0. The duration
// is at most the time since another session last modified the inode, so contended inodes cause few
// and short recalls.
//
// The caller must reread the inode afterwards and discard the lease if it differs from a: only
// changes applied after the grant trigger a recall.
func (l *leaseTable) grant(session uint64, a *posix.Attr, now time.Time) uint32 {
	l.mu.Lock()
	defer l.mu.Unlock()
	m := l.mounts[session]
	setID := a.Mode.IsRegular() && a.Mode&(syscall.S_ISUID|syscall.S_ISGID) != 0 // the mount's own writes clear these bits
	if m == nil || now.Sub(m.lastSeen) > mountTimeout || a.Writing || setID {
		return 0
	}
	l.rotate(now)
	p := l.find(a.Ino, true)
	if p == nil {
		return 0
	}
	idle := now.Sub(a.Ctime.Time())
	if p.lastWriter == session {
		idle = now.Sub(p.since)
	}
	if failFullLease.Pass() != nil {
		idle = l.duration
	}
	if idle = min(idle, l.duration); idle < minLease {
		return 0
	}
	p.dir = a.Mode.IsDir()
	p.addHolder(holder{session, now, now.Add(idle + leaseSlack)})
	return uint32(idle.Milliseconds())
}

func (p *inodeLeases) addHolder(h holder) {
	p.holders = slices.DeleteFunc(p.holders, func(o holder) bool {
		if o.session == h.session && o.until.After(h.until) {
			h.until = o.until
		}
		return o.session == h.session || o.until.Before(h.granted)
	})
	p.holders = append(p.holders, h)
}

// recallChanged queues recalls to all other holders of the inodes that a command has modified. It
// is called in log order.
func (l *leaseTable) recallChanged(h *command.Header, touched []state.Modification) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if h.Session == 0 || len(l.mounts) == 0 {
		return // internal commands affect only files that are open for writing or deleted
	}
	now := time.Now()
	for _, t := range touched {
		p := l.find(t.Ino, l.mounts[h.Session] != nil)
		if p == nil {
			continue
		}
		for _, to := range p.holders {
			if m := l.mounts[to.session]; m != nil && to.session != h.Session && now.Before(to.until) {
				l.lastRecall++
				r := &recall{wire.Recall{ID: l.lastRecall, Ino: t.Ino, Name: t.Name}, now, to.until, make(chan struct{})}
				l.waits[changeID{h.Session, h.Seq}] = append(l.waits[changeID{h.Session, h.Seq}], r)
				m.send(r)
			}
		}
		if p.lastWriter != h.Session {
			p.lastWriter, p.since = h.Session, now
		}
	}
}

func (m *mount) send(r *recall) {
	m.recalls = append(m.recalls, r)
	close(m.notify)
	m.notify = make(chan struct{})
}

// outstanding returns the recalls that a mutation must wait for.
func (l *leaseTable) outstanding(id changeID) []*recall {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.waits[id]
}

// finishChange drops the record of a mutation whose recalls have completed.
func (l *leaseTable) finishChange(id changeID) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.waits, id)
}

// pollRecalls marks a mount as alive. It returns the mount's recalls with IDs greater than after,
// and a channel that is closed when another is queued.
func (l *leaseTable) pollRecalls(session, after uint64) (list []wire.Recall, notify <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	m := l.mounts[session]
	if m == nil {
		m = &mount{notify: make(chan struct{})}
		l.mounts[session] = m
	}
	m.lastSeen, m.delivered = time.Now(), l.lastRecall
	l.rotate(m.lastSeen)
	for _, r := range m.recalls {
		if r.ID > after {
			list = append(list, r.Recall)
		}
	}
	return list, m.notify
}

// ackRecall completes a recall. For a file this also ends the lease, unless it was granted again in
// the meantime: a redundant invalidation could make the kernel treat a later response as stale.
func (l *leaseTable) ackRecall(session, id uint64) {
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
	if p := l.find(r.Ino, false); p != nil && !p.dir && r.Grant == 0 {
		p.holders = slices.DeleteFunc(p.holders, func(h holder) bool { return h.session == session && h.granted.Before(r.issued) })
	}
	close(r.done)
}

// dropSession releases the leases of a session that has ended.
func (l *leaseTable) dropSession(session uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if m := l.mounts[session]; m != nil {
		for _, r := range m.recalls {
			close(r.done)
		}
		delete(l.mounts, session)
	}
}
