package jobreport

import (
	"cmp"
	"slices"

	"github.com/benchfs/benchfs/internal/mount/ioprofile"
)

const maxEntries = 10 // files and directories in a report

// Entry describes the requests for a file, or for a directory and the files directly in it.
type Entry struct {
	Path string `json:"path"` // from the mount point
	Traffic
	Time  Seconds `json:"time_secs"` // sum of the requests' durations
	Nodes int     `json:"nodes"`     // the number of nodes on which it was among the busiest

	patternTime [ioprofile.NumPatterns]Seconds
	writers     int // nodes that wrote to it
}

// mergeEntries adds up the mounts' entries by path, and sorts them by decreasing time. One mount can
// have several for a path, if the file was replaced.
func mergeEntries(mounts []mount, list func(mount) []ioprofile.Entry) []Entry {
	// The list is not nil, so that JSON shows it as empty. The index has the raw paths; only those in the report
	// are made printable.
	all := []Entry{}
	index := map[string]int{}
	for _, m := range mounts {
		// These sets count a node once per path. A file that one node has replaced many times would otherwise seem
		// to be shared by many, and get the advice for that.
		used := map[string]bool{}
		written := map[string]bool{}
		for _, from := range list(m) {
			if _, ok := index[from.Path]; !ok {
				index[from.Path] = len(all)
				all = append(all, Entry{Path: ioprofile.Printable(from.Path)})
			}
			e := &all[index[from.Path]]
			e.add(from.Usage)
			e.Time += toSeconds(from.Time)
			for p, t := range from.PatternTime {
				e.patternTime[p] += toSeconds(t)
			}
			if !used[from.Path] {
				used[from.Path] = true
				e.Nodes++
			}
			if from.WriteBytes > 0 && !written[from.Path] {
				written[from.Path] = true
				e.writers++
			}
		}
	}

	// The caller keeps only the first few. The path breaks ties, so that the same profiles give the same report.
	byTime := func(a, b Entry) int { return cmp.Or(cmp.Compare(b.Time, a.Time), cmp.Compare(a.Path, b.Path)) }
	slices.SortFunc(all, byTime)
	return all
}

// findCulprits returns up to three entries that each account for a tenth or more of a pattern's time.
// They are files if possible. If the pattern is spread over many files, they are directories.
func findCulprits(p ioprofile.Pattern, files, dirs []Entry) (culprits []Entry, areFiles bool) {
	var total Seconds
	for _, d := range dirs {
		total += d.patternTime[p]
	}
	pick := func(from []Entry) []Entry {
		top := slices.DeleteFunc(slices.Clone(from), func(e Entry) bool { return e.patternTime[p] <= total/10 })
		slices.SortStableFunc(top, func(a, b Entry) int { return cmp.Compare(b.patternTime[p], a.patternTime[p]) })
		return top[:min(len(top), 3)]
	}
	culprits = pick(files)
	if len(culprits) > 0 {
		return culprits, true
	}
	return pick(dirs), false
}
