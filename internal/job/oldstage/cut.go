package oldstage

import (
	"cmp"
	"context"
	"errors"
	"math"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	// clockSlack allows for the hosts' clocks, where the Raft log does not order two changes.
	clockSlack = posix.Time(20 * time.Millisecond)
	// idleAfter is how long an open file that is no longer written holds up what has followed it.
	idleAfter = 5 * time.Second
	// maxOverwrite is how long an unfinished file keeps the others of its checkpoint from replacing an older one.
	maxOverwrite = 2 * time.Minute
)

// cut chooses what a pass may publish while the job runs. A listing is not atomic, so it takes two: whatever the job
// has completed before an entry of the first is in the second. All that precedes the earliest difference between them
// is therefore a prefix of the job's history.
type cut struct {
	snapshots                   // the second
	horizon     posix.Time      // what has become visible since then waits
	shrunk      map[*node]bool  // the directories that have lost a drained entry between the listings
	unconfirmed map[*node]*tree // see awaitWrites
	urgent      bool            // someone waits for it
}

// newCut takes the files that the mounts had open for writing between the two listings.
func newCut(first, second snapshots, open map[posix.Ino]bool) *cut {
	c, committed := &cut{snapshots: second, horizon: math.MaxInt64}, uint64(math.MaxUint64)
	c.shrunk = map[*node]bool{}
	for i, s := range second {
		for name, old := range first[i].nodes {
			if s.nodes[name] == nil && !old.dirty {
				c.shrunk[s.nodes[old.parent.Path]] = true
			}
		}
	}
	for i, n := range second.listDirty() {
		n.reported = open[n.id.ino]
		n.open = n.activity != nil && (n.reported || !n.isLog() && n.mayBeOpen())
		old := first[i].nodes[n.Path]
		same := old != nil && (isSameData(old.entry, n.entry) || n.Mode.IsDir() && old.id == n.id) && !isGone(n.err)
		if n.isLog() || same && (!n.open || n.isIdle()) {
			continue
		}
		c.stopAt(n)
		if closed := !n.reported && (same || !n.writing); closed && !n.Mode.IsDir() {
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

// mayBeOpen is for a file that no mount has reported. The leader hears of a close late, so its word counts only for a
// large file, which may be from another client. A mount reports an open only after it has truncated the file.
func (n *node) mayBeOpen() bool {
	return n.writing && n.Size > maxCapturedBytes ||
		n.Size == 0 && n.generation != 0 && time.Since(n.activity.first) < time.Second
}

func isGone(err error) bool {
	return err == errChanged || isMissing(err) || errors.Is(err, syscall.ESTALE)
}

func (n *node) isIdle() bool { return time.Since(n.activity.changed) >= idleAfter }

func (c *cut) stopAt(n *node) { c.horizon = min(c.horizon, n.visible-clockSlack) }

// apply sets waiting and frozen. It includes the logs that are due or wanted.
func (c *cut) apply(isWanted func(log *node) bool) {
	for last := posix.Time(0); last != c.horizon; {
		last = c.horizon
		c.keepCheckpointsWhole()
	}
	var newest posix.Time // of the closes and directory changes that are included
	for _, s := range c.snapshots {
		for _, n := range s.nodes {
			if n.Mode.IsDir() && n.ctime < c.horizon {
				newest = max(newest, n.ctime)
			} else if n.visible < c.horizon && n.dirty && !n.open && !n.isLog() {
				newest = max(newest, n.visible)
			}
		}
	}
	for _, n := range c.listDirty() {
		switch {
		case n.parent != nil && n.parent.waiting, n.unfinished:
			n.waiting = true
		case n.isLog():
			n.waiting = !isWanted(n) && !n.activity.isDue() && !n.isInReplaced()
		case n.open: // the job may have synced it and moved on, while a forked child keeps it open
			wanted := n.visible < newest || n.visible == n.history.renamed || c.urgent && n.Size > 0
			n.waiting = !wanted || n.visible >= c.horizon || !n.isIdle() || n.isOverwriting()
		default:
			n.waiting = n.visible >= c.horizon
		}
	}
	for _, s := range c.snapshots {
		s.hoistTrajectories()
	}
	c.freeze()
}

// freeze decides where removals must wait, since what has taken the place of the removed files may not be in the cut.
func (c *cut) freeze() {
	since, moved := posix.Time(math.MaxInt64), posix.Time(0)
	c.unconfirmed = map[*node]*tree{}
	for i, n := range c.listDirty() {
		if !n.waiting || n.isLog() {
			continue
		} else if n.recorded != 0 && n.Size <= maxCapturedBytes && n.isTransient() {
			since = 0 // the version at the destination may refer to anything that the job has removed
		} else if !n.isLongOpen() || n.isIdle() && !n.isOverwriting() {
			since = min(since, c.horizon)
		} else if !n.isIdle() {
			c.unconfirmed[n] = c.snapshots[i].src
		}
		if n.origin < min(n.visible, c.horizon) && n.visible >= c.horizon && !n.open {
			moved = min(cmp.Or(moved, n.origin), n.origin)
			since = min(since, moved)
		}
	}
	thawed := false
	for _, s := range c.snapshots {
		s.moved = moved
		for _, n := range s.nodes {
			n.frozen = n.ctime >= since || c.shrunk[n]
			thawed = thawed || n.Mode.IsDir() && !n.frozen && n.ctime >= c.horizon
		}
	}
	if !thawed {
		clear(c.unconfirmed)
	}
}

// isLongOpen reports whether n looks like a database, whose writes would hold up removals for as long as the job runs.
func (n *node) isLongOpen() bool {
	return n.open && n.reported && n.visible == n.history.written && time.Since(n.activity.first) > 2*idleAfter
}

// awaitWrites confirms that the long-open files which have not frozen anything are still being written. One that is
// not may be the successor of what the job has removed.
func (c *cut) awaitWrites(ctx context.Context) (confirmed bool) {
	for n, src := range c.unconfirmed {
		for {
			now, err := src.stat(ctx, entry{Path: n.Path})
			if err == nil && !isSameData(now, n.entry) {
				break
			} else if err != nil || n.isIdle() || !sleep(ctx, waitInterval) {
				return false
			}
		}
	}
	return true
}

// isOverwriting reports whether a copy of an open file would probably destroy a better one.
func (n *node) isOverwriting() bool {
	return n.generation != 0 && n.recorded != 0 && (n.Size == 0 || n.Size > maxCapturedBytes)
}

// isTransient reports whether n is likely to be complete soon.
func (n *node) isTransient() bool {
	return !n.isLog() && (!n.open ||
		time.Since(n.activity.first) < maxOverwrite && time.Since(n.activity.changed) < 2*idleAfter)
}

// isExtended reports whether an open file continues one that was restored or drained, rather than starting over.
func (n *node) isExtended() bool {
	return n.open && n.generation == 0 && (n.history.renamed != 0 || n.activity.wasDrained)
}

func (n *node) isInReplaced() bool { return n != nil && (n.replaced || n.parent.isInReplaced()) }

// keepCheckpointsWhole moves the horizon before each checkpoint that has overwritten only a part of an older one.
func (c *cut) keepCheckpointsWhole() {
	series, dirs := map[string]bool{}, map[*node]bool{}
	for _, n := range c.listDirty() {
		if n.visible < c.horizon && !n.open || !n.isTransient() {
			continue
		} else if n.recorded != 0 && !n.isExtended() {
			series[findSeries(n.path())] = true
		}
		trickles := n.isLongOpen() && float64(n.Size) < time.Since(n.activity.first).Seconds()*logBytesPerSec
		for dir := n.parent; dir.isInReplaced() && !trickles; dir = dir.parent {
			dirs[dir] = true
		}
	}
	for _, n := range c.listDirty() {
		if dirs[n] || n.recorded != 0 && len(series) > 0 && !n.open && !n.isLog() && series[findSeries(n.path())] {
			c.stopAt(n)
		}
	}
}
