package nsoracle

import (
	"cmp"
	"hash/maphash"
	"slices"
)

// maxPositions bounds the search. A history that needs more fails.
const maxPositions = 5_000_000

// progress describes the first unfinished call of a process.
type progress struct {
	index int

	// Lookups change nothing, so the search does not branch on when they happen. It keeps every cursor that the call
	// could have reached in the states so far.
	cursors   []cursor
	exception exception // set once one could explain the result

	examined *state   // the state for which cursors and effects were computed
	effects  []*state // the states after the call, if it finishes now with the recorded result
}

// A position is a node of the search.
type position struct {
	state      *state
	progress   [maxProcesses]progress
	phase      int
	phaseStart *state
}

type verdict struct {
	linearizable bool
	undecided    bool // the search reached maxPositions
	positions    int
	exceptions   []exception // those used in the order that was found

	// For a failure, stuck is the first call whose return no order gets past.
	stuck    *event
	furthest position
}

type checker struct {
	verdict
	events  [maxProcesses][]*event
	fuse    bool
	seed    maphash.Seed
	visited map[uint64]bool // a collision could reject a correct history, but not accept a wrong one
}

// check searches for a linearization of history, in which each process's calls must be in order. If fuse is set,
// it allows the exceptions.
func check(history []*event, fuse bool) verdict {
	c := checker{fuse: fuse, seed: maphash.MakeSeed(), visited: map[uint64]bool{}}
	for i, e := range history {
		e.creates = firstFreeID + inodeID(i)
		for _, other := range history {
			if e.isRacedBy(other) {
				e.raceEnd = max(e.raceEnd, e.End, other.End)
			}
			e.hasLostName = e.hasLostName || e.isNameTakenBy(other)
		}
		c.events[e.process] = append(c.events[e.process], e)
	}
	c.linearizable = c.search(position{state: newState(), phase: -1})
	c.positions = len(c.visited)
	return c.verdict
}

func (p position) finish(e *event, after *state) position {
	p.state = after
	p.progress[e.process] = progress{index: p.progress[e.process].index + 1}
	return p
}

// listRunning returns the calls that may take a step, in the order of their returns. Those are the ones that started
// before any unfinished call returned.
func (c *checker) listRunning(p *position) []*event {
	var running []*event
	for process, events := range c.events {
		if i := p.progress[process].index; i < len(events) {
			running = append(running, events[i])
		}
	}
	if len(running) == 0 {
		return nil
	}
	slices.SortFunc(running, func(a, b *event) int { return cmp.Compare(a.End, b.End) })
	firstReturn := running[0].End
	return slices.DeleteFunc(running, func(e *event) bool { return e.Start > firstReturn })
}

func (c *checker) search(p position) bool {
	running := c.listRunning(&p)
	if len(running) == 0 {
		return true
	}
	first := running[0]
	if first.phase != p.phase {
		p.phase, p.phaseStart = first.phase, p.state
	}
	for _, e := range running {
		if c.advance(p.state, e, &p.progress[e.process]) {
			// To finish a call that changes nothing rules out no order of the others, so there is no need to branch.
			return c.search(p.finish(e, p.state))
		}
	}
	if c.stuck == nil || first.End > c.stuck.End {
		c.stuck, c.furthest = first, p
	}
	key := c.hash(&p)
	c.undecided = len(c.visited) >= maxPositions
	if c.visited[key] || c.undecided {
		return false
	}
	c.visited[key] = true
	for _, e := range running {
		for _, after := range p.progress[e.process].effects {
			if c.search(p.finish(e, after)) {
				return true
			}
		}
	}
	// An exception comes last, so that it is not counted where the rules suffice.
	if used := p.progress[first.process].exception; used != "" && c.search(p.finish(first, p.state)) {
		c.exceptions = append(c.exceptions, used)
		return true
	}
	return false
}

