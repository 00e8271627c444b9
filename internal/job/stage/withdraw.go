package stage

import (
	"slices"
	"strings"
	"sync"
)

// marker is a file that the job has removed, and that may say that others are complete. A job that reuses the names of
// a checkpoint first removes its marker, and that cannot wait for the end of the pass.
type marker struct {
	entry
	stem   string
	alone  bool // no sibling has that stem
	remove func() error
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

// appendMarker leaves out a file that is too large, or numbered like a shard.
func (p *drainPass) appendMarker(list []marker, e entry, stems map[string]int) []marker {
	stem := findStem(e.name())
	if e.Size > rangeBytes && stem != "." || numberPattern.MatchString(e.name()[len(stem):]) {
		return list
	}
	alone := stems[stem] == 1 && !numberPattern.MatchString(stem)
	return append(list, marker{e, stem, alone, sync.OnceValue(func() error { return p.removeFile(e) })})
}

// mayMark takes a file beside or below the marker. DONE, .metadata and a lone manifest.json may mark any, and A.done
// marks A.shard0 and A/shard0, but step7.done does not mark best.pt.
func (m marker) mayMark(e entry) bool {
	if e.Mode.IsDir() || m.Mtime < e.Mtime || m.Size > max(maxCapturedBytes, e.Size) {
		return false
	}
	sibling, _, _ := strings.Cut(e.path()[len(m.Path)-len(m.name()):], "/")
	return len(m.stem) <= 1 || strings.HasPrefix(sibling+".", m.stem) || m.alone && m.Size < e.Size
}

// findMarkers returns those that must be gone before the item replaces anything.
func (it *item) findMarkers() (found []marker) {
	var replaced []entry
	if it.self != nil {
		replaced = it.self.predecessor
	} else if it.old != nil {
		replaced = []entry{*it.old}
	}
	for d := it.dir; d != nil && len(replaced) > 0; d = d.parent {
		for _, m := range d.withdrawn {
			if slices.ContainsFunc(replaced, m.mayMark) {
				found = append(found, m)
			}
		}
	}
	return found
}

func (it *item) removeMarkers() error {
	for _, m := range slices.Backward(it.findMarkers()) { // the outermost first
		if err := m.remove(); err != nil {
			return err
		}
	}
	return nil
}
