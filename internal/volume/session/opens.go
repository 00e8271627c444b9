package session

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// ReadOpens counts a session's read-only handles per inode and queues updates for the leader. The
// leader keeps a set rather than counts: the opening lookup adds an inode, and the session renewal
// after the last close removes it. Opens are numbered, so that a close cannot undo a later open.
type ReadOpens struct {
	mu         sync.Mutex
	count      map[posix.Ino]int      // open handles
	opened     map[posix.Ino]struct{} // opens not yet reported
	writable   map[posix.Ino]struct{} // see MarkWritable
	reporting  []posix.Ino            // opens that the renewal in progress reports
	closed     map[posix.Ino]uint64   // last closes not yet reported, with lastSeq at the time
	lastSeq    uint64                 // last number given to an open or a renewal
	opening    []uint64               // sequence numbers of the opens in flight, ascending
	renewalSeq uint64                 // incremented when a renewal starts and ends, so odd during one
}

func newReadOpens() ReadOpens {
	return ReadOpens{
		count: map[posix.Ino]int{}, opened: map[posix.Ino]struct{}{}, closed: map[posix.Ino]uint64{},
		writable: map[posix.Ino]struct{}{},
	}
}

// ReadOpen identifies an open in flight.
type ReadOpen struct{ Seq, renewalSeq uint64 }

// BeginOpen must be called before a lookup that opens an inode, and EndOpen after it and Add.
func (h *ReadOpens) BeginOpen() ReadOpen {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lastSeq++
	h.opening = append(h.opening, h.lastSeq)
	return ReadOpen{h.lastSeq, h.renewalSeq}
}

// EndOpen completes BeginOpen.
func (h *ReadOpens) EndOpen(open ReadOpen) {
	h.mu.Lock()
	defer h.mu.Unlock()
	i, _ := slices.BinarySearch(h.opening, open.Seq)
	h.opening = slices.Delete(h.opening, i, i+1)
}

// Add records a handle opened by a lookup.
func (h *ReadOpens) Add(ino posix.Ino, open ReadOpen) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.count[ino]++
	delete(h.closed, ino)

	// The lookup has told the leader of the open. But if a renewal has overlapped it, that may have given a new
	// leader the list of all open files without this one, while only the old leader saw the lookup. The new one
	// could then collect the file, so report it again.
	if open.renewalSeq%2 == 1 || open.renewalSeq != h.renewalSeq {
		h.opened[ino] = struct{}{}
	}
}

// AddLocal records a handle that was opened without an RPC. The next renewal reports it.
func (h *ReadOpens) AddLocal(ino posix.Ino) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.count[ino]++
	if h.count[ino] == 1 {
		h.opened[ino] = struct{}{}
	}
	delete(h.closed, ino)
}

// MarkWritable records that a handle of ino has write access, although it counts as a reader until its first write. The
// next renewal reports that, so that the leader does not replace the file by a copy. It lasts until the last close.
func (h *ReadOpens) MarkWritable(ino posix.Ino) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if _, marked := h.writable[ino]; !marked {
		h.writable[ino] = struct{}{}
		h.opened[ino] = struct{}{}
	}
}

// filterWritable returns those of inos that MarkWritable has marked.
func (h *ReadOpens) filterWritable(inos []posix.Ino) (found []posix.Ino) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, ino := range inos {
		if _, marked := h.writable[ino]; marked {
			found = append(found, ino)
		}
	}
	return found
}

// Remove records that a handle was closed.
func (h *ReadOpens) Remove(ino posix.Ino) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.count[ino]--
	if h.count[ino] > 0 {
		return
	}
	delete(h.count, ino)
	delete(h.writable, ino)
	delete(h.opened, ino)
	h.closed[ino] = h.lastSeq
}

// Has reports whether ino has a handle.
func (h *ReadOpens) Has(ino posix.Ino) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.count[ino] > 0
}

// hasUnreported reports whether the leader may not know that ino is open, or any inode if that is 0.
func (h *ReadOpens) hasUnreported(ino posix.Ino) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	if ino == 0 {
		return len(h.opened)+len(h.reporting) > 0
	}
	_, found := h.opened[ino]
	return found || h.count[ino] > 0 && slices.Contains(h.reporting, ino)
}

// mark returns a positive number that is higher than all that it has returned before.
func (h *ReadOpens) mark() uint64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.lastSeq++
	return h.lastSeq
}

// pending reports whether there are updates to send.
func (h *ReadOpens) pending() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return len(h.opened)+len(h.closed) > 0
}

