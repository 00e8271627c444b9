package oldstage

import (
	"bytes"
	"errors"
	"regexp"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// numberedPattern matches the directories that are named like one checkpoint. Some programs, such as Hugging Face's
// Trainer, write no marker and resume from the highest number, so a drain avoids showing a part of one.
var numberedPattern = regexp.MustCompile(`(?i)^(checkpoint|ckpt|step|global_step|epoch|iter|iteration)[._=-]?\d+$`)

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

// isOneSave tells a numbered checkpoint that was written in place from a phase of the job that has such a name.
func (n *node) isOneSave() bool {
	wasRenamed := n.visible != n.history.written // possibly with an ancestor
	return n.isNumbered() && !wasRenamed && time.Duration(n.findLastChange()-n.visible) < maxOverwrite
}

// stopAtUnfinished leaves out a new numbered checkpoint that the job may still be writing, unless that would delay
// anything outside it.
func (c *cut) stopAtUnfinished() {
	for _, dir := range c.listDirty() {
		if !dir.isOneSave() || dir.visible >= c.horizon {
			continue
		}
		follows := func(n *node) bool {
			return !n.isLog() && dir.visible < n.visible && n.visible < c.horizon && !n.isBelow(dir)
		}
		last := dir.findLastChange()
		paused := dir.parent.Mtime <= last && time.Since(last.Time()) < savePause
		if dir.unfinished = (last >= c.horizon || paused) && !c.hasDirty(follows); dir.unfinished {
			c.horizon = dir.visible + 1 // the removals before its creation may proceed
			return
		}
	}
}

func (n *node) isBelow(dir *node) bool { return n != nil && (n.parent == dir || n.parent.isBelow(dir)) }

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

// markDangling holds back the pinned links and small files that consist of a path into a superseded checkpoint.
func (all snapshots) markDangling() {
	names := map[string]bool{}
	for _, n := range all.listDirty() {
		for ; n != nil; n = n.parent {
			if n.superseded {
				names[n.name()] = true
			}
		}
	}
	for _, n := range all.listDirty() {
		if len(names) == 0 || n.Pin == nil || n.parent.isNumbered() || len(bytes.Fields(n.Pin.Data)) != 1 {
			continue
		}
		for name := range bytes.SplitSeq(bytes.TrimSpace(n.Pin.Data), []byte("/")) {
			if names[string(name)] {
				n.err = errSuperseded
			}
		}
	}
}
