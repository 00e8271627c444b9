package publish

import (
	"cmp"
	"maps"
	"regexp"
	"slices"
	"strings"
)

// Limits on what is kept at a destination. Each set or directory can be as large as the results.
const (
	maxSets      = 4 // the first, the latest, and two in between
	maxSurvivors = 2
)

var numberPattern = regexp.MustCompile(`\d+`)

func (s *set) isReverse() bool { return strings.HasPrefix(s.item.id, reversePrefix) }

// follow notes in a new set what it must remember of the earlier ones, which come oldest first.
func (s *set) follow(earlier []*set) {
	s.Inherited = map[string]string{}
	for _, e := range earlier {
		maps.Copy(s.Inherited, e.Inherited)
		for name, f := range e.Files {
			s.Inherited[name] = f.Now
			if e.isReverse() {
				s.Inherited[name] = None // the user has chosen this version
			}
		}
	}

	// Paths that no set has any longer are forgotten, or the index would grow with each failure.
	maps.DeleteFunc(s.Inherited, func(name, _ string) bool {
		return !slices.ContainsFunc(earlier, func(e *set) bool { return e.Files[name] != nil })
	})
}

// measureCopies returns the bytes that s holds for each path, and which of these versions are clean: written by the
// user, an undo or a job that had not failed. Removed files whose paths differ only in numbers count as one, or a job
// that rotates numbered checkpoints would make each of its sets unique.
func (s *set) measureCopies() (sizes map[string]int64, isClean map[string]bool) {
	sizes = map[string]int64{}
	isClean = map[string]bool{}
	for name, f := range s.Files {
		if f.Now == None {
			name = numberPattern.ReplaceAllString(name, "0")
		}
		if f.Copy.Path != "" && f.Size > 0 {
			sizes[name] += f.Size
			isClean[name] = isClean[name] || f.Version != s.Inherited[f.Path]
		}
	}
	return sizes, isClean
}

// worth says why a set is kept.
type worth struct {
	bytes     int64 // of the files of which it has the first, the latest clean or the latest version
	isGuarded bool  // it may have the first or the latest clean version of some file
}

// weighSets takes sets, oldest first.
//
// Nobody knows which failure has ruined a checkpoint. It need not be the first, since the user may have repaired the
// file or jobs may have advanced it since. A crash loop may follow, but that adds no clean versions.
func weighSets(sets []*set) map[*set]worth {
	sizes := map[*set]map[string]int64{}
	first, latestClean, latest := map[string]*set{}, map[string]*set{}, map[string]*set{}
	for _, s := range sets {
		var isClean map[string]bool
		sizes[s], isClean = s.measureCopies()
		for name := range sizes[s] {
			first[name] = cmp.Or(first[name], s)
			latest[name] = s
			if isClean[name] {
				latestClean[name] = s
			}
		}
	}

	worths := map[*set]worth{}
	for _, s := range sets {
		w := worth{isGuarded: s.isCorrupt}
		for name, size := range sizes[s] {
			isGuarded := first[name] == s || latestClean[name] == s
			w.isGuarded = w.isGuarded || isGuarded
			if isGuarded || latest[name] == s {
				w.bytes += size
			}
		}
		worths[s] = w
	}
	return worths
}

// rankSets takes the sets since the last success, oldest first. It returns those that are worth keeping, the most
// valuable first. Corrupt sets cannot be weighed, so they are kept beside the others.
func rankSets(sets []*set) []*set {
	worths := weighSets(sets)

	var corrupt, certain, others, latestReverse []*set
	for i, s := range sets {
		switch {
		case s.isCorrupt:
			corrupt = append(corrupt, s)
		case i == len(sets)-1, worths[s].bytes > 0 && len(certain) == 0:
			certain = append(certain, s)
		case worths[s].bytes > 0:
			others = append(others, s)
		case s.isReverse():
			latestReverse = []*set{s}
		}
	}

	slices.SortStableFunc(others, func(a, b *set) int { return cmp.Compare(worths[b].bytes, worths[a].bytes) })
	ranked := slices.Concat(certain, others, latestReverse)
	return append(corrupt, ranked[:min(len(ranked), maxSets)]...)
}

// orderRemovals takes sets, oldest first, and returns them in the order in which they give way on a full destination.
// The guarded ones are the most likely to have a good checkpoint, so they go last, if at all.
func orderRemovals(sets []*set, sparesGuarded bool) []*set {
	ranked := rankSets(sets)
	order := slices.DeleteFunc(slices.Clone(sets), func(s *set) bool { return slices.Contains(ranked, s) })

	worths := weighSets(sets)
	for _, s := range slices.Backward(ranked) {
		if !worths[s].isGuarded {
			order = append(order, s)
		}
	}
	for _, s := range slices.Backward(sets) {
		if !sparesGuarded && !slices.Contains(order, s) {
			order = append(order, s)
		}
	}
	return order
}

// mayFree reports whether the removal of all that is kept may free the given bytes. It counts each size twice, since a
// wrong "no" costs a job its results: files take whole blocks, and storage can be late to report free space.
func mayFree(kept []Kept, bytes int64) bool {
	for _, k := range kept {
		if k.IsCorrupt {
			return true
		}
		bytes -= 2 * k.Bytes
	}
	return bytes <= 0
}
