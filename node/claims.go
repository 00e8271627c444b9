package node

import (
	"context"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// awaitClaims returns when no other session has a claim that is in the way of these files.
func (n *Node) awaitClaims(ctx context.Context, session uint64, files ...command.At) error {
	for {
		var c state.Claim
		barred, err := look(ctx, n, func(s *state.State) (barred bool) {
			c, barred = s.Obstacle(session, files...)
			return barred
		})
		if err != nil || !barred {
			return err
		}
		if err := rpc.MayWait(ctx); err != nil {
			return err
		}
		// A mount that says nothing has stopped to rely on its claim before the time is up.
		r := n.leases.wantBack(c, time.Now())
		if err := waitUntil(ctx, r.done, r.until); err != nil {
			return err
		}
		if err := n.propose(ctx, &command.Disclaim{Dir: c.Dir, Session: c.Session}); err != nil {
			return err
		}
	}
}

// claim gives a session a directory for itself, once nobody else keeps answers about it. Who has it already is not disturbed.
func (n *Node) claim(ctx context.Context, e *command.Entry, dir posix.Ino) (*command.Result, error) {
	if n.cfg.Load().Cache.LeaseSecs == 0 {
		return nil, syscall.EOPNOTSUPP
	}
	res, err := n.meta.Apply(ctx, e)
	switch {
	case err != nil:
		return nil, err
	case res.Errno == state.ErrClaimed:
		return nil, syscall.EBUSY
	case res.Errno != 0:
		return nil, res.Errno
	}
	if err := waitUntil(ctx, nil, n.leases.keptUntil(dir, e.Session)); err != nil {
		return nil, err
	}
	return &res, n.awaitRecalls(ctx, e)
}

// wantBack asks a mount to give up its claim, unless that is under way.
func (l *leases) wantBack(c state.Claim, now time.Time) *recall {
	l.mu.Lock()
	defer l.mu.Unlock()
	m := l.mounts[c.Session]
	if m == nil { // it has not called since this node leads
		m = &lessee{more: make(chan struct{}), heard: now}
		l.mounts[c.Session] = m
	}
	for _, r := range m.recalls {
		if r.Claim && r.Ino == c.Dir && now.Before(r.until) {
			return r
		}
	}
	l.last++
	r := &recall{wire.Recall{ID: l.last, Ino: c.Dir, Claim: true}, now, now.Add(wire.ClaimTime + leaseSlack), make(chan struct{})}
	m.send(r)
	return r
}

// keptUntil returns when the last lease of another session's on an inode ends.
func (l *leases) keptUntil(ino posix.Ino, session uint64) (end time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if p := l.of(ino, false); p != nil {
		for _, h := range p.holders {
			if h.session != session && h.until.After(end) {
				end = h.until
			}
		}
	}
	return end
}
