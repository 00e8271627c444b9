package state

import (
	"cmp"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// cut keeps the data of files readable as it was at one version. The names and attributes of that version are not
// replicated: the leader takes them from a [Snapshot]. See docs/decisions/0047-cuts.md.
type cut struct {
	id       uint64 // version of its command
	session  uint64
	watch    uint64
	narrowed bool   // it holds only the files that have a hold, and no longer all
	broken   string // if not empty, why it holds nothing any more
}

// hold says that a cut needs the data of a file.
type hold struct {
	cut uint64
	ino posix.Ino
}

func holdLess(a, b hold) bool { return a.cut < b.cut || a.cut == b.cut && a.ino < b.ino }

func codeCut(c *codec.Coder, x *cut) {
	codec.Uint(c, &x.id)
	codec.Uint(c, &x.session)
	codec.Uint(c, &x.watch)
	c.Bool(&x.narrowed)
	c.String(&x.broken)
}

func codeHold(c *codec.Coder, h *hold) {
	codec.Uint(c, &h.cut)
	codec.Uint(c, &h.ino)
}

func (c *applier) dispatchCut(cmd command.Command) command.Result {
	switch m := cmd.(type) {
	case *command.Cut:
		return c.takeCut(m)
	case *command.NarrowCut:
		c.narrowCut(m)
	case *command.ReleaseCut:
		c.releaseCut(m)
	case *command.BreakCut:
		c.breakCut(m.ID, m.Reason)
	case *command.EndCut:
		c.endCuts(func(x cut) bool { return x.id == m.ID })
	case *command.UpdateDoubts:
		c.updateDoubts(m)
	default:
		return c.dispatchCluster(cmd)
	}
	return command.Result{}
}

func (c *applier) takeCut(m *command.Cut) command.Result {
	if _, live := c.sessions.Get(session{id: m.Session}); !live {
		return fail(syscall.ESTALE)
	}

	f := c.resolveForest(m.Roots)
	if f.steps > maxForestSteps {
		return fail(syscall.ELOOP)
	}

	// The leader's gate only makes it likely that no delegation is left. A grant may have been ahead in the log, or a
	// rename may have moved an open file into a tree. Exactness rests on this check alone.
	if !m.Force && len(f.listBlockers()) > 0 {
		return fail(ErrDelegated)
	}

	// A client that has missed the reply asks again, perhaps of another leader, and could never end the first cut.
	c.endCuts(func(x cut) bool { return x.session == m.Session && x.watch == m.Watch })
	c.cuts.Set(cut{id: c.version, session: m.Session, watch: m.Watch})
	c.modifications = append(c.modifications, Modification{Version: c.version, Cut: true})
	return command.Result{Version: c.version}
}

func (c *applier) narrowCut(m *command.NarrowCut) {
	// A file that was not held for a moment may have changed, so a late duplicate must not add it again.
	x, found := c.cuts.Get(cut{id: m.ID})
	if !found || x.narrowed || x.broken != "" {
		return
	}

	for _, ino := range m.Inos {
		c.cutHeld.Set(hold{m.ID, ino})
	}
	x.narrowed = m.Last
	c.cuts.Set(x)
}

func (c *applier) releaseCut(m *command.ReleaseCut) {
	for _, ino := range m.Inos {
		c.cutHeld.Delete(hold{m.ID, ino})
	}
}

// breakCut makes a cut hold nothing. The first reason is kept.
func (c *applier) breakCut(id uint64, reason string) {
	x, found := c.cuts.Get(cut{id: id})
	if !found || x.broken != "" {
		return
	}

	x.broken = cmp.Or(reason, "no reason was given")
	c.cuts.Set(x)
	c.dropHolds(id)
}

func (c *applier) endCuts(match func(cut) bool) {
	for _, x := range c.cuts.Items() {
		if match(x) {
			c.cuts.Delete(x)
			c.dropHolds(x.id)
		}
	}
}

// dropHolds frees what a cut that has broken or ended was holding.
func (c *applier) dropHolds(id uint64) {
	for _, h := range listWhile(c.cutHeld, hold{cut: id}, func(h hold) bool { return h.cut == id }) {
		c.cutHeld.Delete(h)
	}
}

// cutHolds reports whether a cut may need the data of ino. Until it is narrowed, that is so for any file.
func (t *tables) cutHolds(id uint64, ino posix.Ino) bool {
	x, found := t.cuts.Get(cut{id: id})
	_, listed := t.cutHeld.Get(hold{id, ino})
	return found && x.broken == "" && (listed || !x.narrowed)
}

// listHoldingCuts returns the cuts that may need the data of n, oldest first.
func (t *tables) listHoldingCuts(n *inode) (ids []uint64) {
	for x := range t.cuts.Scan {
		if n.Mode.IsRegular() && t.cutHolds(x.id, n.Ino) {
			ids = append(ids, x.id)
		}
	}
	return ids
}

// isHeld reports whether a cut keeps n from being collected.
func (t *tables) isHeld(n *inode) bool { return len(t.listHoldingCuts(n)) > 0 }

// FindWatchCut returns the ID of a watch's cut, or 0, and the reason if it is broken.
func (s *State) FindWatchCut(session, watch uint64) (id uint64, broken string) {
	t := readLock(s)
	defer s.mu.RUnlock()
	for x := range t.cuts.Scan {
		if x.session == session && x.watch == watch {
			return x.id, x.broken
		}
	}
	return 0, ""
}

// ListCutSessions returns the sessions whose cuts have been narrowed to files that include ino. If id is not 0,
// only that cut counts.
func (s *State) ListCutSessions(ino posix.Ino, id uint64) (sessions []uint64) {
	t := readLock(s)
	defer s.mu.RUnlock()
	for x := range t.cuts.Scan {
		if (id == 0 || id == x.id) && x.narrowed && t.cutHolds(x.id, ino) {
			sessions = append(sessions, x.session)
		}
	}
	return sessions
}
