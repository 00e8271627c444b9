package oldstage

import (
	"io/fs"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// newTestSnapshot takes changed files in the order of their completion. A name may end with "!" if the file is open,
// and before that with "^" if the destination has an older version.
func newTestSnapshot(files string) (_ snapshots, open map[posix.Ino]bool) {
	top := &node{entry: entry{Path: ".", Mode: fs.ModeDir}}
	s, open := &snapshot{top: top, nodes: map[rawString]*node{".": top}}, map[posix.Ino]bool{}
	for i, word := range strings.Fields(files) {
		name := strings.TrimRight(word, "^!")
		n := &node{parent: top, dirty: true, visible: posix.Time(i+1) * posix.Time(time.Second)}
		n.entry = entry{Path: rawString(name), Size: 1, id: fileID{ino: posix.Ino(xxhash.Sum64String(name))}}
		n.origin, n.history.written = n.visible, n.visible
		n.activity = &activity{first: time.Now(), changed: time.Now(), isLog: logPattern.MatchString(name)}
		if open[n.id.ino] = strings.Contains(word, "!"); strings.Contains(word, "^") {
			n.recorded, n.generation = 2, 1
		} else {
			top.ctime = n.visible
		}
		top.children, s.nodes[n.Path] = append(top.children, n), n
	}
	return snapshots{s}, open
}

func TestCut(t *testing.T) {
	for _, tt := range []struct {
		name, first, second string
		idle                time.Duration
		want                string
		mayRemove           bool
	}{
		{"settled", "s0 s1 done", "s0 s1 done", 0, "s0 s1 done", true},
		{"shard missed by the first listing", "s0 done", "s0 s1 done", 0, "s0", false},
		{"open shard", "s0 s1 done", "s0 s1! done", 0, "s0", false},
		{"shard left open", "s0 s1 done", "s0 s1! done", idleAfter, "s0 s1 done", true},
		{"stalled shard", "s0 s1", "s0 s1!", idleAfter, "s0", true},
		{"open log", "a.log done", "a.log! done", 0, "a.log done", true},
		{"half overwritten", "a s0^ s1^", "a s0^ s1^!", 0, "a", false},
		{"marker being rewritten", "s0 latest^", "s0 latest^!", 0, "s0", false},
	} {
		synctest.Test(t, func(t *testing.T) {
			first, _ := newTestSnapshot(tt.first)
			second, open := newTestSnapshot(tt.second)
			time.Sleep(tt.idle)
			newCut(first, second, open).apply(func(*node) bool { return false })
			var got []string
			for _, n := range second.listDirty() {
				if !n.waiting {
					got = append(got, n.path())
				}
			}
			if mayRemove := !second[0].top.frozen; strings.Join(got, " ") != tt.want || mayRemove != tt.mayRemove {
				t.Errorf("%s: publishes %q, may remove: %t", tt.name, got, mayRemove)
			}
		})
	}
}

// A host whose clock is behind has written the marker.
func TestCutFollowsTheLogWhereClocksDisagree(t *testing.T) {
	first, _ := newTestSnapshot("done")
	second, open := newTestSnapshot("done shard")
	nodes := second[0].nodes
	nodes["shard"].history.committed, nodes["done"].history.committed = 1, 2
	if newCut(first, second, open).apply(nil); !nodes["done"].waiting {
		t.Error("the marker is published before its shard")
	}
}

func TestCutRemovesBesideABusyDatabase(t *testing.T) {
	first, _ := newTestSnapshot("s1 db")
	second, open := newTestSnapshot("s1 db!")
	second[0].nodes["db"].activity.first = time.Now().Add(-time.Minute)
	if newCut(first, second, open).apply(nil); second[0].top.frozen {
		t.Error("removals wait")
	}
}

func TestCutRemovesNothingWhileTheSuccessorIsBeingRenamed(t *testing.T) {
	first, _ := newTestSnapshot("a")
	second, open := newTestSnapshot("a best")
	second[0].nodes["best"].origin, second[0].top.ctime = 1, 2
	if newCut(first, second, open).apply(nil); !second[0].top.frozen {
		t.Error("removals proceed")
	}
}

func TestRenamedMarkerIsWithdrawnWhereShardsWouldMix(t *testing.T) {
	for files, want := range map[string]bool{"DONE s0^ s1^": true, "DONE a^ a.log^": false, "DONE a^ b^ s2": false} {
		all, _ := newTestSnapshot(files)
		for _, n := range all[0].top.children[1:] {
			n.Size, n.generation = 1<<20, 0
		}
		done := all[0].nodes["DONE"]
		if done.history.renamed = 1; done.isRecreatedMarker() != want {
			t.Errorf("%s: withdrawn: %t", files, !want)
		}
	}
}
