package nsoracle

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"golang.org/x/sys/unix"
)

// reportedCalls is how many calls before the failing one a report shows at least, even if earlier phases made them.
const reportedCalls = 50

// classify names the kind of a failure, without the details that differ between seeds.
func (v verdict) classify() string {
	if v.undecided {
		return "the search reached its limit"
	}
	got := cmp.Or(unix.ErrnoName(v.stuck.Result.Errno), "ok")
	want := cmp.Or(unix.ErrnoName(v.furthest.state.runAlone(v.stuck).result.Errno), "ok")
	if got == want {
		want = "another value"
	}
	return fmt.Sprintf("%s = %s, want %s", v.stuck.Call.describeKind(), got, want)
}

// runAlone returns the outcome of a call that overlaps no other.
func (s *state) runAlone(e *event) outcome {
	o := outcome{next: s.startWalk(e, e.Call.Path)}
	for !o.isFinal() {
		o = s.step(e, o.next)
	}
	return o
}

// explain describes a failure. The states are those of one of the orders that got furthest.
func (v verdict) explain(program []phase, history []*event) string {
	var b strings.Builder
	stuck := v.stuck
	fmt.Fprintf(&b, "cannot place p%d m%d %v = %v in phase %d (%s); the model gives %v\n", stuck.process, stuck.mount,
		stuck.Call, stuck.Result, stuck.phase, program[stuck.phase].kind, v.furthest.state.runAlone(stuck).result)
	fmt.Fprintf(&b, "state before the phase:\n%v", v.furthest.phaseStart)
	history = slices.DeleteFunc(slices.Clone(history), func(e *event) bool {
		return e != stuck && (e.Start > stuck.End || e.Result.Errno == unix.EBADF)
	})
	slices.SortFunc(history, func(a, b *event) int { return cmp.Compare(a.Start, b.Start) })
	first := slices.IndexFunc(history, func(e *event) bool { return e.phase == stuck.phase })
	origin := history[first].Start
	first = max(0, min(first, slices.Index(history, stuck)-reportedCalls))
	current := -1
	for _, e := range history[first:] {
		if e.phase != current {
			current = e.phase
			fmt.Fprintf(&b, "phase %d (%s), after a pause of %v; times in microseconds:\n",
				current, program[current].kind, program[current].pause)
		}
		mark := ""
		if e == stuck {
			mark = ">>"
		}
		fmt.Fprintf(&b, "%2s %7d %7d p%d m%d %v = %v\n", mark, (e.Start - origin).Microseconds(),
			(e.End - origin).Microseconds(), e.process, e.mount, e.Call, e.Result)
	}
	fmt.Fprintf(&b, "state at the marked call:\n%v", v.furthest.state)
	return b.String()
}

func (s *state) String() string {
	var b strings.Builder
	for _, id := range s.listReachable(nil) {
		node := s.inodes[id]
		fmt.Fprintf(&b, "  #%d %s", id, formatMode(node.mode))
		switch {
		case s.isRemoved(id):
			b.WriteString(" removed")
		case s.isDir(id):
			b.WriteString(" " + s.findPath(id) + "/")
		}
		if node.target != "" {
			b.WriteString(" -> " + node.target)
		}
		if node.number != 0 {
			fmt.Fprintf(&b, " ino=%d", node.number)
		}
		for i, child := range node.entries {
			if child != 0 {
				fmt.Fprintf(&b, " %c=#%d", allNames[i], child)
			}
		}
		for mount, parents := range node.movedFrom {
			if parents != "" {
				fmt.Fprintf(&b, " (m%d moved it from %d)", mount, []rune(parents))
			}
		}
		b.WriteString(s.describeUsers(id) + "\n")
	}
	return b.String()
}

// describeUsers lists the working directories, descriptors and locks that refer to an inode.
func (s *state) describeUsers(id inodeID) string {
	var b strings.Builder
	for i, p := range s.processes {
		if p.cwd == id && id != topID {
			fmt.Fprintf(&b, " p%d.cwd", i)
		}
		for slot, file := range p.files {
			if p.dirs[slot] == id {
				fmt.Fprintf(&b, " p%d.d%d", i, slot)
			}
			if file.inode == id {
				lock := []string{"", "+SH", "+EX"}[max(file.flock, file.ofd, file.posix)]
				fmt.Fprintf(&b, " p%d.f%d%s", i, slot, lock)
			}
		}
	}
	return b.String()
}
