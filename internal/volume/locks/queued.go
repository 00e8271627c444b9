package locks

import (
	"context"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/session"
)

// tryQueue grants r without waiting for the leader, if its file is private and no local owner is in the way. Another
// client must recall the file's directory before it can open the file, and so finds the lock committed. t.mu must be
// held.
func (t *Table) tryQueue(s *session.Session, d *delegation, o *lockOwner, r *lockRequest) bool {
	if !t.isFreeLocally(d, r.Lock) {
		return false
	}
	pending, ok := s.QueueLock(r.Lock)
	if !ok {
		return false
	}
	o.addSession(s)
	if len(o.held) == 0 {
		o.since = s.Cache.NewestVersion()
	}
	if r.Type != command.Unlock {
		o.queued = pending
		t.lastQueued.Store(&pending)
	}
	return true
}

// confirmForWrite commits the queued locks before a change of h, or of anything if h is nil.
//
// If this mount is cut off, the leader takes its directory by force, long before its session expires. Another client
// can then get a lock that is still in our queue, and no fence would stop our writes under it. A private file is
// exempt, since the other client cannot open that without fencing us.
func (t *Table) confirmForWrite(ctx context.Context, s *session.Session, h File) error {
	if !t.mayHaveQueued() || h != nil && s.Cache.IsPrivate(h.Ino()) {
		return nil
	}
	return t.commitQueued(ctx, s, func(posix.Ino) bool { return true })
}

// ConfirmForRead must follow a read. It commits the queued locks that another client may have taken during the read.
// If one has been taken, s has ended when it returns.
func (t *Table) ConfirmForRead(ctx context.Context, s *session.Session) error {
	if !t.mayHaveQueued() {
		return nil
	}
	return s.Queue.IgnoreEnd(t.commitQueued(ctx, s, func(ino posix.Ino) bool { return !s.Cache.IsPrivate(ino) }))
}

func (t *Table) mayHaveQueued() bool {
	last := t.lastQueued.Load()
	return last != nil && last.IsQueued()
}

// commitQueued commits the queue if it has a lock that is still held, on a file that matches.
func (t *Table) commitQueued(ctx context.Context, s *session.Session, match func(posix.Ino) bool) error {
	found := false
	t.mu.Lock()
	for ino, owners := range t.files {
		for _, o := range owners {
			found = found || o.queued.IsQueued() && match(ino)
		}
	}
	t.mu.Unlock()
	if !found {
		return nil
	}
	return s.Queue.FlushOps(ctx, 0, t.env.Cluster.Timeout)
}
