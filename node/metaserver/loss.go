package metaserver

import (
	"cmp"
	"context"
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// findLoss returns the first lost byte of a range, or a transient error while that is not known.
func (l *leader) findLoss(ctx context.Context, r *wire.FindLossRequest) (*wire.FindLossReply, error) {
	if _, responded, err := l.recallLostWriters(ctx, r.Ino); err != nil {
		return nil, err
	} else if !responded { // the client retries until the writer responds or its session expires
		return nil, wire.Busy("waiting for a writer of inode %d to report what a power failure may have undone", r.Ino)
	}
	reply := &wire.FindLossReply{}
	verifying := false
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

// recallLostWriters asks the writers whose delegations ended in a power failure what they had written.
// An idle writer would not report by itself, and its lost writes would read as holes or old data. It
// returns the resulting status of ino, and whether all of them responded.
func (l *leader) recallLostWriters(ctx context.Context, ino posix.Ino) (f state.FileStatus, responded bool, err error) {
	f, err = l.readStatus(ctx, ino)
	if err != nil || len(f.LostWriters) == 0 {
		return f, true, err
	}
	silent, err := l.askWriters(ctx, f.LostWriters, wire.Revocation{Ino: ino, Lost: true}, nil)
	if err != nil {
		return f, false, err
	}
	f, err = l.readStatus(ctx, ino)
	return f, len(silent) == 0, err
}

// findUndone returns the ranges of a fenced file in which a power failure has undone overwrites.
func (d *fileData) findUndone(ctx context.Context, m *placement.Map, f *state.FileStatus,
) (undone []command.Range, err error) {
	// Only a power failure leaves groups to verify.
	if f.Verify.Groups.IsEmpty() {
		return nil, nil
	}

	// A lost write to new space leaves a hole, which the fence finds. A lost overwrite leaves the old data, which
	// looks valid. So writers report their request IDs, and each head checks them against the history that a chunk
	// stores with its data.
	span := *f.Fence
	list := func(s *state.State) []command.Overwrite { return s.ListOverwrites(span.Ino) }
	all, err := metadata.ReadLocal(d.meta, list)
	if err != nil {
		return nil, err
	}

	// A head gets only the overwrites of its own chunks in the affected groups. It has no history of the others.
	for t, groups := range m.Heads(span) {
		verified := groups.Intersect(f.Verify.Groups)
		chunks := wire.FileChunks{Target: t, Epoch: m.Epoch, Ino: span.Ino, Layout: span.Layout, Groups: verified}
		own := slices.DeleteFunc(slices.Clone(all), func(o command.Overwrite) bool {
			return !chunks.Groups.Has(span.Layout.Slot(span.Ino, uint64(o.Off/int64(span.Layout.ChunkBytes))))
		})
		for page := range slices.Chunk(own, command.MaxOverwrites) {
			req := &wire.FindUndoneRequest{FileChunks: chunks, Overwrites: page}
			r, err := rpc.Call(ctx, d.rpc, m.Addr(t), wire.FindUndone, req)
			if err != nil {
				return nil, err
			}
			undone = append(undone, r.Ranges...)
		}
	}
	return coalesceRanges(undone), nil
}

// maxUndone keeps a command within 1 MiB, at up to 20 bytes per range. The last range then stands for all that
// follow, which may report too much as lost, but never too little.
const maxUndone = 1 << 15

func coalesceRanges(ranges []command.Range) (merged []command.Range) {
	slices.SortFunc(ranges, func(a, b command.Range) int { return cmp.Compare(a.Off, b.Off) })
	for _, r := range ranges {
		if n := len(merged); n == maxUndone || n > 0 && r.Off <= merged[n-1].End {
			merged[n-1].End = max(merged[n-1].End, r.End)
		} else {
			merged = append(merged, r)
		}
	}
	return merged
}
