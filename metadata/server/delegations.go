package server

import (
	"context"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// recallDelegations revokes other sessions' directory delegations that cover the given files, and
// returns when none is left.
func (l *leader) recallDelegations(ctx context.Context, session uint64, files ...command.At) error {
	for {
		var c state.Delegation
		conflict, err := metadata.ReadLocal(ctx, l.cfg.Meta, func(s *state.State) (conflict bool) {
			c, conflict = s.ConflictingDelegation(session, files...)
			return conflict
		})
		if err != nil || !conflict {
			return err
		}
		if err := rpc.MayWait(ctx); err != nil {
			return err
		}
		// An unresponsive mount stops using its delegation before the recall expires.
		r := l.leases.recallDelegation(c, time.Now())
		if err := waitUntil(ctx, r.done, r.until); err != nil {
			return err
		}
		if err := l.term.Submit(ctx, &command.RevokeDelegation{Dir: c.Dir, Session: c.Session}); err != nil {
			return err
		}
	}
}

// delegate grants a session an exclusive directory delegation, and waits for other sessions' leases
// on the directory to end. It returns EBUSY instead of recalling an existing delegation.
func (l *leader) delegate(ctx context.Context, e *command.Entry, dir posix.Ino) (*command.Result, error) {
	// Async creates are acknowledged before the leader could check them against a file quota.
	if l.cfg.LeaseDuration() == 0 || l.quotas.limitsFiles() {
		return nil, syscall.EOPNOTSUPP
	}
	res, err := l.cfg.Meta.Apply(ctx, e)
	switch {
	case err != nil:
		return nil, err
	case res.Errno == state.ErrDelegated:
		return nil, syscall.EBUSY
	case res.Errno != 0:
		return nil, res.Errno
	}
	if err := waitUntil(ctx, nil, l.leases.lastExpiry(dir, e.Session)); err != nil {
		return nil, err
	}
	return &res, l.awaitRecalls(ctx, e)
}

// recallDelegation queues a recall of a delegation, or returns the one in progress.
func (l *leaseTable) recallDelegation(c state.Delegation, now time.Time) *recall {
	l.mu.Lock()
	defer l.mu.Unlock()
	m := l.mounts[c.Session]
	if m == nil { // the mount has not polled in this term
		m = &mount{notify: make(chan struct{}), lastSeen: now}
		l.mounts[c.Session] = m
	}
	for _, r := range m.recalls {
		if r.Delegation && r.Ino == c.Dir && now.Before(r.until) {
			return r
		}
	}
	l.lastRecall++
	r := &recall{wire.Recall{ID: l.lastRecall, Ino: c.Dir, Delegation: true}, now, now.Add(wire.DelegationTTL + leaseSlack), make(chan struct{})}
	m.send(r)
	return r
}

// lastExpiry returns when the last lease on ino held by another session expires.
func (l *leaseTable) lastExpiry(ino posix.Ino, session uint64) (end time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if p := l.find(ino, false); p != nil {
		for _, h := range p.holders {
			if h.session != session && h.until.After(end) {
				end = h.until
			}
		}
	}
	return end
}
