package stage

import (
	"context"
	"errors"
	"math"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	// clockSlack allows for the hosts' clocks, where the Raft log does not order two changes.
	clockSlack = posix.Time(20 * time.Millisecond)
	// idleAfter is how long an open file that is no longer written holds up what has followed it.
	idleAfter = 5 * time.Second
	// maxOverwrite is how long an unfinished file keeps the others of its checkpoint from replacing an older one.
	maxOverwrite = 2 * time.Minute
	// removalPause is the longest pause between two steps of removing a checkpoint that a drain recognizes as such.
	// A directory that has a successor is more likely to be one.
	removalPause, supersededPause = 1500 * time.Millisecond, 10 * time.Second
)

// cut chooses what a pass may publish while the job runs. A listing is not atomic, so it takes two: whatever the job
// has completed before an entry of the first is in the second. All that precedes the earliest difference between them
// is therefore a prefix of the job's history.
type cut struct {
	snapshots            // the second
	horizon   posix.Time // what has become visible since then waits
}

// newCut takes the files that the mounts had open for writing between the two listings.
func newCut(first, second snapshots, open map[posix.Ino]bool) *cut {
	c, committed := &cut{snapshots: second, horizon: math.MaxInt64}, uint64(math.MaxUint64)
	for i, n := range second.listDirty() {
		// The leader hears of a close late. Only large files may be from other clients, which write no marker in parts.
		n.open = n.activity != nil && (open[n.id.ino] || n.writing && n.Size > maxCapturedBytes && !n.isLog())
		old := first[i].nodes[n.Path]
		same := old != nil && (isSameData(old.entry, n.entry) || n.Mode.IsDir() && old.id == n.id) && !isGone(n.err)
		if n.isLog() || same && (!n.open || n.isIdle()) {
			continue
		}
		c.stopAt(n)
		if closed := !open[n.id.ino] && (same || !n.writing); closed && !n.Mode.IsDir() {
			committed = min(committed, n.history.committed)
		}
	}
	for _, n := range second.listDirty() {
		if n.history.committed > committed && !n.isLog() && !n.open {
			c.stopAt(n)
		}
	}
	return c
}

func isGone(err error) bool {
	return err == errChanged || isMissing(err) || errors.Is(err, syscall.ESTALE)
}

func (n *node) isIdle() bool { return time.Since(n.activity.changed) >= idleAfter }

func (c *cut) stopAt(n *node) { c.horizon = min(c.horizon, n.visible-clockSlack) }

// apply sets waiting and frozen. With allLogs, it includes those that are not due.
func (c *cut) apply(allLogs bool) {
	for last := posix.Time(0); last != c.horizon; {
		last = c.horizon
		c.keepCheckpointsWhole()
	}
	var newest posix.Time // of the closed entries that are included
	for _, n := range c.listDirty() {
		if n.visible < c.horizon && !n.open && !n.isLog() {
			newest = max(newest, n.visible)
		}
	}
	hasStaleMarker := false
	for _, n := range c.listDirty() {
		switch {
		case n.parent != nil && n.parent.waiting:
			n.waiting = true
		case n.isLog():
			n.waiting = !allLogs && !n.activity.isDue() && (n.open || newest == 0) && !n.isInReplaced()
		case n.open: // a marker may follow a shard that was synced but never closed
			n.waiting = n.visible > newest || !n.isIdle() || n.Size == 0 || n.generation != 0 && n.recorded != 0
		default:
			n.waiting = n.visible >= c.horizon
		}
		// The version at the destination may refer to anything that the job has removed since.
		hasStaleMarker = hasStaleMarker || n.waiting && n.recorded != 0 && n.Size <= maxCapturedBytes && n.isTransient()
	}
	for _, s := range c.snapshots {
		for _, n := range s.nodes {
			n.frozen = hasStaleMarker || n.ctime >= c.horizon
		}
	}
}

// isTransient reports whether n is likely to be complete soon.
func (n *node) isTransient() bool {
	return !n.isLog() && (!n.open || time.Since(n.activity.first) < maxOverwrite)
}

func (n *node) isInReplaced() bool { return n != nil && (n.replaced || n.parent.isInReplaced()) }

