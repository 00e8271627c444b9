package stage

import (
	"errors"
	"regexp"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// numberedPattern matches the directories that are named like one checkpoint. Some programs, such as Hugging Face's
// Trainer, write no marker and resume from the highest number, so a drain avoids showing a part of one.
var numberedPattern = regexp.MustCompile(`(?i)(checkpoint|ckpt|step|epoch|iter|iteration)[._=-]?\d+$`)

// savePause is how long a drain waits for the next file of a numbered checkpoint.
const savePause = time.Second

func (n *node) isNumbered() bool { return n.Mode.IsDir() && numberedPattern.MatchString(n.name()) }

// findLastChange returns when the newest entry at or below n became visible, logs aside.
func (n *node) findLastChange() (last posix.Time) {
	for below := range n.walk() {
		if !below.isLog() {
			last = max(last, below.visible)
		}
	}
	return last
}

// stopAtUnfinished leaves out the new numbered checkpoints that the job may still be writing.
func (c *cut) stopAtUnfinished() {
	var newest posix.Time
	for _, s := range c.snapshots {
		newest = max(newest, s.top.findLastChange())
	}
	horizon := c.horizon // one must not hold up the next, or overlapping saves would never be drained
	for _, dir := range c.listDirty() {
		wasRenamed := dir.visible != dir.history.written // possibly with an ancestor
		if !dir.isNumbered() || wasRenamed || time.Since(dir.visible.Time()) > maxOverwrite {
			continue
		}
		last := dir.findLastChange()
		movedOn := last < max(newest, dir.parent.Mtime) || time.Since(last.Time()) > savePause
		if dir.unfinished = last >= horizon || !movedOn; dir.unfinished {
			c.horizon = min(c.horizon, dir.visible+1) // the removals before its creation may proceed
		}
	}
}

// placeNumbered moves the item that reveals a new numbered checkpoint behind its entries, but not behind an entry
// elsewhere that has followed one of them and may refer to it. It takes sorted items, which must be sorted again.
func placeNumbered(items []*item) {
	var last *outDir
	ended := map[*outDir]bool{}
	for _, it := range items {
		if it.isLog || it.self != nil && it.self.numbered {
			continue
		}
		d := it.dir
		for d != nil && !d.numbered {
			d = d.parent
		}
		if d != last {
			ended[last], last = true, d
		}
		if d != nil && !ended[d] {
			d.item.visible, d.item.completed = it.visible, it.completed+1
		}
	}
}

// errSuperseded, unlike other errors, holds back no marker.
var errSuperseded = errors.New("may be incomplete, since a mount has failed; later checkpoints are drained")

// markSuperseded finds the numbered checkpoint of a suspect file, if the job has begun two more since the failure.
// It has then completed one, so a marker such as "latest" has moved on.
func (n *node) markSuperseded() {
	dir := n.parent
	for dir != nil && !dir.isNumbered() {
		dir = dir.parent
	}
	if dir == nil || dir.superseded {
		return
	}
	successors, series := 0, findSeries(dir.name())
	for _, c := range dir.parent.children {
		if c.btime.Time().After(n.activity.suspect) && findSeries(c.name()) == series {
			successors++
		}
	}
	dir.superseded = successors >= 2
}
