package oldstage

import (
	"io/fs"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// addCheckpoint creates a directory now, and a moment later its shard, which it returns.
func addCheckpoint(s *snapshot, name rawString) (n *node) {
	parent := s.top
	for _, e := range []entry{{Path: name, Mode: fs.ModeDir}, {Path: name + "/shard", Size: 1}} {
		now := posix.TimeOf(time.Now())
		e.btime, e.history.written, e.id.ino = now, now, posix.Ino(now)
		n = &node{entry: e, parent: parent, dirty: true, visible: now, origin: now}
		parent.children, parent.Mtime, parent.ctime, s.nodes[n.Path] = append(parent.children, n), now, now, n
		parent = n
		time.Sleep(savePause / 10)
	}
	n.activity = &activity{first: time.Now(), changed: time.Now()}
	return n
}

func TestCutLeavesOutUnfinishedCheckpoint(t *testing.T) {
	for _, tt := range []struct {
		pause       time.Duration
		open, waits bool
	}{{0, false, true}, {savePause, false, false}, {savePause, true, true}} {
		synctest.Test(t, func(t *testing.T) {
			all, open := newTestSnapshot("")
			first, second := addCheckpoint(all[0], "step1"), addCheckpoint(all[0], "step2")
			time.Sleep(tt.pause)
			open[second.id.ino] = tt.open
			c := newCut(all, all, open)
			c.stopAtUnfinished()
			if c.apply(nil); first.waiting || second.parent.waiting != tt.waits || all[0].top.frozen {
				t.Errorf("%+v: step1 waits: %t, step2: %t, removals: %t",
					tt, first.waiting, second.parent.waiting, all[0].top.frozen)
			}
		})
	}
}

func TestSuspectCheckpointIsSupersededByTheSecondSuccessor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var d Drainer
		all, _ := newTestSnapshot("best")
		dir := addCheckpoint(all[0], "step1").parent
		d.markIncomplete(all, Writers{Silent: 1})
		for _, name := range []rawString{"step2", "other3", "step3"} {
			time.Sleep(time.Second)
			addCheckpoint(all[0], name)
			if d.markIncomplete(all, Writers{Silent: 1}); dir.superseded != (name == "step3") {
				t.Errorf("superseded after %s: %t", name, dir.superseded)
			}
		}
		for _, target := range []string{"../step1/shard", "step10"} {
			link := all[0].nodes["best"]
			link.err, link.Pin = nil, &pin{Data: []byte(target)}
			if all.markDangling(); (link.err == nil) != (target == "step10") {
				t.Errorf("link to %s: %v", target, link.err)
			}
		}
	})
}

func TestUnfinishedCheckpointDelaysNoOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		all, open := newTestSnapshot("")
		video, saved := addCheckpoint(all[0], "step1"), addCheckpoint(all[0], "last")
		open[video.id.ino], video.visible = true, posix.TimeOf(time.Now())
		c := newCut(all, all, open)
		c.stopAtUnfinished()
		if c.apply(nil); saved.waiting {
			t.Error("the later checkpoint waits")
		}
	})
}
