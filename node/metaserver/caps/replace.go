package caps

import (
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// BeginReplace ends the right to open a file without an RPC, until [Table.EndReplace] is called. Once the returned
// revocations have been acknowledged, the table knows all opens of the file. ok is false, and nothing has begun, if the
// file is already being replaced.
func (t *Table) BeginReplace(a *posix.Attr, now time.Time) (waits []*Revocation, ok bool) {
	// Stop grants first. A granter records a grant and then calls IsReplacing, so either it withholds CapRead or the
	// loop below finds its record.
	if _, busy := t.replacing.LoadOrStore(a.Ino, true); busy {
		return nil, false
	}
	t.mu.Lock()
	defer t.mu.Unlock()

	// Sessions that cache the file as part of a listing have no holding on it yet.
	c := change{Table: t, now: now}
	c.recordImplied(&state.Modification{Ino: a.Ino, Parent: a.Parent, Previous: a.Version})
	if n := t.inodes[a.Ino]; n != nil {
		for _, h := range n.holdings {
			if h.caps.Has(wire.CapRead) && !h.isEnding(wire.CapRead) {
				t.revoke(h.session, wire.Revocation{Ino: a.Ino, Take: wire.CapRead}, now)
			}

			// Any pending revocation counts, even on a holding that has lost CapRead: the session may still have
			// opens to report.
			if h.pending != nil {
				waits = append(waits, h.pending)
			}
		}
	}

	// recordImplied skips an idle session that is losing its whole cache, but that may have opened the file too.
	if t.resets > 0 {
		for _, o := range t.holders {
			if o.reset != nil {
				waits = append(waits, o.reset)
			}
		}
	}

	// Other changes leave a mount without a lease asleep, since it cannot use its cache. Its open files outlast the
	// lease, however, so here it has to respond.
	for _, r := range waits {
		t.holders[r.session].markUrgent(r.Seq)
	}
	return waits, true
}

// EndReplace completes [Table.BeginReplace].
func (t *Table) EndReplace(ino posix.Ino) { t.replacing.Delete(ino) }

// IsReplacing reports whether CapRead must not be granted on ino.
func (t *Table) IsReplacing(ino posix.Ino) bool {
	_, found := t.replacing.Load(ino)
	return found
}

// HasWritableOpen reports whether a session has reported a handle of ino that may yet register as a writer.
func (t *Table) HasWritableOpen(ino posix.Ino) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	n := t.inodes[ino]
	return n != nil && slices.ContainsFunc(n.holdings, func(h *holding) bool { return h.writable })
}
