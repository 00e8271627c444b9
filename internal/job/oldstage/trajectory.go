package oldstage

import (
	"cmp"
	"path"
	"slices"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// isTrajectory recognizes the binary logs of molecular dynamics. Only the name tells them from a slow save or a
// database, of which a prefix is no valid copy.
func isTrajectory(e entry) bool {
	return slices.Contains([]string{".xtc", ".trr", ".edr", ".dcd"}, path.Ext(e.path()))
}

// mayBeLog is like isLog, but also works when the job has ended.
func (n *node) mayBeLog() bool {
	return n.Mode.IsRegular() && (n.isLog() || isTrajectory(n.entry) || logPattern.MatchString(n.name()))
}

// hoistTrajectories puts trajectories, and the logs beside them, into each pass that publishes another file of their
// directory, and ahead of it. A checkpoint of GROMACS records their lengths, and is refused if one is shorter.
func (s *snapshot) hoistTrajectories() {
	for _, dir := range s.nodes {
		if !slices.ContainsFunc(dir.children, func(n *node) bool { return isTrajectory(n.entry) }) {
			continue
		}
		var first posix.Time
		for _, n := range dir.children {
			if n.dirty && !n.waiting && !n.mayBeLog() {
				first = min(cmp.Or(first, n.visible), n.visible)
			}
		}
		for _, n := range dir.children {
			if n.dirty && n.mayBeLog() {
				n.precedes, n.waiting = first, n.waiting && (first == 0 || !n.isLog())
			}
		}
	}
}