// advance takes all steps that a call can take in s. It returns true if the call is one that changes nothing, and has
// its recorded result.
func (c *checker) advance(s *state, e *event, p *progress) bool {
	if p.examined == s {
		return false
	}
	p.examined, p.effects = s, nil
	p.cursors = slices.Clip(p.cursors) // other positions share the array
	add := func(next cursor) {
		if !slices.Contains(p.cursors, next) {
			p.cursors = append(p.cursors, next)
		}
	}
	add(s.startWalk(e, e.Call.Path))
	if c.fuse && s.hasOldPath(e) {
		p.exception = oldPath
	} else if c.fuse && s.hasDroppedCwd(e) {
		p.exception = droppedCwd
	}
	for i := 0; i < len(p.cursors); i++ {
		at := p.cursors[i]
		if at.sourceSeen != 0 {
			if p.exception == "" {
				p.exception = s.refuseRename(e, at)
			}
			continue
		}
		if c.fuse && s.hasRenameParents(e, at) {
			next := at
			next.sourceSeen = s.lookup(at.source, at.sourceName)
			add(next)
		}
		if c.fuse && s.isStaleCreate(e, at) {
			p.exception = staleCreate
		}
		if c.fuse && s.isRacedOpen(e, at) {
			p.exception = racedOpen
		}
		if c.fuse && s.isOtherLinkError(e, at) {
			p.exception = otherLinkError
		}
		o := s.step(e, at)
		if o.reported != 0 && o.result.Mode == e.Result.Mode {
			o = c.adaptStat(s, e, o)
		}
		switch {
		case !o.isFinal():
			add(o.next)
		case o.result != e.Result:
		case o.changed != nil:
			p.effects = append(p.effects, o.changed)
		case e.Call.Op == opRename && e.Result.Errno == 0:
			// Both names are links to one inode now, but the call may have had an effect at another instant.
			p.effects = append(p.effects, s)
		default:
			return true
		}
	}
	return false
}

// adaptStat fills in the parts of a stat's outcome that the model cannot predict.
func (c *checker) adaptStat(s *state, e *event, o outcome) outcome {
	if difference := e.Result.Links - o.result.Links; difference != 0 {
		added, removed := c.countLinksInFlight(e)
		if -removed <= difference && difference <= added {
			o.result.Links = e.Result.Links
		}
	}
	if o.result.Ino != 0 {
		return o
	}
	// The first stat of an inode may report any number that is not in use.
	for _, other := range s.inodes {
		if other.number == e.Result.Ino && other.links > 0 {
			return o
		}
	}
	o.result.Ino = e.Result.Ino
	o.changed = s.clone()
	o.changed.edit(o.reported).number = e.Result.Ino
	return o
}

// countLinksInFlight counts the calls on the same mount that may be changing a link count during a stat. Even on a
// local file system, Linux changes the count before the dentry, and stat takes no lock, so the count can be ahead.
func (c *checker) countLinksInFlight(stat *event) (added, removed int) {
	for _, events := range c.events {
		for _, e := range events {
			if e.mount != stat.mount || e.Result.Errno != 0 || e.End < stat.Start || e.Start > stat.End {
				continue
			}
			switch {
			case e.Call.Op == opLink:
				added++
			case e.Call.Op == opUnlink, e.Call.Op == opRename && e.Call.Flags == 0:
				removed++
			}
		}
	}
	return added, removed
}

// hash identifies a position. It omits inodes that nothing refers to, so that orders which differ only in them merge.
func (c *checker) hash(p *position) uint64 {
	sum := maphash.Comparable(c.seed, p.state.processes)
	var held []inodeID
	for process, call := range p.progress {
		sum += hashPair(c.seed, [2]int{process, call.index}, call.exception)
		for _, at := range call.cursors {
			sum += hashPair(c.seed, process, at)
			held = append(held, at.at, at.source)
		}
	}
	for _, id := range p.state.listReachable(held) {
		sum += hashPair(c.seed, id, *p.state.inodes[id])
	}
	return sum
}

func hashPair[K, V comparable](seed maphash.Seed, key K, value V) uint64 {
	type pair struct {
		key   K
		value V
	}
	return maphash.Comparable(seed, pair{key, value})
}

// listReachable returns the inodes that can be reached from the root, from a process, or from those in held.
func (s *state) listReachable(held []inodeID) []inodeID {
	found := []inodeID{rootID}
	add := func(ids ...inodeID) {
		for _, id := range ids {
			if id != 0 && !slices.Contains(found, id) {
				found = append(found, id)
			}
		}
	}
	add(held...)
	for _, p := range s.processes {
		add(p.cwd)
		for slot := range slotCount {
			add(p.dirs[slot], p.files[slot].inode)
		}
	}
	for i := 0; i < len(found); i++ {
		node := s.inodes[found[i]]
		add(node.parent)
		add(node.entries[:]...)
	}
	return found
}
