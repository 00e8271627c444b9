package caps

import (
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	// SweepStep is how many names are revoked ahead for each removal that has to wait. When a directory is emptied,
	// about one removal in this many waits. When it is not, each one costs this many lookups.
	SweepStep = 32

	// minSweepWaits is the number of such removals that start a sweep. It spares a directory from which only a few
	// files are removed.
	minSweepWaits = 8
)

// sweep takes the names of a shared directory out of all caches while its files are being removed. Otherwise each
// removal would wait for a round trip to the mounts that have written or read the file. A sweep goes through the
// directory once, with many names in each message, so it need not know who will remove which name, or when.
//
// Without sweeps, the benchmark's row job.remove_hashed takes 2.6 times as long, and job.small_remove 1.7 times.
type sweep struct {
	owner uint64 // the sweep ends with this session's share
	waits int    // calls of PlanSweep
	after string // the last name that it has passed
	names map[string]sweptName
}

// sweptName is a name that no session caches once the revocations have completed. The record must be deleted whenever
// a session can learn the name again: by a lookup, by a listing, or by changing it.
type sweptName struct {
	child       posix.Ino
	revocations []*Revocation
}

func (r *reservations) unsweep(d dentry) {
	if s := r.sweeps[d.dir]; s != nil && s.names[d.name].child != 0 {
		delete(s.names, d.name)
		r.swept--
	}
}

func (r *reservations) endSweep(dir posix.Ino) {
	if s := r.sweeps[dir]; s != nil {
		r.swept -= len(s.names)
		delete(r.sweeps, dir)
	}
}

// EndSweep must follow each grant of names by a listing.
func (t *Table) EndSweep(dir posix.Ino) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.reserved.endSweep(dir)
}

// PlanSweep counts a removal from dir whose reservation has to wait. If it returns true, the caller should pass the
// SweepStep entries that follow after to [Table.Sweep].
func (t *Table) PlanSweep(session uint64, dir posix.Ino) (after string, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	r := &t.reserved

	// If the share has just ended, nothing would end the sweep.
	if r.byOwner[session][dir] == nil {
		return "", false
	}
	s := r.sweeps[dir]
	if s == nil {
		s = &sweep{owner: session, names: map[string]sweptName{}}
		r.sweeps[dir] = s
	}
	s.waits++
	return s.after, s.waits >= minSweepWaits && r.swept < maxReserved
}

// Sweep revokes entries of dir from all sessions. attrs is parallel to them.
func (t *Table) Sweep(dir posix.Ino, entries []posix.Dirent, attrs []posix.Attr, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	s := t.reserved.sweeps[dir]
	for i, e := range entries {
		// Since PlanSweep, another request may have ended the sweep or advanced it.
		if s == nil || e.Name <= s.after {
			continue
		}
		s.after = e.Name

		// The kernel shows the path of an invalidated dentry as deleted, so directories and open files are left alone.
		// A name in use is about to be cached by the session that changes it.
		n := t.inodes[e.Ino]
		isOpen := attrs[i].Writing || n != nil && n.pins > 0
		if e.Type.IsDir() || isOpen || t.reserved.isInUse(dentry{dir, e.Name}) {
			continue
		}
		c := change{Table: t, now: now}
		for _, session := range c.listCaching(dir, &attrs[i]) {
			c.revokeFile(session, dentry{dir, e.Name}, e.Ino)
		}
		s.names[e.Name] = sweptName{e.Ino, c.waits}
		t.reserved.swept++
	}
}

// awaitSwept reports whether a sweep has revoked a name of child, and if so waits for that.
func (c *change) awaitSwept(at command.At, child posix.Ino) bool {
	// The inodes differ if the name was replaced just after the sweep had read it.
	s := c.reserved.sweeps[at.Dir]
	if s == nil || s.names[at.Path].child != child {
		return false
	}
	for _, r := range s.names[at.Path].revocations {
		if r.session != c.author {
			c.await(r)
		}
	}
	return true
}
