package node

import (
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// sessionTTL is how long a client may be silent before its handles and locks go.
const sessionTTL = 15 * time.Second

// sessions is what the metadata leader knows of its clients beyond the log: when each was heard, and which inodes they
// hold open for reading. A new leader starts with nothing: it grants every session a whole TTL, in which the clients tell
// again what they have open, and takes every inode as open until then.
type sessions struct {
	mu      sync.Mutex
	term    uint64
	since   time.Time // of the term
	grace   time.Time // until then any inode may be open
	heard   map[uint64]time.Time
	readers map[posix.Ino]map[uint64]struct{}
}

// lead begins a term as leader. others says that there are sessions from former terms.
func (s *sessions) lead(term uint64, now time.Time, others bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.term, s.since, s.grace = term, now, now
	if others {
		s.grace = now.Add(sessionTTL)
	}
	s.heard = map[uint64]time.Time{}
	s.readers = map[posix.Ino]map[uint64]struct{}{}
}

// open notes that session reads ino. It refuses an inode that nothing else keeps: its chunks may be going already.
func (s *sessions) open(session uint64, ino posix.Ino, named bool, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !named && !s.isOpenLocked(ino, now) {
		return false
	}
	s.openLocked(session, ino)
	return true
}

func (s *sessions) openLocked(session uint64, ino posix.Ino) {
	if session == 0 || s.readers == nil {
		return
	}
	if s.readers[ino] == nil {
		s.readers[ino] = map[uint64]struct{}{}
	}
	s.readers[ino][session] = struct{}{}
}

// isOpen reports whether anyone may have ino open for reading.
func (s *sessions) isOpen(ino posix.Ino, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.isOpenLocked(ino, now)
}

func (s *sessions) isOpenLocked(ino posix.Ino, now time.Time) bool {
	return len(s.readers[ino]) > 0 || now.Before(s.grace)
}

// begin grants a new session its first lease.
func (s *sessions) begin(session uint64, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.heard[session] = now
}

// renew extends a session's lease and takes note of what it opened and closed.
func (s *sessions) renew(r *wire.KeepAliveRequest, now time.Time) *wire.KeepAliveReply {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.heard[r.Session] = now
	for _, ino := range r.Closed {
		delete(s.readers[ino], r.Session)
		if len(s.readers[ino]) == 0 {
			delete(s.readers, ino)
		}
	}
	for _, ino := range r.Opened {
		s.openLocked(r.Session, ino)
	}
	return &wire.KeepAliveReply{Term: s.term, TTLMs: uint32(sessionTTL.Milliseconds())}
}

// expired returns those of the given sessions whose lease is over, and forgets what they had open.
func (s *sessions) expired(all []state.Session, now time.Time) []uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	var gone []uint64
	for _, session := range all {
		id := session.ID
		last, ok := s.heard[id]
		if !ok {
			last = s.since
		}
		if now.Sub(last) > sessionTTL {
			gone = append(gone, id)
			s.forget(id)
		}
	}
	return gone
}

func (s *sessions) forget(session uint64) {
	delete(s.heard, session)
	for ino, who := range s.readers {
		if delete(who, session); len(who) == 0 {
			delete(s.readers, ino)
		}
	}
}
