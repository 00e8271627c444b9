package volume

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/locks"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
)

// A mount passes its session to another process with Freeze, Restore and Abandon. The leader does not
// notice. See docs/decisions/0035-hand-over-a-mount.md.

// ErrUnreported is wrapped by the error of [Volume.Freeze] if an application has yet to learn of a failure.
var ErrUnreported = errors.New("an open file has lost data or a lock; retry once it has been closed")

var errBusy = errors.New("requests are still in progress")

// Freeze commits everything that the volume has buffered, returns its delegations, and describes what
// remains. handles must hold all files that are to stay open. No call may be in progress or begin until
// thaw or [Volume.Abandon] is called, which must happen before the session expires. After an error the
// volume remains usable.
func (v *Volume) Freeze(ctx context.Context, handles map[uint64]*Handle) (_ *State, thaw func(), err error) {
	s, err := v.ensureSession(ctx)
	if err != nil {
		return nil, nil, err
	}
	if err := s.commitAll(ctx, handles); err != nil {
		return nil, nil, err
	}
	thaw, err = s.Freeze(ctx)
	if err != nil {
		return nil, nil, err
	}
	for {
		state, err := s.describe(handles)
		if err == nil {
			return state, thaw, nil
		}
		if err != errBusy || !backoff.Sleep(ctx, time.Millisecond) {
			thaw()
			return nil, nil, err
		}
	}
}

// RemainingLease returns for how long the session of a frozen volume cannot expire.
func (v *Volume) RemainingLease() time.Duration { return v.current.Load().RemainingLease() }

// commitAll leaves the session without buffered writes, queued operations and delegations.
func (s *sessionState) commitAll(ctx context.Context, handles map[uint64]*Handle) error {
	for !s.buffers.IsEmpty() {
		if err := s.buffers.Drain(ctx); err != nil {
			return err
		}
		if !backoff.Sleep(ctx, time.Millisecond) {
			return ctx.Err()
		}
	}
	for _, h := range handles {
		if err := h.Check(ctx); !route.IsDefinitive(err) {
			return err
		} else if err != nil || h.f != nil && (h.flushErrs.HasError() || h.f.Dirty.Losses() > h.seenLosses.Load()) {
			return fmt.Errorf("inode %d: %w", h.Ino(), ErrUnreported)
		}
	}
	s.lingering.release(nil)
	s.Dirs.ReturnAll()
	for _, w := range s.writers.all() {
		if !w.tryReturn() {
			return errors.New("an application is in the middle of a large append")
		}
		s.Queue.Add(w)
	}
	if err := s.locks.AwaitReclaim(ctx, s.Session); err != nil {
		return err
	}
	if err := s.locks.Recall(ctx, 0); err != nil {
		return err
	}
	return s.SendPending(ctx)
}

// tryReturn gives up the delegation with the next report, unless another client could then get between
// the parts of an append.
func (w *writer) tryReturn() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.split != nil && time.Since(w.lastUsed) < maxRecallDelay {
		return false
	}
	w.endSplitLocked()
	w.returned = max(w.returned, w.grant.ID)
	return true
}

// describe returns errBusy while background work may still change the result.
func (s *sessionState) describe(handles map[uint64]*Handle) (*State, error) {
	st := &State{Cluster: s.Cluster.ID(), LostFlushes: s.buffers.Unreported.Load()}
	ids := map[locks.File]uint64{}
	uses := map[*writer]int{}
	read := map[posix.Ino]bool{}
	for id, h := range handles {
		b := h.binding.Load()
		if b.s != s || s.Ended() {
			return nil, route.ErrSessionEnded
		}
		ids[h] = id
		uses[b.w]++
		read[h.Ino()] = read[h.Ino()] || b.w == nil
		st.Handles = append(st.Handles, h.describe(id))
	}
	var idle bool
	st.Session, idle = s.Describe(read)
	if !idle {
		return nil, errBusy
	}
	for _, w := range s.writers.all() {
		state, idle := s.writers.describe(w, uses[w])
		st.Writers = append(st.Writers, state)
		if !idle {
			return nil, errBusy
		}
	}
	owners, lost, idle := s.locks.Describe(ids)
	if lost != 0 {
		return nil, fmt.Errorf("inode %d: %w", lost, ErrUnreported)
	} else if !idle {
		return nil, errBusy
	}
	st.Owners = owners
	return st, nil
}

func (h *Handle) describe(id uint64) handleState {
	b := h.binding.Load()
	st := handleState{ID: id, Attr: h.attr, Cred: codec.Append(nil, h.cred), Flag: h.flag, Top: h.account.Top}
	st.Writer = b.w != nil
	st.Borrowed = b.borrowed
	st.UID, _ = h.account.ID.UID()
	if f := h.f; f != nil {
		if w := b.w; w != nil { // an older response may have lowered the size, which bounds the unsynced writes
			w.mu.Lock()
			f.size.extend(w.size, w.grant.Generation)
			w.mu.Unlock()
		}
		st.Layout = f.Layout()
		st.Changes = f.changes.Load()
		st.Size, st.Generation = f.size.get()
		st.Writing = f.writing.Load()
		st.Setid = f.setid.Load()
		st.HasCaps = f.hasCaps.Load()
		if since, dirty := f.Dirty.Since(); dirty {
			st.DirtySince = since
		}
	}
	return st
}

