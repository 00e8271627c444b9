package server

import (
	"context"
	"maps"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/cluster"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const gcBatch = 1000 // deleted files per RemoveFiles request

// garbageCollector removes unreferenced chunks during one term.
type garbageCollector struct {
	cfg      *Config
	term     metadata.Term
	sessions *sessionTable
	emptied  map[posix.Ino]bool // inodes whose chunks remain only on targets that are down
	epoch    placement.Epoch    // of the map for which emptied is valid
}

// collectDeleted removes the chunks, then the inodes, of deleted files that are not open. While one
// of a file's targets is down, space is freed on the others, but the inode stays until the target
// returns or is marked out.
func (c *garbageCollector) collectDeleted(ctx context.Context) error {
	now, m := time.Now(), c.cfg.Meta.Map()
	if m.Epoch != c.epoch {
		c.epoch = m.Epoch
		clear(c.emptied)
	}
	garbage, err := metadata.ReadLocal(ctx, c.cfg.Meta, func(s *state.State) []placement.Span {
		horizon := c.sessions.findHorizon(s, 0)
		return s.CollectableOrphans(gcBatch, func(a *posix.Attr) bool {
			return c.emptied[a.Ino] || a.Version > horizon || c.sessions.isOpen(a.Ino, now)
		})
	})
	if err == nil {
		err = c.term.Check() // the session table does not know of opens in later terms
	}
	if err != nil {
		return err
	}
	byTarget, waiting := planRemoval(m, garbage)
	if err := c.cfg.Meta.AwaitReplication(ctx, m, slices.Collect(maps.Keys(byTarget))); err != nil {
		return err
	}
	var g errgroup.Group
	for t, inos := range byTarget {
		g.Go(func() error {
			_, err := rpc.Call(ctx, c.cfg.RPC, m.Addr(t), wire.RemoveFiles, &wire.RemoveFilesRequest{Target: t, Inos: inos, Fence: true})
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	var done []posix.Ino
	for _, span := range garbage {
		if waiting[span.Ino] {
			c.emptied[span.Ino] = true
		} else if !c.cfg.Meta.Map().ChangedSince(span, m.Epoch) { // or a new member may have a copy
			done = append(done, span.Ino)
		}
	}
	if len(done) == 0 {
		return nil
	}
	return c.term.Submit(ctx, &command.PurgeInodes{Inos: done})
}

// planRemoval returns the files that each online target stores, and those that a down target does.
func planRemoval(m *placement.Map, files []placement.Span) (byTarget map[placement.TargetID][]posix.Ino, waiting map[posix.Ino]bool) {
	byTarget, waiting = map[placement.TargetID][]posix.Ino{}, map[posix.Ino]bool{}
	for _, span := range files {
		for _, chain := range m.Chains(span) {
			for _, id := range slices.Concat(chain.Serving, chain.Syncing, chain.Offline) {
				switch t, _ := m.Target(id); {
				case t.State.Online():
					if inos := byTarget[id]; len(inos) == 0 || inos[len(inos)-1] != span.Ino {
						byTarget[id] = append(inos, span.Ino)
					}
				case t.State == placement.Down:
					waiting[span.Ino] = true
				}
			}
		}
	}
	return byTarget, waiting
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
	if err := cluster.RemoveChunks(ctx, c.cfg.RPC, c.cfg.Meta.Map(), cluster.NotOut, unused...); err != nil {
		return err
	}
	return c.term.Submit(ctx, &command.ReleaseInoRange{First: first})
}
