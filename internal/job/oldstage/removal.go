package oldstage

import (
	"cmp"
	"context"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	// removalPause is the longest pause between two steps of removing a checkpoint that a drain recognizes as such.
	// A directory that has a successor is more likely to be one.
	removalPause, supersededPause = 1500 * time.Millisecond, 10 * time.Second
	// maxRemovalWait is how long a directory that keeps losing entries, such as a work queue, holds up the others.
	maxRemovalWait = 3 * time.Second
)

// removals follows the directories whose last change was a removal. If the job is removing a checkpoint, its marker
// may be listed without its shards.
type removals map[posix.Ino]*removal

type removal struct {
	ended posix.Time // the mtime with which it was found to have ended
	since time.Time  // when it was first found to continue, or zero
	began posix.Time // the mtime then
}

// watch looks at what happens next to each such directory of a cut. It returns the successor of the receiver, and
// whether the pass may proceed.
func (known removals) watch(ctx context.Context, all snapshots) (next removals, proceed bool) {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(concurrentLookups)
	next, start, dirs := removals{}, time.Now(), []*node{}
	for _, s := range all {
		for _, dir := range s.nodes {
			if !dir.Mode.IsDir() || dir.waiting || dir.err != nil || !dir.hasShrunk() {
				continue
			}
			r := cmp.Or(known[dir.id.ino], &removal{})
			if next[dir.id.ino], dirs = r, append(dirs, dir); r.ended != dir.Mtime {
				g.Go(func() error { return r.watch(ctx, s, dir, start) })
			}
		}
	}
	proceed = g.Wait() == nil
	for _, dir := range dirs {
		if r := next[dir.id.ino]; r.ended != dir.Mtime {
			r.exclude(dir)
		}
	}
	return next, proceed
}

func (r *removal) watch(ctx context.Context, s *snapshot, dir *node, start time.Time) error {
	pause := removalPause
	if dir.findSuperseded() != nil {
		pause = supersededPause
	}
	switch err := s.awaitChange(ctx, dir, start.Add(pause)); {
	case ctx.Err() != nil:
		return ctx.Err()
	case err == nil:
		*r = removal{ended: dir.Mtime}
		return nil
	case r.since.IsZero():
		r.since, r.began = time.Now(), dir.Mtime
	case time.Since(r.since) > maxRemovalWait:
		return nil
	}
	return errChanged
}

// exclude keeps a pass away from what the job may be removing.
func (r *removal) exclude(dir *node) {
	if old := dir.findSuperseded(); old != nil {
		for n := range old.walk() {
			n.waiting = true
		}
	}
	dir.frozen = true
	for _, n := range dir.children {
		n.waiting = n.waiting || n.dirty && !n.Mode.IsDir() && n.visible < r.began
	}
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