// keepCheckpointsWhole moves the horizon before each checkpoint that has overwritten only a part of an older one.
func (c *cut) keepCheckpointsWhole() {
	series, dirs := map[string]bool{}, map[*node]bool{}
	for _, n := range c.listDirty() {
		if n.visible < c.horizon && !n.open || !n.isTransient() {
			continue
		} else if n.recorded != 0 {
			series[findSeries(n.path())] = true
		}
		for dir := n.parent; dir.isInReplaced(); dir = dir.parent {
			dirs[dir] = true
		}
	}
	for _, n := range c.listDirty() {
		if dirs[n] || n.recorded != 0 && len(series) > 0 && !n.open && !n.isLog() && series[findSeries(n.path())] {
			c.stopAt(n)
		}
	}
}

// isMidRemoval reports whether the job was removing a checkpoint, whose marker may then be listed without its shards.
// It watches each directory whose last change was a removal, except those in checked, for what happens to it next.
func (c *cut) isMidRemoval(ctx context.Context, checked map[posix.Ino]posix.Time) bool {
	g, groupCtx := errgroup.WithContext(ctx)
	g.SetLimit(concurrentLookups)
	start, shrunk := time.Now(), map[posix.Ino]posix.Time{}
	for _, s := range c.snapshots {
		for _, dir := range s.nodes {
			if !dir.Mode.IsDir() || dir.waiting || dir.err != nil || !dir.hasShrunk() {
				continue
			}
			if shrunk[dir.id.ino] = dir.Mtime; checked[dir.id.ino] != dir.Mtime {
				deadline := start.Add(removalPause)
				if dir.findSuperseded() != nil {
					deadline = start.Add(supersededPause)
				}
				g.Go(func() error { return s.awaitChange(groupCtx, dir, deadline) })
			}
		}
	}
	if g.Wait() != nil {
		return true
	}
	clear(checked)
	for ino, mtime := range shrunk {
		checked[ino] = mtime
	}
	return false
}

// hasShrunk reports whether no entry explains the last change of a directory.
func (n *node) hasShrunk() bool {
	explains := func(c *node) bool { return c.btime == n.Mtime || c.history.renamed == n.Mtime }
	wasSet := n.Mtime < n.btime && n.Mtime != n.ctime // by a restore
	return n.Mtime != n.btime && !wasSet && !slices.ContainsFunc(n.children, explains)
}

// findSuperseded returns the directory or its nearest ancestor that, by its last change, had a successor: a sibling
// of the same series that is younger than all its files.
func (n *node) findSuperseded() *node {
	for dir := n; dir.parent != nil; dir = dir.parent {
		var newest posix.Time
		for below := range dir.walk() {
			newest = max(newest, below.visible)
		}
		if slices.ContainsFunc(dir.parent.children, func(c *node) bool {
			return newest < c.visible && c.visible < n.Mtime && findSeries(c.name()) == findSeries(dir.name())
		}) {
			return dir
		}
	}
	return nil
}

// markHalfRemoved finds the checkpoints that a job may have been removing when it was interrupted.
func (s *snapshot) markHalfRemoved() {
	for _, n := range s.nodes {
		if n.Mode.IsDir() && n.hasShrunk() {
			if dir := n.findSuperseded(); dir != nil {
				dir.halfRemoved = true
			}
		}
	}
}

// awaitChange fails if the next change of dir before the deadline removes an entry that is part of the cut, or
// brings back a name that the pass would remove.
func (s *snapshot) awaitChange(ctx context.Context, dir *node, deadline time.Time) error {
	for delay := 5 * time.Millisecond; ; delay = min(2*delay, 50*time.Millisecond) {
		now, err := s.src.stat(ctx, dir.entry)
		if err != nil {
			return err
		} else if now.Mtime != dir.Mtime || time.Now().After(deadline) || !sleep(ctx, delay) {
			break
		}
	}
	left := listing{entries: map[rawString]*entry{}, temps: map[string][]entry{}}
	if err := s.src.list(ctx, dir.path(), left.add); err != nil {
		return err
	}
	for name, e := range left.entries {
		if _, known := s.base.findPair(s.locate(*e)); known && s.nodes[name] == nil {
			return errChanged
		}
	}
	if slices.ContainsFunc(dir.children, func(c *node) bool { return !c.waiting && left.entries[c.Path] == nil }) {
		return errChanged
	}
	return dir.checkName(ctx, s.src)
}
