package placement

import (
	"cmp"
	"iter"
	"slices"

	"github.com/benchfs/benchfs/internal/posix"
)

// stepChains is how many chains gain a member at the same time: each of their changes goes to one target more meanwhile.
const stepChains = 96

// Plan decides anew which targets each chain shall have: all but those that are being drained or out. [Map.Step] leads there.
func (m *Map) Plan() {
	stay := slices.DeleteFunc(slices.Clone(m.Targets), func(t Target) bool { return t.State == Draining || t.State == Out })
	for i, pool := range m.Pools {
		old := make([][]TargetID, len(pool))
		for g, c := range pool {
			if old[g] = c.Goal; len(old[g]) == 0 {
				old[g] = slices.Concat(c.Serving, c.Syncing, c.Away)
			}
		}
		goals := Balance(old, stay, i+1)
		if len(pool) == 0 {
			pool = make([]Chain, len(goals))
		}
		pool = slices.Clone(pool)
		for g := range goals {
			pool[g].Goal = goals[g]
		}
		m.Pools[i] = pool
	}
}

// Step brings the chains nearer to their goals. A chain whose goal serves drops everyone else. Of the others, those with the
// fewest copies take in a missing member first, and only so many at a time.
func (m *Map) Step() {
	var waiting []*Chain
	busy := 0
	for c := range m.edit() {
		if m.Answering(c) > 0 {
			c.reach()
		}
		switch {
		case len(c.Serving) == 0: // the data was given up
			if next := m.missing(c); len(next) > 0 { // what is left of it may differ between them
				c.Serving, c.Syncing = next[:1], next[1:]
			}
		case m.Answering(c) == 0: // there is nobody to copy from, and the others are not to wait for that
		case len(c.Syncing) > 0:
			busy++
		case len(m.missing(c)) > 0:
			waiting = append(waiting, c)
		}
	}
	slices.SortStableFunc(waiting, func(a, b *Chain) int { return cmp.Compare(len(a.Serving), len(b.Serving)) })
	for _, c := range waiting[:min(len(waiting), max(stepChains-busy, 0))] {
		c.Syncing = m.missing(c)
	}
}

// Regroup gives the members of all chains the duties that follow from their states; those that are gone do not answer, whatever theirs is.
// While none answers of those who serve a chain, all of them stay: each has everything, and nobody knows whose disk will be whole.
func (m *Map) Regroup(gone []TargetID) {
	state := map[TargetID]TargetState{}
	for _, t := range m.Targets {
		if state[t.ID] = t.State; t.State.Answers() && slices.Contains(gone, t.ID) {
			state[t.ID] = Down
		}
	}
	answers := func(id TargetID) bool { return state[id].Answers() }
	for c := range m.edit() {
		c.Syncing, c.Away = split(slices.Concat(c.Syncing, c.Away), answers)
		if serving, silent := split(c.Serving, answers); len(serving) > 0 {
			c.Serving = serving
			c.Away, _ = split(slices.Concat(silent, c.Away), func(id TargetID) bool { return state[id] != Out })
		}
	}
}

// Dismiss takes targets out of their chains. Where nobody else serves they stay, unless the chain's data is given up: that of the files up
// to lost, which is 0 otherwise. A member that had fallen behind goes on with what it has then, if there is one.
func (m *Map) Dismiss(ids []TargetID, lost posix.Ino) {
	stays := func(id TargetID) bool { return !slices.Contains(ids, id) }
	for c := range m.edit() {
		c.Syncing, _ = split(c.Syncing, stays)
		c.Away, _ = split(c.Away, stays)
		switch serving, _ := split(c.Serving, stays); {
		case len(serving) > 0 || len(c.Serving) == 0:
			c.Serving = serving
		case lost == 0:
		case len(c.Syncing) > 0:
			c.Serving, c.Syncing, c.Lost = c.Syncing[:1], c.Syncing[1:], lost
		case len(c.Away) > 0:
			c.Serving, c.Away, c.Lost = c.Away[:1], c.Away[1:], lost
		default:
			c.Serving, c.Lost = nil, lost
		}
	}
}

// edit returns all chains, which m shares with no other map then. Their lists it still does.
func (m *Map) edit() iter.Seq[*Chain] {
	return func(yield func(*Chain) bool) {
		for i := range m.Pools {
			m.Pools[i] = slices.Clone(m.Pools[i])
			for g := range m.Pools[i] {
				if !yield(&m.Pools[i][g]) {
					return
				}
			}
		}
	}
}

