package state

import (
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

func (c *change) report(m *command.Report) command.Result {
	r := command.Result{Attr: posix.Attr{Version: c.change}}
	for i := range m.Files {
		f := &m.Files[i]
		n := c.inodes.edit(f.Ino)
		if n == nil || !n.Mode.IsRegular() || f.End < 0 {
			continue
		}
		if c.Session == 0 {
			if f.Version != 0 && f.Version != n.Version || c.may(n, &c.Cred, posix.W) != 0 {
				continue
			}
			c.settle(n, f)
		} else if !c.hear(n, f) {
			continue
		}
		c.renew(n)
		if len(m.Files) == 1 {
			r = c.done(n)
		}
	}
	return r
}

// settled returns the attributes of n, given what the targets hold of it.
func (n *inode) settled(f *command.Written) posix.Attr {
	a := n.Attr
	a.Size = max(a.Size, f.End)
	a.Blocks = max(f.Blocks, 0)
	if f.Mtime != 0 && n.flags&hasDate == 0 {
		a.Wrote(f.Mtime)
	}
	return a
}

// Settled returns the true attributes of a file that is being written, given what the targets hold of it. ok is false when
// its Version is not f's any more: then the caller has to ask again.
func (s *State) Settled(f *command.Written) (a posix.Attr, ok bool) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	n := s.inodes.get(f.Ino)
	if n == nil || n.Version != f.Version {
		return posix.Attr{}, false
	}
	return n.settled(f), true
}

func (c *change) settle(n *inode, f *command.Written) {
	c.own(n, -1)
	n.Attr = n.settled(f)
	c.own(n, 1)
	c.markWriters(n.Ino, func(w *writer) { w.cut = c.change }) // what they will say is counted here
	c.setRest(n, false)
}

// hear takes over what a writer says of n, as far as nobody truncated it or set its times meanwhile. It returns false when
// the session is no writer.
func (c *change) hear(n *inode, f *command.Written) bool {
	w, ok := c.writers.Get(writer{ino: f.Ino, session: c.Session})
	if !ok {
		return false
	}
	if f.End > 0 || f.Blocks != 0 {
		c.setData(n)
	}
	rest := n.flags&hasRest != 0
	if f.Blocks < 0 || f.Version < w.cut && (f.End > n.Size || f.Blocks != 0) {
		rest = true
	} else {
		c.setSize(n, max(n.Size, f.End))
		n.Blocks = max(n.Blocks+f.Blocks, 0)
	}
	if f.Mtime != 0 && f.Version >= w.dated {
		n.flags &^= hasDate
		n.Wrote(f.Mtime)
	}
	if f.Close {
		c.closeWriter(w)
	}
	c.setRest(n, rest)
	return true
}

// Rest is a file of which the targets know more than the state: whoever wrote it is gone, or cannot tell.
type Rest struct {
	Ino     posix.Ino
	Version uint64
	Layout  placement.Layout
}

// Unsettled returns the files that stay Writing until the leader has asked the targets and logged a Report. Those that are being
// truncated are left out: the targets have more of them than they should.
func (s *State) Unsettled() []Rest {
	s.mu.RLock()
	defer s.mu.RUnlock()
	all := make([]Rest, 0, min(s.rests.Len(), maxListed))
	s.rests.Scan(func(ino posix.Ino) bool {
		if _, trimming := s.trims.Get(trim{ino: ino}); !trimming {
			n := s.inodes.get(ino)
			all = append(all, Rest{ino, n.Version, n.layout()})
		}
		return len(all) < maxListed
	})
	return all
}

// maxListed is how much work for the leader is listed at once. There is more when that is done.
const maxListed = 10_000
