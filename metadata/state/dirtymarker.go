package state

import (
	"slices"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// dirtyMarker records that a delegation has ended without its holder's consent. Other clients no longer wait for that
// holder, but a snapshot must: the holder may have acknowledged changes, which it commits when it comes back. If its
// session expires instead, they may be lost, and the inode is a suspect.
//
// A loss that a client has reported is an expired dirty marker of session 0. Nothing that later happens to the client's
// session can thus replace or settle it.
type dirtyMarker struct {
	command.DirtyMarker
	client  string
	expired bool

	// stranded means that the session has reported buffered writes without a delegation. It is responsive, so readers
	// wait for it too.
	stranded bool
}

func dirtyMarkerLess(a, b dirtyMarker) bool {
	return a.Ino < b.Ino || a.Ino == b.Ino && a.Session < b.Session
}

func codeDirtyMarker(c *codec.Coder, d *dirtyMarker) {
	d.DirtyMarker.Code(c)
	c.String(&d.client)
	c.Bits(&d.expired, &d.stranded)
}

// trackingSection has one record if tracksLosses is set.
type trackingSection struct{}

func (s trackingSection) write(t *tables, b *blockWriter) {
	if t.tracksLosses {
		s.read(t, b.c)
		b.endRecord()
	}
}

func (trackingSection) read(t *tables, c *codec.Coder) { c.Bool(&t.tracksLosses) }

// addDirtyMarker records that a delegation of ino is being taken from a session, unless that has ended.
func (c *applier) addDirtyMarker(ino posix.Ino, id uint64) {
	// Replicas of an older release would not make the record, and could not read a Raft snapshot that has it.
	s, live := c.sessions.Get(session{id: id})
	if live && c.cluster.FeatureVersion >= version.FeatureSnapshots {
		c.dirtyMarkers.Set(dirtyMarker{
			Ino: ino, Session: id, Version: c.version, client: s.client,
		})
	}
}

// addStranded is addDirtyMarker for the calling session, which has buffered writes that need a new delegation.
func (c *applier) addStranded(ino posix.Ino) {
	c.addDirtyMarker(ino, c.Session)
	if d, ok := c.dirtyMarkers.Get(dirtyMarker{Ino: ino, Session: c.Session}); ok {
		d.stranded = true
		c.dirtyMarkers.Set(d)
	}
}

// listStranded returns the sessions that may be about to store buffered writes anywhere in a file.
func (t *tables) listStranded(ino posix.Ino) (found []Holder) {
	for _, d := range t.listDirtyMarkersOf(ino) {
		if d.stranded && !d.expired {
			found = append(found, Holder{d.Session, command.Grant{ID: d.Version, Limit: posix.FileSizeMax}})
		}
	}
	return found
}

// recordDiscard makes an inode suspect if f reports a loss that still matters. It must precede the rest of the report,
// which may return the delegation.
func (c *applier) recordDiscard(f *command.WriteReport) {
	lost := f.LostOps && c.inodes.get(f.Ino) != nil
	if f.Discarded != 0 {
		// Buffered writes are always covered by their delegation, or by the dirty marker that it has left. If both are
		// gone, this report is late: the file has been emptied, or the loss has been accepted or recorded at an expiry.
		w, _ := c.writers.Get(writer{ino: f.Ino, session: c.Session})
		key := dirtyMarker{Ino: f.Ino, Session: c.Session}
		_, isMarked := c.dirtyMarkers.Get(key)
		lost = lost || isMarked || w.grant.Since == f.Discarded || w.lost.id != 0
	}

	if lost && c.tracksLosses {
		c.dirtyMarkers.Set(dirtyMarker{
			Ino: f.Ino, Version: c.version, client: c.sess.client, expired: true,
		})
	}
}

// endDirtyMarkers must be called before sessions are deleted. If they have expired, what they hold becomes suspect. A
// session that ends itself has flushed, or has reported what it has lost.
func (c *applier) endDirtyMarkers(sessions []uint64, expired bool) {
	ending := make(map[uint64]bool, len(sessions))
	for _, id := range sessions {
		ending[id] = true
	}

	suspect := expired && c.tracksLosses
	if suspect {
		for _, h := range c.listBuffering(ending) {
			c.addDirtyMarker(h.ino, h.session)
		}
	}

	for _, d := range c.dirtyMarkers.Items() {
		switch {
		case d.expired, !ending[d.Session]:
		case suspect:
			d.expired = true
			c.dirtyMarkers.Set(d)
		default:
			c.dirtyMarkers.Delete(d)
		}
	}
}

// ListUnflushed returns the client names of those sessions that may have acknowledged changes without storing them.
// Those are the sessions whose expiry leaves suspects if losses are tracked, and all mounts: a program can open and map
// a cached file, and modify its pages, without any request to the leader.
func (s *State) ListUnflushed(sessions []uint64) (clients []string) {
	t := readLock(s)
	defer s.mu.RUnlock()
	wanted := make(map[uint64]bool, len(sessions))
	for _, id := range sessions {
		wanted[id] = true
	}

	unflushed := map[uint64]bool{}
	for _, h := range t.listBuffering(wanted) {
		unflushed[h.session] = true
	}
	for d := range t.dirtyMarkers.Scan {
		unflushed[d.Session] = true
	}
	for _, id := range sessions {
		if found, live := t.sessions.Get(session{id: id}); live && (found.mount || unflushed[id]) {
			clients = append(clients, found.client)
		}
	}
	return clients
}

// listBuffering returns the files and directories whose changes the sessions have the right to buffer.
func (t *tables) listBuffering(sessions map[uint64]bool) (found []holding) {
	for _, h := range listHoldings(t.writers, sessions) {
		if w, _ := t.writers.Get(writer{ino: h.ino, session: h.session}); w.grant.ID != 0 || w.lost.id != 0 {
			found = append(found, h)
		}
	}
	for _, h := range listHoldings(t.delegations, sessions) {
		// A revoked delegation has left a dirty marker already, which the user may have accepted.
		if d, _ := t.delegations.Get(Delegation{Dir: h.ino}); !d.Revoked {
			found = append(found, h)
		}
	}
	return found
}

func (c *applier) updateDirtyMarkers(m *command.UpdateDirtyMarkers) {
	c.tracksLosses = c.tracksLosses || m.Track

	// Since it has flushed, the session may have got another delegation and lost that too. The version then differs.
	// The end of a session also completes the recalls that the leader has sent it, but settles nothing.
	for _, settled := range m.Settled {
		if d, _ := c.dirtyMarkers.Get(dirtyMarker{DirtyMarker: settled}); d.DirtyMarker == settled && !d.expired {
			c.dirtyMarkers.Delete(d)
		}
	}

	if m.Accept {
		for _, d := range c.dirtyMarkers.Items() {
			if d.expired || slices.Contains(m.Abandoned, d.Session) {
				c.dirtyMarkers.Delete(d)
			}
		}
	}
}

// purgeDirtyMarkers deletes the records of an inode that has been deleted or emptied.
func (c *applier) purgeDirtyMarkers(ino posix.Ino) {
	for _, d := range c.listDirtyMarkersOf(ino) {
		c.dirtyMarkers.Delete(d)
	}
}

func (t *tables) listDirtyMarkersOf(ino posix.Ino) []dirtyMarker {
	return listWhile(t.dirtyMarkers, dirtyMarker{Ino: ino},
		func(d dirtyMarker) bool { return d.Ino == ino })
}

// ListDirtyMarkers returns the revoked delegations whose sessions are alive and are not known to have flushed.
func (s *State) ListDirtyMarkers() []Blocker {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.listDirtyMarkers()
}

func (t *tables) listDirtyMarkers() (found []Blocker) {
	for d := range t.dirtyMarkers.Scan {
		if !d.expired {
			isDir := t.inodes.get(d.Ino).Mode.IsDir()
			found = append(found, Blocker{Kind: Revoked, Ino: d.Ino, Dir: isDir, Session: d.Session, ID: d.Version})
		}
	}
	return found
}
