package volume

import (
	"context"
	"sync/atomic"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/delegation"
	"github.com/benchfs/benchfs/rpc/wire"
)

// A truncation normally begins a new generation of the file, so that readers, snapshots and delayed writes can tell
// the old data from the new. That needs the leader. This file has the two cases that discard nothing which any of them
// can know of: extending a file, and emptying one whose data has not been reported yet. It also has two ways to make
// the other cases cheaper. The first row that applies is used:
//
//	the file grows, in a delegated directory   tryExtend            queued, no request
//	it is emptied, and nothing was reported    tryEmpty             one request to its chunk
//	it is emptied through a handle             emptyByOpen          one commit, which includes the next grant
//	anything else                              returnForTruncation  one commit, and no recall of our own grant

// hasPlainGrant reports whether a truncation through the handle may take one of this file's shortcuts.
func (h *Handle) hasPlainGrant() bool {
	b := h.binding.Load()
	isSynchronous := h.flag&syscall.O_DSYNC != 0 || !h.sessions.buffers.Enabled.Load()
	isLimited := b.s.HasQuotas.Load() || h.account.IsLimited()

	// After a failed write, the leader has a record of the loss, which only a committed truncation removes.
	return b.w != nil && !isSynchronous && !isLimited && b.s.CountAborts() == 0 && locked(b.w, b.w.state.IsExclusive)
}

// tryExtend queues a truncation to size bytes, if that does not shrink the file and its directory is delegated.
func (h *Handle) tryExtend(ctx context.Context, size int64) (done bool, err error) {
	if !h.hasPlainGrant() || !h.binding.Load().s.Cache.IsHeld(h.attr.Ino) {
		return false, nil
	}
	accounted := h.account.BeginUnlimited()
	extend := func(m *mutation) error {
		// A synchronous truncation waits until the old data is gone.
		exposesOldData := size > 0 && locked(m.w, m.w.state.MayHaveOldData)
		done = size >= m.start.EOF && !exposesOldData && h.queueExtension(ctx, m, size)
		return nil
	}

	// The grant may have ended since the test above, and the file may even have been released.
	err = h.withResident(ctx, func() error { return h.modify(ctx, command.AcquireWrite{Exclusive: true}, nil, extend) })
	if done || err != nil {
		accounted.End(0, 0, err)
	}
	return done, err
}

// queueExtension is the part of tryExtend within a mutation that excludes all writes.
func (h *Handle) queueExtension(ctx context.Context, m *mutation, size int64) bool {
	// The operation runs as root, since the open has checked the permissions and the mutation has cleared privileges.
	s := h.binding.Load().s
	resize := &command.SetAttr{At: command.At{Dir: h.attr.Ino}, Mask: command.SetSize, Size: size}

	// The new size covers the unreported writes. Their report goes along, so that the leader would verify them after a
	// power failure.
	if s.Session != m.w.s || s.queueOp(ctx, command.Op{Cmd: resize}, m.w).Touched == nil {
		return false
	}
	h.f.recordWrite(m, size)
	return true
}

// tryEmptyOpenFile is tryEmpty for ftruncate(2), as by a program that keeps rewriting its status file.
func (h *Handle) tryEmptyOpenFile(ctx context.Context) bool {
	// Another thread may be reading through this very handle, and rely on the old size.
	if w := h.binding.Load().w; h.readable() || !locked(w, w.state.MayEmpty) {
		return false
	}
	accounted := h.account.BeginUnlimited()
	endQuery := h.sessions.inodes.beginSizeQuery(command.At{Dir: h.attr.Ino})
	defer endQuery()
	if !h.tryEmpty(ctx) {
		return false
	}
	accounted.End(0, 0, nil)
	return true
}

