package kcache

import (
	"math"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	// expirySlack allows for responses that are applied late: the kernel starts a timeout only when the thread wakes up
	// (attr_timeout, fuse_change_entry_timeout). It is generous, because too much merely costs a needless invalidation,
	// whereas too little leaves stale data.
	expirySlack = timing.LeaseSlack

	// These bound the pauses of InvalidateFor, which polls for a thread that has to wake up. The first is about as
	// long as that takes on an idle host, and the last is long enough to leave a busy host its CPU.
	minInvalidateDelay = 20 * time.Microsecond
	maxInvalidateDelay = time.Millisecond

	// aclLoan is the lentUntil of an inode whose ACL the kernel has read, since it caches ACLs without a timeout.
	// It is below the maximum because each later loan adds 1.
	aclLoan = math.MaxInt64 / 2
)

// Lease tells for how much longer the kernel may cache attributes and a dentry. Both times are 0 once the lease has
// been recalled. We call a response that the kernel may cache a loan.
type Lease interface {
	AttrTTL() time.Duration
	DentryTTL() time.Duration
}

// attrState describes the attributes that the kernel has cached.
type attrState struct {
	last posix.Attr // as last sent to the kernel
	// lentUntil is when the kernel will have stopped using attributes without asking. It changes with each
	// response that has a timeout.
	lentUntil     instant
	borrowers     recentThreads // those that have received such a response
	accessPending bool          // the kernel may not have applied the mode and owner in last yet
	accessTID     uint32        // the last thread that received them
	// ownerUncertain is set once another client has changed the owner or group. The kernel may
	// discard responses, so it could still be approving operations for the previous owner.
	ownerUncertain bool
}

// LastAttr returns the attributes that were last sent to the kernel, if any, and whether the kernel is sure
// to use that owner and group.
func (n *Inode) LastAttr() (_ posix.Attr, ownerCertain bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.attrs.last, !n.attrs.ownerUncertain
}

// Ino returns the inode number, which differs from the node ID if the file has several nodes.
func (n *Inode) Ino() posix.Ino {
	a, _ := n.LastAttr()
	return a.Ino
}

// RecordSetattr must precede Lend for the response to a setattr, which the kernel always applies and serializes
// with other changes. chowned means that the request has set the owner or group.
func (n *Inode) RecordSetattr(a *posix.Attr, chowned bool) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.recordAttr(a, chowned)
}

func (n *Inode) recordAttr(a *posix.Attr, chowned bool) {
	s := &n.attrs
	if s.last.Ino == 0 { // the kernel creates an inode from its first response
		n.pages.size.reported = a.Size
		n.pages.size.floor = a.Size
	} else if !chowned && (s.last.UID != a.UID || s.last.GID != a.GID) {
		s.ownerUncertain = true
	}
	s.last = *a
}

// Lend records attributes that are sent to the kernel, and returns how long it may cache them. That is normally the
// remaining lease or minTimeout, whichever is longer. The caller must also pass their size to OfferSize, PinSize,
// Truncate or Admit.
//
// Attributes that have changed get no timeout, so that the next change needs no invalidation. An invalidation makes
// the kernel discard the responses in flight, and the waiting calls would then use the previous attributes.
func (n *Inode) Lend(r Request, a *posix.Attr, l Lease, minTimeout time.Duration) (ttl time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()

	s := &n.attrs
	old := &n.attrs.last

	// An inode's first attributes are no change, since the kernel has no previous ones to fall back on.
	replaces := old.Ino != 0 || n.node == fuse.FUSE_ROOT_ID // the root starts with mode 0
	newAccess := replaces && (old.Mode != a.Mode || old.UID != a.UID || old.GID != a.GID)

	// Only a regular file has reads that depend on the cached size. The ctime reveals an overwrite that keeps the
	// size, and unlike the mtime, it cannot be set back.
	newData := replaces && a.Mode.IsRegular() && (old.Size != a.Size || old.Ctime != a.Ctime)

	// Only a second request from one thread proves that the kernel has processed a response. Until then, a new mode
	// or owner counts as changed for every thread. Another attempt at the same request proves nothing.
	isProof := s.accessTID == r.tid && r.refetches == 0
	s.accessPending = newAccess || s.accessPending && !isProof
	s.accessTID = r.tid
	n.recordAttr(a, false)

	// A forgotten inode gets no timeout either, since no recall would find it.
	if s.accessPending || newData || n.forgotten {
		return 0
	}

	// A recall first voids the lease, and then looks at lentUntil under n.mu. As we read the lease under that lock,
	// either we see it voided, or the recall sees our loan and invalidates it.
	ttl = max(l.AttrTTL(), minTimeout)
	if ttl > 0 {
		// lentUntil must change even if this loan ends sooner than an earlier one, since that is how a concurrent
		// endLoans notices it.
		now := n.conn.now()
		s.borrowers.add(r.tid, now)
		s.lentUntil = max(s.lentUntil+1, now+ttl+expirySlack)
	}
	return ttl
}

