package caps

import (
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Open records that a session, unless it is 0, has ino open for reading. seq is the client's number of the open.
// It fails unless the inode is known to be referenced or has a reader, because its chunks may have been collected.
func (t *Table) Open(session, seq uint64, ino posix.Ino, referenced bool, now time.Time) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !referenced && len(t.listReaders(ino, 1)) == 0 {
		return false
	}
	if session != 0 {
		t.open(t.findHolder(session, now), seq, ino)
	}
	return true
}

func (t *Table) open(o *holder, seq uint64, ino posix.Ino) {
	t.edit(o, ino, func(h *holding) {
		h.caps = h.caps | wire.CapOpen
		h.openSeq = max(h.openSeq, seq)
	})
}

// UpdateOpens applies the opens and closes of a renewal.
func (t *Table) UpdateOpens(r *wire.KeepAliveRequest, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	o := t.findHolder(r.Session, now)
	for _, ino := range r.Closed {
		if h := o.held[ino]; h != nil && h.openSeq < r.OpenSeq { // otherwise it has been opened again
			t.edit(o, ino, func(h *holding) {
				h.caps &^= wire.CapOpen
				h.writable = false
			})
		}
	}
	for _, ino := range r.Opened {
		t.open(o, r.OpenSeq, ino)
	}
	for _, ino := range r.Writable {
		if h := o.held[ino]; h != nil && h.caps.Has(wire.CapOpen) {
			h.writable = true
		}
	}
}

// ListReaders returns up to limit sessions that are known to have ino open for reading.
func (t *Table) ListReaders(ino posix.Ino, limit int) []uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.listReaders(ino, limit)
}

func (t *Table) listReaders(ino posix.Ino, limit int) (sessions []uint64) {
	n := t.inodes[ino]
	for i := 0; n != nil && i < len(n.holdings) && len(sessions) < limit; i++ {
		if h := n.holdings[i]; h.caps.Has(wire.CapOpen) {
			sessions = append(sessions, h.session)
		}
	}
	return sessions
}

// MayBeOpen reports whether another session than except may have ino open for reading. The command with the given
// version must have ended the right to open it without an RPC, by removing it or granting a write delegation.
func (t *Table) MayBeOpen(ino posix.Ino, version, except uint64) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	// A mount opens cached files without an RPC, and need not report that until it acknowledges a revocation. So an
	// unacknowledged revocation counts as an open. In two cases the inode's holdings do not show it: Observe has
	// yet to see the command, which matters only if some mount has had a lease, or a session is losing everything
	// with one message.
	if version > t.version && t.leased || t.resets > 0 {
		return true
	}
	n := t.inodes[ino]
	if o := t.holders[except]; o != nil && o.held[ino] != nil && o.held[ino].isPinned() {
		return n.pins > 1
	}
	return n != nil && n.pins > 0
}