// tryEmpty empties a file that this client has only just written. It must be called within a size query, while no read
// can use the handle. If it returns false, the caller must have the leader truncate the file, which also reports any
// error.
func (h *Handle) tryEmpty(ctx context.Context) (done bool) {
	if !h.hasPlainGrant() {
		return false
	}
	err := h.modify(ctx, command.AcquireWrite{Exclusive: true}, nil, func(m *mutation) error {
		if m.start.EOF == 0 {
			done = h.queueExtension(ctx, m, 0)
			return nil
		}

		// The size shrinks before the chunk does, so that no report in between can commit the old size.
		done = locked(m.w, func() bool { return h.shrinkLocked(m) })
		if !done {
			return nil
		}

		// The chunk now has data past the end of the file. After any failure, an abort must remove that.
		m.Sent.Store(true)
		if err := m.EmptyFirstChunk(ctx, m.start.EOF); err != nil {
			return err
		}
		if !locked(m.w, func() bool { return m.recordLocked(delegation.Change{}) }) {
			return wire.ErrFenced
		}
		return nil
	})
	return done && err == nil
}

// shrinkLocked sets the size that this client knows to 0, unless any reader may know the old size. Such a reader would
// take the missing bytes for a hole. m.w.mu must be held, under which all opens get their size.
func (h *Handle) shrinkLocked(m *mutation) bool {
	// An open counts as a reader before its query ends, so the queries are read first. One of them is our own.
	otherQueries := h.sessions.inodes.countSizeQueries(h.attr.Ino) - 1
	otherReaders := h.f.readers.Load()
	if h.readable() {
		otherReaders--
	}
	if otherQueries > 0 || otherReaders > 0 || !m.w.state.MayEmpty() {
		return false
	}
	m.w.recordActivityLocked(0, 0)
	m.w.state.Empty()
	h.f.size.set(0, m.start.Grant.Generation, false)
	h.f.changes.Add(1)
	return true
}

// returnForTruncation gives back the session's write delegation on the file that cmd truncates by its inode number, if
// any. The leader would otherwise recall it, which takes longer, and looks like another client's use of the file.
// It may set the field Return of an open.
func (s *sessionState) returnForTruncation(ctx context.Context, cmd command.Command) {
	open, _ := cmd.(*command.OpenWrite)
	set, _ := cmd.(*command.SetAttr)
	truncates := open != nil && open.Truncate || set != nil && set.Mask&command.SetSize != 0
	if !truncates {
		return
	}
	w, _ := s.writers.find(command.Paths(cmd)[0].Dir, 0)
	if w == nil || !locked(w, w.state.IsExclusive) {
		return
	}

	// An open can carry the return, if there is nothing else to report.
	if open != nil {
		w.update(func() {
			if s.buffers.Find(w.ino) == nil {
				open.Return = w.state.StopIfReported()
			}
		})
		if open.Return != 0 {
			return
		}
	}
	w.publish(ctx)
}

// emptyByOpen truncates the file to 0 bytes with the command of O_TRUNC, which also exchanges the write delegation for
// one of the new generation. That saves two of five commits per transaction for SQLite's journal_mode=TRUNCATE. It
// returns EACCES if the file's mode no longer permits an open.
func (h *Handle) emptyByOpen(ctx context.Context) (err error) {
	if err := h.checkCommitted(ctx); err != nil {
		return err
	}
	accounted := h.account.BeginUnlimited()
	defer func() {
		if !IsErrno(err, syscall.EACCES) { // the caller's second attempt is counted instead
			accounted.End(0, 0, err)
		}
	}()
	return h.withBinding(ctx, func(b *binding) error {
		open := &command.OpenWrite{At: command.At{Dir: h.attr.Ino}, Truncate: true}
		surplus, res, err := b.s.openWriter(ctx, h.cred, open)
		if err != nil {
			return err
		}
		surplus.close(h.attr.Ino)
		h.f.updateAttr(&res.Attr)
		h.f.changes.Add(1)
		return nil
	})
}

// beginSizeQuery must precede an open or a stat that will store the size of the file at in its inode. The caller must
// call end once it has done so.
func (t *inodeTable) beginSizeQuery(at command.At) (end func()) {
	counter := &t.queriesByName
	if at.Path == "" {
		counter = t.findQueryCounter(at.Dir)
	}
	counter.Add(1)
	return func() { counter.Add(-1) }
}

func (t *inodeTable) countSizeQueries(ino posix.Ino) int32 {
	return t.queriesByName.Load() + t.findQueryCounter(ino).Load()
}

func (t *inodeTable) findQueryCounter(ino posix.Ino) *atomic.Int32 {
	return &t.queriesByInode[ino%posix.Ino(len(t.queriesByInode))]
}
