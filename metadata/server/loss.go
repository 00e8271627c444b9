package server

import (
	"context"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// findLoss returns the first lost byte of a range, or a transient error while that is not known.
func (l *leader) findLoss(ctx context.Context, r *wire.FindLossRequest) (*wire.FindLossReply, error) {
	if _, err := l.recallLostWriters(ctx, r.Ino); err != nil {
		return nil, err
	}
	reply, verifying := &wire.FindLossReply{}, false
	err := l.term.Read(ctx, func(s *state.State) syscall.Errno {
		verifying = s.IsVerifying(r.Ino, r.Off, r.End)
		reply.Off, reply.Found = s.FindLoss(r.Ino, r.Off, r.End)
		return 0
	})
	if err == nil && verifying {
		err = wire.Busy("checking inode %d for data lost in a power failure", r.Ino)
	}
	return reply, err
}

// recallLostWriters asks the writers whose delegations ended in a power failure what they had written,
// and returns the resulting status of ino. An idle writer would not report by itself, and its lost
// writes would read as holes. One that does not respond may have lost power too.
func (l *leader) recallLostWriters(ctx context.Context, ino posix.Ino) (state.FileStatus, error) {
	f, err := l.readStatus(ctx, ino)
	if err != nil || len(f.LostWriters) == 0 {
		return f, err
	}
	if err := rpc.Park(ctx); err != nil {
		return f, err
	}
	recalls := make([]*recall, len(f.LostWriters))
	for i, w := range f.LostWriters {
		recalls[i] = l.leases.recallGrant(w.Session, wire.Recall{Ino: ino, Grant: w.ID, ReportOnly: true, Lost: true}, time.Now())
	}
	for _, r := range recalls {
		if err := waitUntil(ctx, r.done, r.until); err != nil {
			return f, err
		}
	}
	return l.readStatus(ctx, ino)
}
