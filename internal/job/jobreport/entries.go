package jobreport

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/mount/ioprofile"
)

const maxEntries = 10 // files and directories in a report

// Entry describes the requests for a file, or for a directory and the files directly in it.
type Entry struct {
	Path string `json:"path"` // from the mount point
	Traffic
	Time  Seconds `json:"time_secs"` // sum of the requests' durations
	Nodes int     `json:"nodes"`     // the number of nodes on which it was among the busiest

	causes ioprofile.Breakdown
}

// mergeEntries adds up the mounts' entries by path, and sorts them by decreasing time. One mount can
// have several for a path, if the file was replaced or the mount restarted.
func mergeEntries(mounts []mount, list func(mount) []ioprofile.Entry) []Entry {
	// The list is not nil, so that JSON shows it as empty. The index has the raw paths; only those in the report
	// are made printable.
	all := []Entry{}
	index := map[string]int{}
	for _, m := range mounts {
		// A file that one node has replaced many times must not seem to be shared by many.
		used := map[string]bool{}
		for _, from := range list(m) {
			if _, ok := index[from.Path]; !ok {
				index[from.Path] = len(all)
				all = append(all, Entry{Path: ioprofile.Printable(from.Path)})
			}
			e := &all[index[from.Path]]
			e.add(from.Usage)
			e.Time += toSeconds(from.Time)
			e.causes.Add(&from.Causes)
			if !used[from.Path] {
				used[from.Path] = true
				e.Nodes++
			}
		}
	}

	// The caller keeps only the first few. The path breaks ties, so that the same profiles give the same report.
	byTime := func(a, b Entry) int { return cmp.Or(cmp.Compare(b.Time, a.Time), cmp.Compare(a.Path, b.Path)) }
	slices.SortFunc(all, byTime)
	return all
}

// weigh returns how long an entry has waited for a cause.
func (e *Entry) weigh(c ioprofile.Cause) (d time.Duration) {
	if c != ioprofile.StarvedCPU && c != unexplained {
		return e.causes[c]
	}

	// A mount takes these two from the transfers of all files together.
	for _, transfer := range ioprofile.Transfers {
		d += e.causes[transfer]
	}
	return d
}

// maxCulprits is the number of paths in a finding. It is a judgment.
const maxCulprits = 3

// findCulprits returns the paths that have waited longest for a cause. They are files if a few account for half of it,
// and otherwise directories, with a final slash.
func findCulprits(m mount, c ioprofile.Cause) []string {
	pick := func(from []Entry) (paths []string, sum time.Duration) {
		paths = []string{}
		slices.SortStableFunc(from, func(a, b Entry) int { return cmp.Compare(b.weigh(c), a.weigh(c)) })
		for _, e := range from[:min(len(from), maxCulprits)] {
			if e.weigh(c) > from[0].weigh(c)/5 { // a much smaller one would only distract
				paths = append(paths, e.Path)
				sum += e.weigh(c)
			}
		}
		return paths, sum
	}

	files, inFiles := pick(mergeEntries([]mount{m}, mount.listFiles))
	dirs, inDirs := pick(mergeEntries([]mount{m}, mount.listDirs))
	if inFiles >= inDirs/2 {
		return files
	}
	for i, dir := range dirs {
		dirs[i] = strings.TrimSuffix(dir, "/") + "/"
	}
	return dirs
}
