package state

import (
	"slices"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// A conversion changes the replication factor of a file that is not open for writing. See
// docs/decisions/0022-convert-replication-factor.md.

// convertingTo returns the replication factor that n is being copied for, or 0.
func (n *inode) convertingTo() uint8 { return n.flags & convertMask >> convertShift }

func (n *inode) setConvertingTo(replicas uint8) {
	n.flags = n.flags&^convertMask | replicas<<convertShift
}

// checkConvertible returns the reason why n cannot be converted now, or 0.
func (t *tables) checkConvertible(n *inode) syscall.Errno {
	switch {
	case n == nil || n.Nlink == 0:
		return syscall.ENOENT
	case !n.Mode.IsRegular():
		return syscall.EINVAL
	}
	if _, fencing := t.fences.Get(fence{ino: n.Ino}); fencing || t.hasWriter(n.Ino) {
		return syscall.EBUSY
	}
	if _, lost := t.findLoss(n.Ino, 0, posix.FileSizeMax); lost {
		return syscall.EIO
	}
	return 0
}

// CheckConvertible returns 0 if the replication factor of ino can be changed now. It returns EBUSY
// if the file is being modified, EIO if it has lost data, and EINVAL if it is not a regular file.
func (s *State) CheckConvertible(ino posix.Ino) syscall.Errno {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.checkConvertible(t.inodes.get(ino))
}

// Replicas returns the replication factor of a file and whether a conversion is copying it. The factor
// is 0 if there is no such regular file.
func (s *State) Replicas(ino posix.Ino) (replicas uint8, converting bool) {
	t := readLock(s)
	defer s.mu.RUnlock()
	if n := t.inodes.get(ino); n != nil && n.Mode.IsRegular() {
		return n.replicas(), n.convertingTo() != 0
	}
	return 0, false
}

func (c *applier) beginConversion(m *command.BeginConversion) command.Result {
	if m.Replicas > placement.MaxReplicas {
		return fail(syscall.EINVAL)
	}
	changed := false
	for _, ino := range m.Inos {
		switch n := c.inodes.edit(ino); {
		case n == nil:
		case m.Replicas == 0 || m.Replicas == n.replicas():
			if n.convertingTo() != 0 {
				c.endConversion(n, 0)
				changed = true
			}
		case c.checkConvertible(n) == 0:
			n.setConvertingTo(m.Replicas)
			changed = true
		}
	}
	if changed {
		c.publishMap(new(*c.cluster)) // a target that has this epoch knows of the change
	}
	return command.Result{}
}

func (c *applier) commitConversion(m *command.CommitConversion) command.Result {
	if m.Epoch != c.cluster.Epoch {
		return fail(syscall.EAGAIN)
	}
	var touched []placement.Span
	for _, f := range m.Files {
		n := c.inodes.edit(f.Ino)
		if c.checkConvertible(n) != 0 || m.Replicas == 0 || n.convertingTo() != m.Replicas ||
			n.DataVersion != f.DataVersion {
			continue
		}
		old := n.dataSpan()
		l := n.layout()
		l.Replicas = m.Replicas
		if n.chunks > 0 {
			c.poolInodes[n.pool()]--
			c.poolInodes[l.Replicas-1]++
		}
		n.setLayout(l)
		c.truncateUnsynced(n, 0) // the new chains have been flushed
		c.endConversion(n, old.End)
		touched = append(touched, old, n.dataSpan())
	}
	if len(touched) == 0 {
		return command.Result{}
	}
	next := new(*c.cluster)
	c.publishMap(next)
	next.LayoutEpoch = next.Epoch
	for p, pool := range next.Pools { // they may be shared with the previous map
		next.Pools[p] = slices.Clone(pool)
	}
	// A new epoch fences the requests under way in the old chains, which share members with the new ones.
	// It also makes the new heads assign versions that no left-over replica has.
	for _, span := range touched {
		for _, chain := range next.Chains(span) {
			chain.Epoch = next.Epoch
		}
	}
	return command.Result{}
}

// endConversion holds back n's writers until all targets have the next cluster map, which the caller
// must publish, and until the chains of the first end bytes are available.
func (c *applier) endConversion(n *inode, end int64) {
	n.setConvertingTo(0)
	n.flags |= awaitsEpoch
	if _, pending := c.fences.Get(fence{ino: n.Ino}); !pending {
		c.fences.Set(fence{ino: n.Ino, end: end})
	}
	c.advanceGeneration(n)
	c.updateWriting(n)
}
