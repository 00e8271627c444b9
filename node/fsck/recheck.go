package fsck

import (
	"context"
	"errors"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// recheckFile confirms, and optionally repairs, the faults of a suspect. A file that changes during
// every attempt is in use and is skipped.
func (c *checker) recheckFile(ctx context.Context, ino posix.Ino, repair bool) ([]wire.FsckFault, error) {
	var err error
	for range maxRechecks {
		var faults []chunkFault
		var stable bool
		faults, stable, err = c.examineStable(ctx, ino)
		if stable {
			return c.reportFile(ctx, ino, faults, repair)
		}
		var s *wire.Status
		if err != nil && (!errors.As(err, &s) || s.Class != wire.Redirect && s.Class != wire.Transient) {
			return nil, err
		}
		select {
		case <-time.After(recheckDelay):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return nil, err
}

// examineStable examines a file and reports whether it and the cluster map stayed unchanged
// meanwhile.
func (c *checker) examineStable(ctx context.Context, ino posix.Ino) (faults []chunkFault, stable bool, err error) {
	m := c.cfg.Meta.Map()
	before, err := c.readInode(ctx, ino)
	if err != nil {
		return nil, false, err
	}
	faults, err = c.examineFile(ctx, m, before, ino)
	if err != nil {
		return nil, false, err
	}
	after, err := c.readInode(ctx, ino)
	if err != nil || (before == nil) != (after == nil) || c.cfg.Meta.Map() != m {
		return nil, false, err
	}
	return faults, before == nil || before.Attr.Version == after.Attr.Version, nil
}

// reportFile converts a file's faults to their wire form, repairing them if requested.
func (c *checker) reportFile(ctx context.Context, ino posix.Ino, faults []chunkFault, repair bool,
) (reports []wire.FsckFault, err error) {
	for _, f := range faults {
		w := wire.FsckFault{Kind: f.kind, Ino: ino, Text: f.text}
		if repair {
			w.Repaired, err = c.repairChunks(ctx, ino, f)
			if err != nil {
				return nil, err
			}
		}
		reports = append(reports, w)
	}
	return reports, nil
}

// readInode returns the current inode, or nil if it does not exist.
func (c *checker) readInode(ctx context.Context, ino posix.Ino) (*state.InodeInfo, error) {
	var f state.InodeInfo
	err := c.cfg.Meta.Read(ctx, func(s *state.State) (errno syscall.Errno) {
		f, errno = s.Lookup(command.At{Dir: ino}, true, &posix.Cred{}, 0)

		// Like a writer, a fetch stores data that the attributes do not account for.
		f.Attr.Writing = f.Attr.Writing || s.FindFetcher(ino) != 0
		return errno
	})
	if errors.Is(err, syscall.ESTALE) {
		return nil, nil
	}
	return &f, err
}

// examineFile runs checkFile on fresh listings. After a chain head fails, replicas may differ until
// the chunk is next accessed, so on a fault it accesses every chunk and checks again.
func (c *checker) examineFile(ctx context.Context, m *placement.Map, f *state.InodeInfo, ino posix.Ino,
) ([]chunkFault, error) {
	for reconciled := false; ; reconciled = true {
		var chunks []replica
		for _, t := range m.Targets {
			if t.State == placement.Out {
				continue
			}
			for i, err := range cluster.ListChunks(ctx, c.cfg.RPC, m, t.ID, ino) {
				if err != nil {
					return nil, err
				}

				// The listing starts at this inode, but continues with the following ones.
				if i.ID.Ino != ino {
					break
				}
				chunks = append(chunks, replica{t.ID, i})
			}
		}
		faults := checkFile(m, f, chunks)

		// Chunks without an inode have no layout, and thus no head that could reconcile them.
		if reconciled || f == nil || len(faults) == 0 {
			return faults, nil
		}

		// Any read makes the head reconcile a dirty chunk. An empty ChunkMap request is the cheapest one.
		for _, chunk := range chunks {
			chain, ok := m.Locate(f.Layout, ino, chunk.ID.Index)
			if !ok || len(chain.Serving) == 0 {
				continue
			}
			at := wire.ChunkAddr{Target: chain.Serving[0], Epoch: m.Epoch, Chunk: chunk.ID, Layout: f.Layout}
			r := &wire.ChunkRange{ChunkAddr: at}
			if _, err := rpc.Call(ctx, c.cfg.RPC, m.Addr(at.Target), wire.ChunkMap, r); err != nil {
				return nil, err
			}
		}
	}
}

// repairChunks repairs a fault. It returns false if the kind of fault is not repairable.
func (c *checker) repairChunks(ctx context.Context, ino posix.Ino, f chunkFault) (bool, error) {
	switch f.kind {
	case faultOrphan:
		return true, cluster.RemoveChunks(ctx, c.cfg.RPC, c.cfg.Meta.Map(), cluster.NotOut, ino)
	case faultPastEOF:
		if err := c.cfg.Meta.Submit(ctx, &command.Repair{Truncate: []posix.Ino{ino}}); err != nil {
			return false, err
		}
		return true, c.cfg.FinishTruncate(ctx, ino)
	case faultReplica:
		report := command.SyncReport{Target: f.stale, Chains: []command.ChainRef{f.chain}, Stale: true}
		stale := &command.Synced{Reports: []command.SyncReport{report}}
		return true, c.cfg.Meta.Submit(ctx, stale)
	}
	return false, nil
}
