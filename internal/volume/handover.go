package volume

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/locks"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/internal/volume/wait"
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
	if thaw, err = s.Freeze(ctx); err != nil {
		return nil, nil, err
	}
	for {
		state, err := s.describe(handles)
		if err == nil {
			return state, thaw, nil
		}
		if err != errBusy || wait.Sleep(ctx, time.Millisecond) != nil {
			thaw()
			return nil, nil, err
		}
	}
}

// RemainingLease returns for how long the session of a frozen volume cannot expire.
func (v *Volume) RemainingLease() time.Duration { return v.session.current.Load().RemainingLease() }

// commitAll leaves the session without buffered writes, queued operations and delegations.
func (s *sessionState) commitAll(ctx context.Context, handles map[uint64]*Handle) error {
	for !s.buffers.IsEmpty() {
		if err := s.buffers.Drain(ctx); err != nil {
			return err
		}
		if err := wait.Sleep(ctx, time.Millisecond); err != nil {
			return err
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
	st := &State{cluster: s.Cluster.ID(), lostFlushes: s.buffers.Unreported.Load()}
	ids, uses, read := map[locks.File]uint64{}, map[*writer]int{}, map[posix.Ino]bool{}
	for id, h := range handles {
		b := h.binding.Load()
		if b.s != s || s.Ended() {
			return nil, route.ErrSessionEnded
		}
		ids[h] = id
		uses[b.w]++
		read[h.Ino()] = read[h.Ino()] || b.w == nil
		st.handles = append(st.handles, h.describe(id))
	}
	var idle bool
	if st.session, idle = s.Describe(read); !idle {
		return nil, errBusy
	}
	for _, w := range s.writers.all() {
		state, idle := s.writers.describe(w, uses[w])
		if st.writers = append(st.writers, state); !idle {
			return nil, errBusy
		}
	}
	owners, lost, idle := s.locks.Describe(ids)
	if lost != 0 {
		return nil, fmt.Errorf("inode %d: %w", lost, ErrUnreported)
	} else if !idle {
		return nil, errBusy
	}
	st.owners = owners
	return st, nil
}

func (h *Handle) describe(id uint64) handleState {
	b := h.binding.Load()
	st := handleState{id: id, attr: h.attr, cred: *h.cred, flag: h.flag, top: h.account.Top}
	st.writer, st.borrowed = b.w != nil, b.borrowed
	st.uid, _ = h.account.ID.UID()
	if f := h.f; f != nil {
		if w := b.w; w != nil { // an older response may have lowered the size, which bounds the unsynced writes
			w.mu.Lock()
			f.size.extend(w.size, w.grant.Generation)
			w.mu.Unlock()
		}
		st.layout, st.changes = f.Layout(), f.changes.Load()
		st.size, st.generation = f.size.get()
		st.writing, st.setid, st.hasCaps = f.writing.Load(), f.setid.Load(), f.hasCaps.Load()
		if since, dirty := f.Dirty.Since(); dirty {
			st.dirtySince = since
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
	st := writerState{ino: w.ino, layout: w.layout, replicas: w.replicas, refs: w.refs, closes: w.closes}
	return st, clean && handles > 0 && w.handles == handles && w.active == 0 && !w.flushing.Load()
}

// Abandon disconnects a frozen volume without ending its session. It does not wait for the recalls in
// progress, which may depend on the successor. The caller must not call Close.
func (v *Volume) Abandon() {
	v.session.Closing.Store(true)
	v.tasks.Stop()
	_ = v.Cluster.RPC.Close()
}

// Restore rebuilds the handles that another process has passed to [Volume.Freeze], in a volume that has
// no session yet. They may be used after start, which must wait until that process has given up the
// session. Until then, Close leaves the session alone.
func (v *Volume) Restore(st *State) (handles map[uint64]*Handle, start func(), err error) {
	if id := v.Cluster.ID(); id != st.cluster {
		return nil, nil, fmt.Errorf("the mount belongs to cluster %s, but its servers now belong to %s", st.cluster, id)
	}
	s := v.newSession(st.session.ID)
	adoptLosses := s.Restore(&st.session)
	for _, saved := range st.writers {
		w := s.writers.insertLocked(saved.ino, saved.layout)
		w.replicas, w.refs, w.closes = saved.replicas, saved.refs, saved.closes
	}
	handles = map[uint64]*Handle{}
	for _, saved := range st.handles {
		if saved.writer && s.writers.open[saved.attr.Ino] == nil {
			return nil, nil, fmt.Errorf("open file %d has no writer", saved.id)
		}
		handles[saved.id] = v.restoreHandle(s, &saved)
	}
	for _, saved := range st.owners {
		h := handles[saved.Handle]
		if h == nil {
			return nil, nil, fmt.Errorf("a lock belongs to the unknown open file %d", saved.Handle)
		}
		v.locks.Restore(&saved, h, s.ID)
	}
	return handles, func() {
		v.buffers.Unreported.Store(st.lostFlushes)
		adoptLosses()
		v.session.current.Store(s)
		s.Start()
	}, nil
}

func (v *Volume) restoreHandle(s *sessionState, st *handleState) *Handle {
	acct := v.Usage.Get(st.uid, st.top)
	h := &Handle{v: v, attr: st.attr, opener: opener{cred: new(st.cred)}, flag: st.flag, account: acct}
	b := &binding{s: s, borrowed: st.borrowed}
	if h.binding.Store(b); st.writer {
		b.w = s.writers.open[h.Ino()]
		b.w.handles++
	} else {
		s.Opens.AddLocal(h.Ino())
	}
	if !st.attr.Mode.IsRegular() {
		return h
	}
	// This marks all of the file as unsynced, so the next fsync covers the predecessor's writes.
	h.attach(st.layout,
		&posix.Attr{Ino: h.Ino(), Size: st.size, Generation: st.generation, Writing: st.writing})
	h.f.setid.Store(st.setid)
	h.f.hasCaps.Store(st.hasCaps)
	h.f.changes.Store(st.changes)
	if st.dirtySince != 0 {
		h.f.Dirty.SetSince(st.dirtySince)
	}
	return h
}

// State describes a frozen volume. Its encoding is part of the hand-over format of package fusefs.
type State struct {
	cluster     string
	session     session.State
	lostFlushes int64 // that no call has reported

	writers []writerState
	handles []handleState
	owners  []locks.OwnerState
}

// Code implements [codec.Message].
func (s *State) Code(c *codec.Coder) {
	c.String(&s.cluster)
	s.session.Code(c)
	codec.Int(c, &s.lostFlushes)
	codec.Messages(c, &s.writers)
	codec.Messages(c, &s.handles)
	codec.Messages(c, &s.owners)
}

// writerState is a writer without a delegation.
type writerState struct {
	ino      posix.Ino
	layout   placement.Layout
	replicas uint8
	refs     int
	closes   uint32
}

func (s *writerState) Code(c *codec.Coder) {
	codec.Uint(c, &s.ino)
	s.layout.Code(c)
	codec.Uint(c, &s.replicas)
	codec.Int(c, &s.refs)
	codec.Uint(c, &s.closes)
}

// handleState is a Handle with its binding, its account and its inode.
type handleState struct {
	id               uint64
	attr             posix.Attr
	cred             posix.Cred
	flag             int
	uid              uint32
	top              string
	writer, borrowed bool

	layout                  placement.Layout
	size                    int64
	generation, changes     uint64
	writing, setid, hasCaps bool
	dirtySince              placement.Epoch // 0 if everything is synced
}

func (s *handleState) Code(c *codec.Coder) {
	codec.Uint(c, &s.id)
	s.attr.Code(c)
	s.cred.Code(c)
	codec.Int(c, &s.flag)
	codec.Uint(c, &s.uid)
	c.String(&s.top)
	c.Bits(&s.writer, &s.borrowed, &s.writing, &s.setid, &s.hasCaps)
	s.layout.Code(c)
	codec.Int(c, &s.size)
	codec.Uint(c, &s.generation)
	codec.Uint(c, &s.changes)
	codec.Uint(c, &s.dirtySince)
}