// resendAll makes the next renewal report every open inode.
func (h *ReadOpens) resendAll() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for ino := range h.count {
		h.opened[ino] = struct{}{}
	}
}

// beginRenewal returns the updates to send, which account for all opens numbered below seq. It must
// be paired with endRenewal.
func (h *ReadOpens) beginRenewal() (opened, closed []posix.Ino, seq uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.renewalSeq++

	// The renewal takes a number of its own, so that seq can exceed those of all opens so far.
	h.lastSeq++

	// The leader applies a close only if the file's latest open has a number below seq. An open in flight may
	// already have reached the leader, for a file that we are about to report as closed, and we do not know yet
	// which file that is. So seq must not exceed the oldest such open.
	seq = h.lastSeq
	if len(h.opening) > 0 {
		seq = h.opening[0]
	}

	// That limit can make seq too low for a recent close. The leader would ignore the close and keep the file
	// forever, so such a close stays queued for a later renewal.
	for ino, at := range h.closed {
		if at < seq {
			closed = append(closed, ino)
			delete(h.closed, ino)
		}
	}

	// The opens count as unreported until the reply has come, so that no revocation is acknowledged before that.
	opened = slices.Collect(maps.Keys(h.opened))
	clear(h.opened)
	h.reporting = opened
	return opened, closed, seq
}

// endRenewal completes a renewal. If it failed, the updates that still apply are queued again.
func (h *ReadOpens) endRenewal(opened, closed []posix.Ino, ok bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.renewalSeq++
	h.reporting = nil
	if ok {
		return
	}
	for _, ino := range opened {
		if h.count[ino] > 0 {
			h.opened[ino] = struct{}{}
		}
	}
	for _, ino := range closed {
		if h.count[ino] == 0 {
			h.closed[ino] = h.lastSeq
		}
	}
}

// pendingAtimes holds a session's unreported access times. They are sent to the leader about once a
// second, and until then are applied to the attributes this client returns.
type pendingAtimes struct {
	mu   sync.Mutex
	last map[posix.Ino]posix.Time // time of each inode's latest read
}

// TouchAtime records a read of the inode with the recent attributes a, if that changes its access time.
func (s *Session) TouchAtime(a posix.Attr) {
	now := posix.TimeOf(time.Now())
	strict := s.env.StrictAtime.Load()
	if s.env.NoAtime || !a.UpdateAtime(now, strict) {
		return
	}
	s.Cache.TouchAtime(a.Ino, now, strict)
	s.atimes.mu.Lock()
	defer s.atimes.mu.Unlock()
	s.atimes.last[a.Ino] = now
}

// OverlayAtime updates a with the inode's unreported access time, if any.
func (s *Session) OverlayAtime(a *posix.Attr) {
	s.atimes.mu.Lock()
	defer s.atimes.mu.Unlock()
	if t, ok := s.atimes.last[a.Ino]; ok {
		a.UpdateAtime(t, s.env.StrictAtime.Load())
	}
}

// next forgets the times that have been reported, and returns some of the others.
func (r *pendingAtimes) next(reported []command.Access) (files []command.Access) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, f := range reported {
		// A file that was read again during the commit has a newer time, which must stay.
		if r.last[f.Ino] == f.Time {
			delete(r.last, f.Ino)
		}
	}
	for ino, t := range r.last {
		files = append(files, command.Access{Ino: ino, Time: t})
		if len(files) == maxReportFiles {
			break
		}
	}
	return files
}

// flushAtimes sends the access times so far to the leader.
func (s *Session) flushAtimes(ctx context.Context) error {
	for files, more := s.atimes.next(nil), true; more && len(files) > 0; files = s.atimes.next(files) {
		// A batch that is not full is the last. Otherwise a busy reader would keep a commit in flight at all times.
		more = len(files) == maxReportFiles
		update := &command.UpdateAtimes{Files: files, Strict: s.env.StrictAtime.Load()}
		if _, err := s.Mutate(ctx, &posix.Cred{}, update); err != nil {
			return err
		}
	}
	return nil
}

// atimeLoop flushes access times periodically until the session ends.
func (s *Session) atimeLoop() {
	for backoff.Sleep(s.Ctx, timing.SessionTick) {
		if err := s.flushAtimes(s.Ctx); err != nil && s.Ctx.Err() == nil {
			s.log.Debug("atime update failed; will retry", zap.Uint64("session", s.ID), zap.Error(err))
		}
	}
}