func split(ids []TargetID, is func(TargetID) bool) (yes, no []TargetID) {
	for _, id := range ids {
		if is(id) {
			yes = append(yes, id)
		} else {
			no = append(no, id)
		}
	}
	return yes, no
}

// reach drops members that the chain was not to have, as soon as it can do without them.
func (c *Chain) reach() {
	stray := func(id TargetID) bool { return !slices.Contains(c.Goal, id) }
	if len(c.Goal) == 0 {
		return
	}
	c.Syncing = slices.DeleteFunc(slices.Clone(c.Syncing), stray)
	c.Away = slices.DeleteFunc(slices.Clone(c.Away), stray)
	if !slices.ContainsFunc(c.Goal, func(id TargetID) bool { return !slices.Contains(c.Serving, id) }) {
		c.Serving = slices.Clone(c.Goal)
	}
}

// missing returns the targets that the chain is to have, has not, and could take in now.
func (m *Map) missing(c *Chain) []TargetID {
	members := slices.Concat(c.Serving, c.Syncing, c.Away)
	return slices.DeleteFunc(slices.Clone(c.Goal), func(id TargetID) bool {
		t, _ := m.Target(id)
		return t.State != Up || slices.Contains(members, id)
	})
}

// Uses reports whether any chain has target id, or is to have it.
func (m *Map) Uses(id TargetID) bool {
	for _, pool := range m.Pools {
		for _, c := range pool {
			if slices.Contains(slices.Concat(c.Serving, c.Syncing, c.Away, c.Goal), id) {
				return true
			}
		}
	}
	return false
}

// Health counts chains.
type Health struct {
	Moving int // not yet where they are to be in the end
	Short  int // with fewer copies that answer than they are to have
	Lost   int // without any that answers

	Copying int // in which somebody is catching up; the others that are not as they are to be wait for their turn
	Stuck   int // of the moving ones: that cannot go on before a target is back or was given up
}

// Health tells how the chains are. Those of pools that hold no file count like the others.
func (m *Map) Health() (h Health) {
	for _, pool := range m.Pools {
		for _, c := range pool {
			up := m.Answering(&c)
			if !slices.Equal(c.Serving, c.Goal) {
				h.Moving++
				if up == 0 || len(c.Syncing) == 0 && len(m.missing(&c)) == 0 {
					h.Stuck++
				}
			}
			if len(c.Syncing) > 0 {
				h.Copying++
			}
			switch {
			case up == 0:
				h.Lost++
			case up < len(c.Goal):
				h.Short++
			}
		}
	}
	return h
}

// Writable returns the layout for a new file that is to have l: with more copies when that is what it takes for every chunk to
// have a target that answers.
func (m *Map) Writable(l Layout) Layout {
	if !slices.ContainsFunc(m.Targets, func(t Target) bool { return !t.State.Answers() }) {
		return l
	}
	for r := l.Replicas; r <= MaxReplicas; r++ {
		if !slices.ContainsFunc(m.Pools[r-1], func(c Chain) bool { return m.Answering(&c) == 0 }) {
			l.Replicas = r
			break
		}
	}
	return l
}

// Answering counts the targets that serve a chain and are not down.
func (m *Map) Answering(c *Chain) (n int) {
	for _, id := range c.Serving {
		if t, _ := m.Target(id); t.State.Answers() {
			n++
		}
	}
	return n
}

// Needs reports whether target id has to be asked about all files with so many copies: unless it is down or out, and others answer in
// each chain that it serves.
func (m *Map) Needs(id TargetID, replicas uint8) bool {
	if t, _ := m.Target(id); t.State.Answers() {
		return true
	}
	return slices.ContainsFunc(m.Pools[replicas-1], func(c Chain) bool { return slices.Contains(c.Serving, id) && m.Answering(&c) == 0 })
}

// OnlyCopies counts the chains that nobody but the given targets serves, of files with these numbers of copies.
func (m *Map) OnlyCopies(ids []TargetID, replicas []uint8) (n int) {
	for _, r := range replicas {
		for _, c := range m.Pools[r-1] {
			if len(c.Serving) > 0 && !slices.ContainsFunc(c.Serving, func(id TargetID) bool { return !slices.Contains(ids, id) }) {
				n++
			}
		}
	}
	return n
}