// describe also reports whether nothing but the given number of handles uses w.
func (t *writerTable) describe(w *writer, handles int) (_ writerState, idle bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	clean := w.isClean()
	w.mu.Lock()
	defer w.mu.Unlock()
	st := writerState{Ino: w.ino, Layout: w.layout, Replicas: w.replicas, Refs: w.refs, Closes: w.closes}
	return st, clean && handles > 0 && w.handles == handles && w.active == 0 && !w.flushing.Load()
}

// Abandon disconnects a frozen volume without ending its session. It does not wait for the recalls in
// progress, which may depend on the successor. The caller must not call Close.
func (v *Volume) Abandon() {
	v.env.Closing.Store(true)
	v.tasks.Stop()
	_ = v.Cluster.RPC.Close()
}

// Restore rebuilds the handles that another process has passed to [Volume.Freeze], in a volume that has
// no session yet. They may be used after start, which must wait until that process has given up the
// session. Until then, Close leaves the session alone.
func (v *Volume) Restore(st *State) (handles map[uint64]*Handle, start func(), err error) {
	if id := v.Cluster.ID(); id != st.Cluster {
		return nil, nil, fmt.Errorf("the mount belongs to cluster %s, but its servers now belong to %s", st.Cluster, id)
	}
	s := v.newSession(st.Session.ID)
	adoptLosses := s.Restore(&st.Session)
	for _, saved := range st.Writers {
		w := s.writers.insertLocked(saved.Ino, saved.Layout)
		w.replicas = saved.Replicas
		w.refs = saved.Refs
		w.closes = saved.Closes
	}
	handles = map[uint64]*Handle{}
	for _, saved := range st.Handles {
		if saved.Writer && s.writers.open[saved.Attr.Ino] == nil {
			return nil, nil, fmt.Errorf("open file %d has no writer", saved.ID)
		}
		cred := &posix.Cred{}
		if err := codec.Decode(saved.Cred, cred); err != nil {
			return nil, nil, fmt.Errorf("read the user of open file %d: %w", saved.ID, err)
		}
		handles[saved.ID] = v.restoreHandle(s, &saved, cred)
	}
	for _, saved := range st.Owners {
		h := handles[saved.Handle]
		if h == nil {
			return nil, nil, fmt.Errorf("a lock belongs to the unknown open file %d", saved.Handle)
		}
		v.locks.Restore(&saved, h, s.ID)
	}
	return handles, func() {
		v.buffers.Unreported.Store(st.LostFlushes)
		adoptLosses()
		v.current.Store(s)
		s.Start()
	}, nil
}

func (v *Volume) restoreHandle(s *sessionState, st *handleState, cred *posix.Cred) *Handle {
	acct := v.Usage.Get(st.UID, st.Top)
	h := &Handle{sessions: v.sessions, attr: st.Attr, opener: opener{cred: cred}, flag: st.Flag, account: acct}
	b := &binding{s: s, borrowed: st.Borrowed}
	h.binding.Store(b)
	if st.Writer {
		b.w = s.writers.open[h.Ino()]
		b.w.handles++
	} else {
		s.Opens.AddLocal(h.Ino())
	}
	if !st.Attr.Mode.IsRegular() {
		return h
	}
	// This marks all of the file as unsynced, so the next fsync covers the predecessor's writes.
	h.attach(st.Layout,
		&posix.Attr{Ino: h.Ino(), Size: st.Size, Generation: st.Generation, Writing: st.Writing})
	h.f.setid.Store(st.Setid)
	h.f.hasCaps.Store(st.HasCaps)
	h.f.changes.Store(st.Changes)
	if st.DirtySince != 0 {
		h.f.Dirty.SetSince(st.DirtySince)
	}
	return h
}

// State describes a frozen volume. It is part of the hand-over format of package fusefs.
type State struct {
	Cluster     string
	Session     session.State
	LostFlushes int64 // that no call has reported

	Writers []writerState
	Handles []handleState
	Owners  []locks.OwnerState
}

// writerState is a writer without a delegation.
type writerState struct {
	Ino      posix.Ino
	Layout   placement.Layout
	Replicas uint8
	Refs     int
	Closes   uint32
}

// handleState is a Handle with its binding, its account and its inode.
type handleState struct {
	ID               uint64
	Attr             posix.Attr
	Cred             []byte // encoded, because it has unexported fields
	Flag             int
	UID              uint32
	Top              string
	Writer, Borrowed bool

	Layout                  placement.Layout
	Size                    int64
	Generation, Changes     uint64
	Writing, Setid, HasCaps bool
	DirtySince              placement.Epoch // 0 if everything is synced
}