// LendACL must precede fetching an ACL for the kernel.
func (n *Inode) LendACL() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.attrs.lentUntil = max(n.attrs.lentUntil+1, aclLoan)
}

// DropStaleACL must precede Lend in a dentry response. Without a lease, the ACL may have changed
// unnoticed, and the kernel keeps its copy if it finds the inode under a new name.
func (n *Inode) DropStaleACL(a *posix.Attr) {
	n.mu.Lock()
	s := &n.attrs
	stale := s.lentUntil >= aclLoan && s.last.Ctime != a.Ctime && (s.last.HasXattrs || a.HasXattrs)
	if stale {
		n.pages.disturb(unknownThread, n.conn.now())
	}
	n.mu.Unlock()
	if stale {
		n.expireAttrs()
	}
}

// expireAttrs drops the cached attributes and ACLs. It never blocks.
func (n *Inode) expireAttrs() fuse.Status { return n.conn.Notifier.InodeNotify(n.node, -1, 0) }

// Invalidate returns once the kernel no longer uses the attributes that have been lent until now without asking. It
// waits for a grace if a response is lowering the kernel's size, and before Linux 5.11 also after a recent loan.
func (n *Inode) Invalidate() { n.InvalidateFor(unknownThread) }

// InvalidateFor is like Invalidate during a request of thread tid. That thread has applied its own loans, so they need
// no wait. Otherwise the lookups of a chmod or rename would delay the call itself on older kernels.
func (n *Inode) InvalidateFor(tid uint32) {
	// An earlier notification could be undone; see isRevivableLocked. Later loans are not waited for, since a mount
	// with attr_timeout keeps making them. They stay on record for the next recall.
	n.mu.Lock()
	now := n.conn.now()
	mustWait := n.isRevivableLocked(tid, now)
	appliedAt := n.attrs.borrowers[0].at + grace
	n.mu.Unlock()
	if mustWait {
		n.conn.sleepUntil(appliedAt)
	}

	// This waits for another thread to apply a response; see endLoans.
	delays := backoff.Exponential{Min: minInvalidateDelay, Max: maxInvalidateDelay}
	for n.endLoans(tid) == mustRepeat {
		time.Sleep(delays.Next())
	}
}

// TryInvalidate is like Invalidate, but returns false instead of waiting. The kernel may then still use the
// attributes, or begin to use them again.
func (n *Inode) TryInvalidate() bool { return n.endLoans(unknownThread) == loansEnded }

// isRevivableLocked reports whether a loan to a thread other than tid could outlast a notification that is sent now.
//
// In older kernels, fuse_reverse_inval_inode does not advance attr_version. A thread that reaches
// fuse_change_attributes after it revives the attributes with their full timeout.
func (n *Inode) isRevivableLocked(tid uint32, now instant) bool {
	isInFlight := now < n.attrs.lentUntil && n.attrs.borrowers.hasOther(tid, now-grace+time.Nanosecond)
	return !n.conn.Kernel.discardsResponses && isInFlight
}

// expiryResult tells what a notification has achieved.
type expiryResult int

const (
	loansEnded    expiryResult = iota
	loanRevivable              // the attributes have expired, but a response in flight may revive them
	mustRepeat                 // the attributes have not expired, since a thread has yet to apply a response
)

// endLoans sends the notification that expires the attributes, if any have been lent. tid is as for InvalidateFor.
// It never blocks.
func (n *Inode) endLoans(tid uint32) expiryResult {
	// Without a loan, the kernel asks before each use anyway. A notification would then only do harm, by discarding
	// a response that carries the news of an earlier change.
	n.mu.Lock()
	until := n.attrs.lentUntil
	now := n.conn.now()
	if now >= until {
		n.mu.Unlock()
		return loansEnded
	}
	isRevivable := n.isRevivableLocked(tid, now)

	// A response is on its way to lower i_size, and must not be disturbed; see editAfterCeiling.
	if now < n.pages.ceiling.appliedAt {
		n.mu.Unlock()
		return mustRepeat
	}

	// The notification makes the kernel discard the responses in flight. A recall precedes its change, so they can
	// only carry the size from an earlier change. If such a size is still unconfirmed, recording an unknown thread
	// keeps confirmIfAlone from concluding that nothing has disturbed it.
	n.pages.shrink.disturbedAt = now
	if n.pages.size.unconfirmed {
		n.pages.threads.add(unknownThread, now)
	}
	n.mu.Unlock()

	// fuse_reverse_inval_inode returns ENOENT if the inode's first lookup has been answered, but has not reached
	// fuse_iget. That would then cache the recalled attributes, so the notification has to be repeated.
	// A forgotten inode is exempt, since the kernel has really dropped it, and ENOENT would never end.
	if n.expireAttrs() == fuse.ENOENT && !n.isForgotten() {
		return mustRepeat
	}
	if isRevivable {
		return loanRevivable
	}

	// A loan that was made while we did not hold the lock may have followed the notification, and stays on record.
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.attrs.lentUntil == until {
		n.attrs.lentUntil = 0
	}
	return loansEnded
}

func (n *Inode) isForgotten() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.forgotten
}
