package state

import (
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Holder is a session that holds a write delegation.
type Holder struct {
	Session uint64
	command.Grant
}

// FileStatus describes what may make the committed attributes of a regular file out of date.
type FileStatus struct {
	Attr        posix.Attr
	Data        placement.Span    // where it may have chunks, not counting unreported writes
	Holders     []Holder          // they may have unreported writes
	LostWriters []Holder          // their unreported writes may be lost; only the grant's ID is set
	Stranded    []Holder          // they have buffered writes, and have had to ask for a new delegation
	Fence       *placement.Span   // range of the pending fence, or nil
	Recover     bool              // the size is unknown until the fence has finished
	Deferred    bool              // the fence is that of an open with O_TRUNC, whose writer may be at work
	EmptiedIn   uint64            // if not 0, the fence also discards the data of earlier generations
	Verify      command.HoleQuery // where the fence must look for holes
	BlocksStale bool              // only the targets know the block count
	HasWriter   bool              // some session has it open for writing, with or without a delegation
}

// FileStatus returns the status of ino, or the zero value if it does not exist.
func (s *State) FileStatus(ino posix.Ino) FileStatus {
	t := readLock(s)
	defer s.mu.RUnlock()
	if n := t.inodes.get(ino); n != nil {
		return t.fileStatus(n)
	}
	return FileStatus{}
}

func (t *tables) fileStatus(n *inode) FileStatus {
	st := FileStatus{Attr: n.Attr, Data: n.dataSpan(), BlocksStale: n.flags&blocksStale != 0}
	st.Stranded = t.listStranded(n.Ino)
	st.HasWriter = t.hasWriter(n.Ino)
	t.scanGrants(n.Ino, withGrant, func(w writer) {
		if w.grant.ID != 0 {
			st.Holders = append(st.Holders, Holder{w.session, w.grant})
		}
		if w.lost.id != 0 {
			st.LostWriters = append(st.LostWriters, Holder{w.session, command.Grant{ID: w.lost.id}})
		}
	})
	if f, pending := t.fences.Get(fence{ino: n.Ino}); pending {
		st.Fence = new(n.span(f.off, f.end))
		st.Recover = f.recover
		st.Deferred = f.isDeferred(n)
		st.EmptiedIn = f.emptiedIn
		if !f.verify.IsEmpty() {
			st.Verify = command.HoleQuery{Groups: f.verify, Range: t.findUnsyncedHull(n.Ino)}
		}
	}
	return st
}

// FindGrant returns a session's write delegation on ino, or the zero value.
func (s *State) FindGrant(ino posix.Ino, session uint64) command.Grant {
	t := readLock(s)
	defer s.mu.RUnlock()
	w, _ := t.writers.Get(writer{ino: ino, session: session})
	return w.grant
}

// WriterSessions returns up to limit sessions that have ino open for writing.
func (s *State) WriterSessions(ino posix.Ino, limit int) (sessions []uint64) {
	t := readLock(s)
	defer s.mu.RUnlock()
	t.scanWriters(ino, func(w writer) bool {
		sessions = append(sessions, w.session)
		return len(sessions) < limit
	})
	return sessions
}

// WriteConflict lists the reasons why a command on a regular file would fail with [ErrDelegated].
type WriteConflict struct {
	Ino         posix.Ino // 0 if the command cannot conflict with write delegations
	Holders     []Holder  // they must return their delegations or reservations
	Fence       bool      // the pending fence must finish
	Unavailable bool      // the data to truncate or fetch has no online replica
}

// Blocks reports whether there is any conflict.
func (c *WriteConflict) Blocks() bool { return len(c.Holders) > 0 || c.Fence || c.Unavailable }

// WriteConflict returns the current conflicts of e. A retry of an applied command has none.
func (s *State) WriteConflict(e *command.Entry) WriteConflict {
	t := readLock(s)
	defer s.mu.RUnlock()
	c := t.writeConflict(&e.Header, e.Cmd)

	// checkSession rejects a command of an ended session, and does not apply a duplicate again. Recalling
	// delegations for either would disturb the writers for nothing.
	if c.Ino != 0 && e.Session != 0 {
		sess, live := t.sessions.Get(session{id: e.Session})
		_, applied := t.results.Get(cachedResult{session: e.Session, seq: e.Seq})
		if !live || applied || e.Seq != 0 && e.Seq <= sess.acked {
			return WriteConflict{}
		}
	}
	return c
}

func (t *tables) writeConflict(h *command.Header, cmd command.Command) WriteConflict {
	if m, ok := cmd.(*command.BeginFetch); ok {
		return t.findFetchConflict(m.Ino)
	}

	n, newSize := t.findAffectedFile(&h.Cred, cmd)
	if n == nil || !n.Mode.IsRegular() {
		return WriteConflict{}
	}
	c := WriteConflict{Ino: n.Ino}
	_, fencing := t.fences.Get(fence{ino: n.Ino})
	m, acquires := cmd.(*command.AcquireWrite)

	// A pending fence is about to cut or measure the data, so there can be no new writer or size until it ends.
	c.Fence = fencing && (acquires || newSize >= 0)

	// A truncation that cannot reach its chains is not begun. Its fence would block the file until they return.
	c.Unavailable = newSize >= 0 && !t.cluster.Available(n.truncatedSpan(newSize))

	// Shared delegations are compatible, so a request for one looks only at the others. That keeps its cost
	// independent of the number of ranks that write the file.
	candidates := withGrant

	// Share does not ask for an ordinary shared delegation but for shared appends, which conflict with those.
	if acquires && !m.ExcludesWrites() && !m.Share {
		candidates = withSoleGrant
	}
	t.scanGrants(n.Ino, candidates, func(w writer) {
		conflicts := w.session != h.Session

		// A session orders its own writes against most of its commands, so its own delegation can usually stay. But
		// before the size is set, or is left to the chain heads for shared appends, all writes must have been
		// reported, or a late report would change the size again. The exception is that append-only delegations are
		// compatible with a request for another of their kind.
		if newSize >= 0 || acquires && m.Share {
			conflicts = !acquires || !w.grant.AppendOnly
		}
		if open, ok := cmd.(*command.OpenWrite); ok && w.session == h.Session && w.grant.ID <= open.Return {
			conflicts = false
		}
		if conflicts && w.grant.ID != 0 {
			c.Holders = append(c.Holders, Holder{w.session, w.grant})
		} else if w.reserved != 0 && w.session != h.Session {
			c.Holders = append(c.Holders, Holder{w.session, command.Grant{ID: w.reserved}})
		}
	})
	return c
}

// findAffectedFile returns the existing file whose size, times, privileges or delegations cmd would
// change, or nil. newSize is negative unless cmd sets the size.
func (t *tables) findAffectedFile(cred *posix.Cred, cmd command.Command) (n *inode, newSize int64) {
	// A holder keeps the size and mtime to itself, and writes without asking the leader. So it must stop before a
	// command that its report would undo, or that gives the file privileges which its next write would have to
	// clear. A path that does not resolve has no conflict; the command itself returns that error.
	switch m := cmd.(type) {
	case *command.AcquireWrite:
		return t.inodes.get(m.Ino), -1
	case *command.Create:
		// An exclusive create fails on an existing file, and so truncates nothing.
		if m.Truncate && !m.Exclusive {
			n, _ = t.findInode(m.At, m.NoFollow, cred)
		}
		return n, 0
	case *command.OpenWrite:
		if m.Truncate {
			n, _ = t.findInode(m.At, m.NoFollow, cred)
		}
		return n, 0
	case *command.SetAttr:
		// A chown can only clear privileges, and writes do not change the atime, so neither is listed.
		if m.Mask&(command.SetSize|command.SetMode|command.SetMtime|command.SetMtimeNow) != 0 {
			n, _ = t.findInode(m.At, m.NoFollow, cred)
		}
		if m.Mask&command.SetSize != 0 {
			return n, m.Size
		}
	case *command.Replace:
		// As for a truncation, the caller must return its own delegation on the copy. If it died while it still had
		// one, the recovery of the copy's size could overwrite the mtime that the command sets.
		if n := t.inodes.get(m.Copy); n != nil {
			return n, n.Size
		}
	case *command.SetXattr:
		if m.Name == posix.XattrCapability {
			n, _ = t.findInode(m.At, m.NoFollow, cred)
		}
	}
	return n, -1
}
