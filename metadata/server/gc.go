package server

import (
	"context"
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/cluster"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
)

const gcBatch = 1000 // deleted files per RemoveFiles request

// garbageCollector removes unreferenced chunks during one term.
type garbageCollector struct {
	cfg      *Config
	term     metadata.Term
	sessions *sessionTable
	emptied  map[posix.Ino]bool // inodes whose chunks remain only on targets that are down
}

// collectDeleted removes the chunks, then the inodes, of deleted files that are not open. While a
// target is down, space is freed on the others, but the inodes stay until it returns or is marked
// out.
func (c *garbageCollector) collectDeleted(ctx context.Context) error {
	now := time.Now()
	down := slices.ContainsFunc(c.cfg.Meta.Map().Targets, func(t placement.Target) bool { return t.State == placement.Down })
	if !down {
		clear(c.emptied)
	}
	garbage, err := metadata.ReadLocal(ctx, c.cfg.Meta, func(s *state.State) []state.Orphan {
		return s.CollectableOrphans(gcBatch, func(ino posix.Ino) bool { return c.emptied[ino] || c.sessions.isOpen(ino, now) })
	})
	if err == nil {
		err = c.term.Check() // the session table does not know of opens in later terms
	}
	if err != nil {
		return err
	}
	var done, data []posix.Ino
	for _, o := range garbage {
		if o.HasData {
			data = append(data, o.Ino)
		}
		if !o.HasData || !down {
			done = append(done, o.Ino)
		}
	}
	if err := c.removeChunks(ctx, data, down); err != nil {
		return err
	}
	if down {
		for _, ino := range data {
			c.emptied[ino] = true
		}
	}
	if len(done) == 0 {
		return nil
	}
	return c.term.Submit(ctx, &command.PurgeInodes{Inos: done})
}

// collectUncreated removes chunks written for async creates that a dead client never committed.
func (c *garbageCollector) collectUncreated(ctx context.Context) error {
	var first posix.Ino
	var unused []posix.Ino
	if found, err := metadata.ReadLocal(ctx, c.cfg.Meta, func(s *state.State) (ok bool) {
		first, unused, ok = s.AbandonedInos()
		return ok
	}); err != nil || !found {
		return err
	}
	if err := c.removeChunks(ctx, unused, false); err != nil {
		return err
	}
	return c.term.Submit(ctx, &command.ReleaseInoRange{First: first})
}

// removeChunks deletes the chunks of inos from all online targets and, unless skipDown is set, from
// those that are down.
func (c *garbageCollector) removeChunks(ctx context.Context, inos []posix.Ino, skipDown bool) error {
	wanted := func(_ *placement.Map, t placement.Target) bool {
		return t.State.Online() || t.State == placement.Down && !skipDown
	}
	return cluster.RemoveChunks(ctx, c.cfg.RPC, c.cfg.Meta.Map(), wanted, inos...)
}
