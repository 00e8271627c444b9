package volume

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/memstore"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/rpc/wire"
)

// KeepRecords makes the volume keep r up to date, and must precede its first session. If r has the records of a client
// that has died, it first ends that client's sessions, and passes each of its lost changes to onLoss.
func (v *Volume) KeepRecords(ctx context.Context, r session.Records, onLoss func(command.At)) error {
	dead := r.Sessions.List()
	v.env.Records = r
	v.buffers.Changes = r.Changes
	return v.settleLosses(ctx, r.Changes.List(), dead, onLoss)
}

// ReportLoss is for changes of a file that the caller has to drop. It calls onLoss as [Volume.KeepRecords] does.
func (v *Volume) ReportLoss(ctx context.Context, ino posix.Ino, onLoss func(command.At)) error {
	r := memstore.Record{Numbers: []uint64{uint64(ino)}}
	r.Ref = v.env.Records.Changes.Add("", r.Numbers...)

	// No delegation blocks cuts in the meantime, so the report must outlast any outage.
	for {
		err := v.settleLosses(ctx, []memstore.Record{r}, nil, onLoss)
		if !errors.Is(err, ErrUnavailable) || v.tasks.Ctx.Err() != nil {
			return err
		}
	}
}

// maxLossReports is how many files one command reports, as in a session's queue.
const maxLossReports = 1024

// settleLosses deletes each record last, so that the next process repeats what this one has not finished.
func (v *Volume) settleLosses(ctx context.Context, changes, sessions []memstore.Record, onLoss func(command.At)) error {
	// The inodes become suspects while the dead sessions' delegations still block cuts, so no cut passes for whole. A
	// file whose create is lost cannot be one, but its directory is.
	for part := range slices.Chunk(changes, maxLossReports) {
		report := &command.ReportWrites{}
		for _, r := range part {
			report.Files = append(report.Files, command.WriteReport{Ino: posix.Ino(r.Numbers[0]), LostOps: true})
		}
		if _, err := v.Submit(ctx, report); err != nil {
			return fmt.Errorf("report lost changes: %w", err)
		}
	}
	if err := v.env.EndDead(ctx, sessions); err != nil {
		return fmt.Errorf("end the previous session: %w", err)
	}

	// Any earlier, these lookups would have waited for the recalls of those delegations.
	for _, r := range changes {
		at := command.At{Dir: posix.Ino(r.Numbers[0]), Path: r.Text}
		if at.Path != "" || !v.IsDeleted(ctx, at.Dir) {
			onLoss(at)
		}
		v.env.Records.Changes.Delete(r.Ref)
	}
	return nil
}

// IsDeleted reports whether an inode has no name left. It returns false if it cannot tell.
func (v *Volume) IsDeleted(ctx context.Context, ino posix.Ino) bool {
	a, err := v.getAttr(ctx, ino, wire.AttrOptions{SkipBlocks: true})
	return IsErrno(err, syscall.ESTALE) || err == nil && a.Nlink == 0
}
