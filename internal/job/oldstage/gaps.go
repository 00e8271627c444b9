package oldstage

import (
	"path"
	"regexp"
	"strings"
	"sync"
)

// gaps holds the files that cannot be published, and decides which others would then mislead. Nothing tells a marker
// from any other small file, so it goes by position: a marker follows its shards, beside or above them. Paths are
// those in BenchFS. The zero value is empty.
type gaps struct {
	mu     sync.Mutex
	first  map[string]int  // by directory: the lowest index of a missing item at or below it; "" stands for all
	series map[string]bool // see findSeries
	stale  map[string]bool // the directories in which the destination has an older version of a missing file
}

func (g *gaps) add(it *item) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.first == nil {
		g.first, g.series, g.stale = map[string]int{}, map[string]bool{}, map[string]bool{}
	}
	lower := func(dir string) {
		if old, ok := g.first[dir]; !ok || it.index < old {
			g.first[dir] = it.index
		}
	}
	lower("")
	for dir, last := it.source, ""; dir != last; dir, last = path.Dir(dir), dir {
		lower(dir)
	}
	if g.series[findSeries(it.source)] = true; it.old != nil && it.self == nil {
		g.stale[path.Dir(it.source)] = true
	}
}

// holdsBack reports whether it must not get its name.
func (g *gaps) holdsBack(it *item) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	follows := func(dir string) bool {
		first, ok := g.first[dir]
		return ok && first < it.index
	}
	switch dir := path.Dir(it.source); {
	case it.isLog:
		return false
	case it.destroys != 0 && (follows("") || it.premature):
		return true
	case it.self != nil:
		return follows(it.source) || it.self.halfRemoved
	case it.dir.halfRemoved:
		return true
	case it.old != nil && g.stale[dir]: // it would mix two checkpoints
		return true
	case !follows(""), g.series[findSeries(it.source)]:
		return false
	case it.Size > rangeBytes && !strings.HasPrefix(it.name(), "."): // PyTorch's .metadata can be large
		return false
	default:
		return follows(dir) || it.old != nil || it.isSymlink()
	}
}

// logPattern matches the names of logs and lock files, which monitors keep open and no marker refers to.
var logPattern = regexp.MustCompile(`(?i)(^|[._-])(log|lock|pid|stdout|stderr)$|\.(out|err|wandb)$|\.tfevents\.`)

// mayBeShard reports whether a later marker may refer to a file that is still open.
func mayBeShard(it *item) bool {
	return !logPattern.MatchString(it.name()) && (it.Size > 0 || it.old != nil || numberPattern.MatchString(it.name()))
}
