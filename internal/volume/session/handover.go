package session

import (
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// seqGap separates the successor's sequence numbers from those that a frozen session may still use for
// reports without content.
const seqGap = 1 << 20

// State describes a frozen session. Its encoding is part of the hand-over format.
type State struct {
	ID              uint64
	seq, openSeq    uint64        // the successor's numbers start above these
	nextIno, endIno posix.Ino     // reserved for the session
	leakedInos      bool          // see Queue.leakedInos
	lentFor         time.Duration // for which the kernel may still use leased metadata
	closed          []posix.Ino   // that the leader may take to be open for reading
	lostOps         []posix.Ino
}

// Code implements [codec.Message].
func (s *State) Code(c *codec.Coder) {
	codec.Uint(c, &s.ID)
	codec.Uint(c, &s.seq)
	codec.Uint(c, &s.openSeq)
	codec.Uint(c, &s.nextIno)
	codec.Uint(c, &s.endIno)
	c.Bool(&s.leakedInos)
	codec.Int(c, &s.lentFor)
	codec.Slice(c, &s.closed, codec.Uint)
	codec.Slice(c, &s.lostOps, codec.Uint)
}

// Freeze leaves further revocations to a successor. It also stops renewals, which could tell a new leader an outdated
// list of open files.
func (s *Session) Freeze(ctx context.Context) (thaw func(), err error) {
	if err := s.renewing.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	s.Stream.mu.Lock()
	return func() {
		s.Stream.mu.Unlock()
		s.renewing.Release(1)
	}, nil
}

// Describe returns the state of a frozen session, of whose files those in read stay open for reading. It returns false
// while a command is in progress.
func (s *Session) Describe(read map[posix.Ino]bool) (_ State, idle bool) {
	st := State{ID: s.ID, lentFor: time.Until(s.Cache.KernelExpiry())}
	s.seqs.mu.Lock()
	st.seq, idle = s.seqs.last+seqGap, len(s.seqs.open) == 0
	s.seqs.mu.Unlock()
	s.Opens.mu.Lock()
	st.openSeq = s.Opens.lastSeq + seqGap
	st.closed = slices.AppendSeq(slices.Collect(maps.Keys(s.Opens.closed)), maps.Keys(s.Opens.count))
	s.Opens.mu.Unlock()
	st.closed = slices.DeleteFunc(st.closed, func(ino posix.Ino) bool { return read[ino] })
	s.Queue.mu.Lock()
	defer s.Queue.mu.Unlock()
	st.nextIno, st.endIno, st.leakedInos = s.Dirs.nextIno, s.Dirs.endIno, s.Queue.leakedInos.Load()
	st.lostOps = s.env.Lost.List()
	return st, idle
}

var errLostEarlier = errors.New("lost before the mount was upgraded")

// Restore continues st in a new session of the same ID. The caller must call adoptLosses before Start.
func (s *Session) Restore(st *State) (adoptLosses func()) {
	close(s.Reclaimed)
	s.lease.Store(0) // unknown until the first renewal
	s.seqs.last, s.Opens.lastSeq = st.seq, st.openSeq
	s.Dirs.nextIno, s.Dirs.endIno = st.nextIno, st.endIno
	s.Queue.leakedInos.Store(st.leakedInos)
	s.Cache.SetKernelExpiry(time.Now().Add(st.lentFor))
	for _, ino := range st.closed {
		s.Opens.closed[ino] = st.openSeq
	}
	return func() {
		for _, ino := range st.lostOps {
			s.env.Lost.causes.Store(ino, errLostEarlier)
		}
	}
}
