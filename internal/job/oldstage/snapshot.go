package oldstage

import (
	"context"
	"iter"
	"slices"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// snapshot is one listing of a drained directory, compared with what the destination has.
type snapshot struct {
	locator
	base  *baseline
	src   *tree
	top   *node
	nodes map[rawString]*node

	// These are set only while the job runs.
	moved  posix.Time // the earliest origin of what the job has renamed after the horizon, or 0
	needed []string   // external paths, which have the only copies of open files that the job has renamed
}

// node is an entry of a snapshot.
type node struct {
	entry
	parent   *node
	children []*node
	err      error      // why it cannot be listed or copied
	visible  posix.Time // see item.visible
	origin   posix.Time // since when it may have been part of a checkpoint, if under another name
	recorded uint64     // hashState of the version at the destination, or 0
	dirty    bool       // the destination does not have it in this state
	replaced bool       // a directory that takes the place of an older one as a whole

	halfRemoved bool       // see markHalfRemoved
	precedes    posix.Time // see hoistTrajectories; 0 for other entries

	// These are set only while the job runs; see [cut].
	activity   *activity // of a dirty regular file
	open       bool      // for writing
	reported   bool      // as open, by a mount
	waiting    bool      // is left to a later pass
	frozen     bool      // a directory from which nothing may be removed yet
	unfinished bool      // see stopAtUnfinished
	superseded bool      // see markSuperseded
	digest     uint64    // of what a pass would make of it
}

// takeSnapshot fails only if the top is missing.
func takeSnapshot(ctx context.Context, src *tree, l locator, base *baseline) (*snapshot, error) {
	top, err := statTopDir(ctx, src)
	if err != nil {
		return nil, err
	}
	s := &snapshot{locator: l, base: base, src: src, top: &node{entry: *top}, nodes: map[rawString]*node{}}
	var g errgroup.Group
	s.list(ctx, s.top, filetree.NewPool(concurrentDirs), &g)
	_ = g.Wait() // failures are in the nodes
	s.compare(s.top, 0)
	return s, ctx.Err()
}

func (s *snapshot) list(ctx context.Context, dir *node, limit filetree.Pool, g *errgroup.Group) {
	dir.err = s.src.list(ctx, dir.path(), func(page []entry) {
		for _, e := range page {
			dir.children = append(dir.children, &node{entry: e, parent: dir})
		}
	})
	if dir.err == nil { // its mtime must cover the listing
		now, err := s.src.stat(ctx, dir.entry)
		if dir.err = err; err == nil && now.id != dir.id {
			dir.err = errChanged
		}
		dir.Mtime, dir.ctime = now.Mtime, now.ctime
	}
	for _, n := range dir.children {
		if n.Mode.IsDir() {
			limit.Go(g, func() error {
				s.list(ctx, n, limit, g)
				return nil
			})
		}
	}
}

func (s *snapshot) compare(n *node, revealed posix.Time) {
	r, known := s.base.findPair(s.locate(n.entry))
	if s.nodes[n.Path] = n; n.parent != nil {
		n.visible = max(findCompletion(n.entry, n.parent.entry), revealed)
		revealed = max(revealed, n.history.renamed)
	}
	if n.origin = n.history.written; !n.Mode.IsDir() {
		if mayBeMarker(n.entry) { // a marker means nothing before it has its name
			n.origin = findCompletion(n.entry, n.parent.entry)
		}
		n.recorded, n.dirty = r.ours, r.ours != hashState(n.entry) && n.isCopyable()
		return
	}
	for _, child := range n.children {
		if s.compare(child, revealed); child.origin <= n.visible {
			n.origin = max(n.origin, child.origin)
		}
	}
	n.dirty = n.parent != nil && r.theirs != uint64(n.id.ino)
	if n.replaced = known && n.dirty; n.replaced {
		for below := range n.walk() {
			below.dirty = below.isCopyable()
		}
	}
}

// hasNewNameAfter reports whether the job has created or renamed anything but logs since t.
func (s *snapshot) hasNewNameAfter(t posix.Time) bool {
	return !s.top.visit(func(n *node) bool { return max(n.btime, n.history.renamed) <= t || n.mayBeLog() })
}

func (n *node) isCopyable() bool { return !n.isSpecial() && !isTemp(n.path()) }

// isRewritten reports whether a directory looks like a checkpoint that was overwritten in place.
func (n *node) isRewritten() bool {
	isShard := func(c *node) bool { return c.Size > maxCapturedBytes }
	stays := func(c *node) bool { return !c.dirty || c.recorded == 0 || c.waiting || c.open || c.isLog() }
	return len(n.children) > 1 && !n.frozen && slices.ContainsFunc(n.children, isShard) &&
		!slices.ContainsFunc(n.children, stays)
}

// walk yields n and all below it, parents first.
func (n *node) walk() iter.Seq[*node] { return func(yield func(*node) bool) { n.visit(yield) } }

func (n *node) visit(yield func(*node) bool) bool {
	return yield(n) && !slices.ContainsFunc(n.children, func(c *node) bool { return !c.visit(yield) })
}

func (n *node) isLog() bool { return n.activity != nil && n.activity.isLog }

// updateDigest returns 0 for an entry that a pass would leave absent.
func (n *node) updateDigest() uint64 {
	switch {
	case n.waiting:
		n.digest = n.recorded
	case n.Mode.IsDir():
		if n.digest = uint64(n.id.ino) << 1; n.frozen || n.err != nil {
			n.digest++
		}
		for _, c := range n.children {
			n.digest += (xxhash.Sum64String(c.name()) | 1) * c.updateDigest()
		}
	default:
		n.digest = hashState(n.entry)
	}
	return n.digest
}

// snapshots has one element for each directory of a drain.
type snapshots []*snapshot

// listDirty yields the entries that the destinations lack, parents first.
func (all snapshots) listDirty() iter.Seq2[int, *node] {
	return func(yield func(int, *node) bool) {
		for i, s := range all {
			if !s.top.visit(func(n *node) bool { return !n.dirty && n.err == nil || yield(i, n) }) {
				return
			}
		}
	}
}

func (all snapshots) hasDirty(match func(*node) bool) bool {
	for _, n := range all.listDirty() {
		if match(n) {
			return true
		}
	}
	return false
}
