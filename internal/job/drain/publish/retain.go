package publish

import (
	"cmp"
	"regexp"
	"slices"
)

// Limits on what is kept at a destination. Each set or directory can be as large as the results.
const (
	maxSets      = 4 // the first, the latest, and two in between
	maxSurvivors = 2
)

var numberPattern = regexp.MustCompile(`\d+`)

// measureCopies returns the bytes that s holds for each path. Removed files whose paths differ only in numbers count as
// one, or a job that rotates numbered checkpoints would make each of its sets unique.
func (s *set) measureCopies() map[string]int64 {
	sizes := map[string]int64{}
	for name, f := range s.Files {
		if f.Now == None {
			name = numberPattern.ReplaceAllString(name, "0")
		}
		if f.Copy.Path != "" && f.Size > 0 {
			sizes[name] += f.Size
		}
	}
	return sizes
}

// findFirstVersions returns those of the sets, which come oldest first, that have the earliest version of some file.
func findFirstVersions(sets []*set) map[*set]bool {
	hasFirst := map[*set]bool{}
	isSeen := map[string]bool{}
	for _, s := range sets {
		for name := range s.measureCopies() {
			hasFirst[s] = hasFirst[s] || !isSeen[name]
			isSeen[name] = true
		}
	}
	return hasFirst
}

// rankSets takes the sets since the last success, oldest first. It returns those that are worth keeping, the most
// valuable first.
//
// Nobody knows which failure has ruined a checkpoint. It need not be the first, which may have replaced something else,
// and a crash loop may have followed it. So a set counts for the files of which it has the first or the latest version.
func rankSets(sets []*set) []*set {
	sizes := map[*set]map[string]int64{}
	first, latest := map[string]*set{}, map[string]*set{}
	for _, s := range sets {
		sizes[s] = s.measureCopies()
		for name := range sizes[s] {
			first[name] = cmp.Or(first[name], s)
			latest[name] = s
		}
	}

	var certain, others []*set
	worth := map[*set]int64{}
	for i, s := range sets {
		for name, size := range sizes[s] {
			if first[name] == s || latest[name] == s {
				worth[s] += size
			}
		}

		switch {
		case i == len(sets)-1, worth[s] > 0 && len(certain) == 0:
			certain = append(certain, s)
		case worth[s] > 0:
			others = append(others, s)
		}
	}

	slices.SortStableFunc(others, func(a, b *set) int { return cmp.Compare(worth[b], worth[a]) })
	ranked := append(certain, others...)
	return ranked[:min(len(ranked), maxSets)]
}

// orderRemovals takes sets, oldest first, and returns them in the order in which they give way on a full destination.
// Any later version of a file may be a ruined one. So the earliest go last, and never for the sake of another set.
func orderRemovals(sets []*set, isForSet bool) []*set {
	ranked := rankSets(sets)
	order := slices.DeleteFunc(slices.Clone(sets), func(s *set) bool { return slices.Contains(ranked, s) })

	hasFirst := findFirstVersions(sets)
	for _, s := range slices.Backward(ranked) {
		if !hasFirst[s] {
			order = append(order, s)
		}
	}
	for _, s := range slices.Backward(sets) {
		if !isForSet && !slices.Contains(order, s) {
			order = append(order, s)
		}
	}
	return order
}
