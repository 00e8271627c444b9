package oldstage

import (
	"regexp"
	"slices"
	"strings"
	"sync"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// marker is a file that the job has removed or re-created, and that may say that others are complete. A job that reuses
// the names of a checkpoint first removes its marker, and that cannot wait for the end of the pass.
type marker struct {
	entry
	stem      string
	alone     bool       // no sibling has that stem
	recreated posix.Time // or 0
	pass      *drainPass
	once      sync.Once // removes it, unless its successor has come first
	err       error
}

// completionPattern matches the usual names of markers that, unlike "latest", belong to one checkpoint.
var completionPattern = regexp.MustCompile(
	`(?i)(^|[._-])(done|success|completed?|commit|finished|ready|ok|marker)(\.\w+)?$|^\.metadata$`)

func mayBeMarker(e entry) bool {
	return e.Size <= maxCapturedBytes || completionPattern.MatchString(e.name())
}

// findStem returns a name without its last word.
func findStem(name string) string { return name[:strings.LastIndexAny(name, "._-")+1] }

func countStems(l listing) map[string]int {
	counts := map[string]int{}
	for _, e := range l.entries {
		if e.Mode.IsDir() {
			counts[e.name()+"."]++
		} else {
			counts[findStem(e.name())]++
		}
	}
	return counts
}

// isRecreatedMarker tells a marker that the job has probably removed first from one that was never absent. A DONE that
// is overwritten, or renamed over its predecessor, may name the last checkpoint. One that was renamed is still
// withdrawn where old and new shards would mix.
func (n *node) isRecreatedMarker() bool {
	return n.dirty && n.Mode.IsRegular() && n.generation == 0 && completionPattern.MatchString(n.name()) &&
		(n.history.renamed == 0 || n.Size == 0 || n.name() == ".metadata" || n.parent.reusesShardNames())
}

// reusesShardNames reports whether several large files below n were re-created, and none has a new name.
func (n *node) reusesShardNames() bool {
	recreated := 0
	for below := range n.walk() {
		switch {
		case !below.dirty || below.Size <= maxCapturedBytes || below.mayBeLog():
		case below.recorded == 0:
			return false
		case below.generation == 0:
			recreated++
		}
	}
	return recreated > 1
}

// listWithdrawn returns the markers in a directory of the destination.
func (p *drainPass) listWithdrawn(old listing) (list []*marker) {
	stems := countStems(old)
	for name, e := range old.entries {
		m := marker{entry: *e, stem: findStem(e.name()), pass: p}
		if n := p.listed.nodes[name]; n != nil {
			if m.recreated = n.visible; !n.isRecreatedMarker() {
				continue
			}
		}
		isShard := e.Size > rangeBytes && m.stem != "." || numberPattern.MatchString(e.name()[len(m.stem):])
		if !e.Mode.IsDir() && !isShard && p.owns(*e) {
			m.alone = stems[m.stem] == 1 && !numberPattern.MatchString(m.stem)
			list = append(list, &m)
		}
	}
	return list
}

// findOwnMarker returns the older version of the item, if that may be withdrawn.
func (it *item) findOwnMarker() *marker {
	for _, m := range it.dir.withdrawn {
		if m.recreated != 0 && m.Path == it.Path {
			return m
		}
	}
	return nil
}

// mayMark takes a file beside or below the marker. DONE, .metadata and a lone manifest.json may mark any, and A.done
// marks A.shard0 and A/shard0, but step7.done does not mark best.pt.
func (m *marker) mayMark(e entry) bool {
	if e.Mode.IsDir() || m.Mtime < e.Mtime || m.Size > max(maxCapturedBytes, e.Size) {
		return false
	}
	sibling, _, _ := strings.Cut(e.path()[len(m.Path)-len(m.name()):], "/")
	return len(m.stem) <= 1 || strings.HasPrefix(sibling+".", m.stem) || m.alone && m.Size < e.Size
}

// findMarkers returns those that must be gone before the item replaces anything.
func (it *item) findMarkers() (found []*marker) {
	var replaced []entry
	if it.self != nil {
		replaced = it.self.predecessor
	} else if it.old != nil && !it.isLog {
		replaced = []entry{*it.old}
	}
	for d := it.dir; d != nil && len(replaced) > 0; d = d.parent {
		for _, m := range d.withdrawn {
			if (m.recreated == 0 || m.recreated > it.origin) && slices.ContainsFunc(replaced, m.mayMark) {
				found = append(found, m)
			}
		}
	}
	return found
}

func (it *item) removeMarkers() error {
	if m := it.findOwnMarker(); m != nil {
		m.once.Do(func() {})
	}
	for _, m := range slices.Backward(it.findMarkers()) { // the outermost first
		if m.once.Do(func() { m.err = m.pass.removeFile(m.entry) }); m.err != nil {
			return m.err
		}
	}
	return nil
}
