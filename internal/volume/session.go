package volume

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// sessions holds the current session: the first change opens one, and the first after its end opens the next.
type sessions struct {
	current atomic.Pointer[session]
	open    chan struct{} // holds a token while someone opens one
}

// session is this client's life as the cluster sees it. It numbers the changes, so that one which is sent again because its
// answer was lost does not act twice, and it keeps the files that are open.
type session struct {
	v        *Volume
	id       uint64
	seqs     window
	holds    holds
	reports  reports
	reads    reads
	promises promises
	over     atomic.Bool
	ctx      context.Context // ends with the session
	end      context.CancelFunc

	opened   time.Time
	lease    atomic.Int64  // until when the session lives for certain, in nanoseconds after opened
	renewing chan struct{} // holds a token while the lease is being renewed
	term     uint64        // the leader's, as the last renewal told; used by whoever has the token
}

// errEnded is what calls on files of a session that has ended return.
var errEnded = fmt.Errorf("session ended: %w", syscall.ESTALE)

// needSession returns the current session, or opens one.
func (v *Volume) needSession(ctx context.Context) (*session, error) {
	if s := v.session.current.Load(); s != nil && !s.over.Load() {
		return s, nil
	}
	select {
	case v.session.open <- struct{}{}:
		defer func() { <-v.session.open }()
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-v.ctx.Done():
		return nil, ErrClosed
	}
	if s := v.session.current.Load(); s != nil && !s.over.Load() {
		return s, nil // opened by the one we waited for
	}
	e := &command.Entry{Cmd: &command.SessionOpen{Client: clientName()}}
	res, err := CallLeader(ctx, v, wire.Mutate(command.KindSessionOpen), e)
	if err != nil {
		return nil, err
	}
	s := &session{v: v, id: res.Session, opened: time.Now(), holds: newHolds(), reports: newReports(), renewing: make(chan struct{}, 1)}
	s.lease.Store(int64(firstLease))
	s.ctx, s.end = context.WithCancel(v.ctx)
	v.session.current.Store(s)
	v.start(s.keep)
	v.start(s.report)
	v.start(s.keepTelling)
	return s, nil
}

// inSession calls fn with the current session, and with the next one when that proves to have ended before.
func (v *Volume) inSession(ctx context.Context, fn func(*session) error) error {
	for {
		s, err := v.needSession(ctx)
		if err != nil {
			return err
		}
		if err = fn(s); err != errEnded { // wrapped, it says that the change may have happened
			return err
		}
	}
}

// Mutate carries out one change of the metadata as cred, exactly once, however often it must be sent. A POSIX answer is
// returned as a syscall.Errno. When ctx or the time for attempts ends first, the change may or may not have happened.
func (v *Volume) Mutate(ctx context.Context, cred *posix.Cred, cmd command.Command) (res command.Result, err error) {
	b, err := v.begin(ctx, v.payer(ctx, cred, command.Files(cmd)[0]), 0)
	if err != nil {
		return res, err
	}
	defer func() { b.end(0, 0, err) }()
	b.locate(cmd)
	err = v.inSession(ctx, func(s *session) error {
		res, err = s.change(ctx, cred, cmd)
		return err
	})
	if c, ok := cmd.(*command.SetAttr); ok && err == nil && c.Mask&command.SetSize != 0 {
		v.inodes.cut(c.Size, &res.Attr)
	}
	return res, err
}

// change is mutate for a caller who shows the resulting attributes to programs.
func (s *session) change(ctx context.Context, cred *posix.Cred, cmd command.Command) (command.Result, error) {
	asked := posix.TimeOf(time.Now())
	res, err := s.mutate(ctx, cred, cmd)
	if err == nil {
		s.v.inodes.set(cmd, &res.Attr)
	}
	if err == nil && !s.v.lasts(ctx, &res.Attr, asked) {
		if a, err := s.v.Getattr(ctx, res.Attr.Ino); err == nil {
			res.Attr = a
		}
	}
	s.reads.show(&res.Attr)
	return res, err
}

func (s *session) mutate(ctx context.Context, cred *posix.Cred, cmd command.Command) (command.Result, error) {
	return s.mutateFor(ctx, s.v.cfg.Timeout, cred, cmd)
}

// mutateFor is Mutate within s and a time for attempts. It returns errEnded when the session had ended before.
func (s *session) mutateFor(ctx context.Context, timeout time.Duration, cred *posix.Cred, cmd command.Command) (command.Result, error) {
	if s.over.Load() {
		return command.Result{}, errEnded
	}
	switch cmd.(type) {
	case *command.CreateMany:
	case *command.Report:
		s.promises.awaitAll()
	default:
		files := command.Files(cmd)
		s.promises.await(files...)
		s.promises.changing(files)
		defer s.promises.changing(files)
	}
	r := newRetry(timeout)
	seq, acked := s.seqs.take()
	e := &command.Entry{Header: command.Header{Session: s.id, Seq: seq, Acked: acked, Cred: *cred}, Cmd: cmd}
	res, err := s.send(ctx, &r, e)
	if k := cmd.Kind(); k != command.KindAccessed && k != command.KindLock {
		s.v.leases.own.Add(1)
	}
	if opensHandle(cmd) && !isAnswer(err) {
		s.v.start(func() { s.undoOpen(e) })
		return res, err
	}
	s.seqs.finish(seq)
	return res, err
}

// send repeats e until it is answered, ctx ends, or r has no more time.
func (s *session) send(ctx context.Context, r *retry, e *command.Entry) (command.Result, error) {
	for {
		res, err := ask(ctx, s.v, r, wire.Mutate(e.Cmd.Kind()), e)
		if err == nil && res.Errno == 0 {
			return *res, nil
		}
		if err == nil {
			err = res.Errno
		}
		switch {
		case IsErrno(err, syscall.EAGAIN) && isAnswer(err): // too many results are kept for this client
			if err := r.wait(ctx, err); err != nil {
				return command.Result{}, err
			}
			e.Acked = s.seqs.upTo()
			continue
		case IsErrno(err, syscall.ESTALE) && !s.alive(ctx):
			if r.tries == 1 {
				return command.Result{}, errEnded
			}
			return command.Result{}, &unavailable{errEnded} // an earlier attempt may have been carried out
		}
		return command.Result{}, ToErrno(err)
	}
}

// window gives out the numbers of a session's changes and knows up to which all answers are here.
type window struct {
	mu    sync.Mutex
	last  uint64              // given out
	acked uint64              // finished, with all before it
	ahead map[uint64]struct{} // finished, but one before is not
}

func (w *window) take() (seq, acked uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.last++
	return w.last, w.acked
}

// upTo returns the number up to which all answers are here.
func (w *window) upTo() uint64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.acked
}

func (w *window) finish(seq uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if seq != w.acked+1 {
		if w.ahead == nil {
			w.ahead = map[uint64]struct{}{}
		}
		w.ahead[seq] = struct{}{}
		return
	}
	for w.acked++; ; w.acked++ {
		if _, ok := w.ahead[w.acked+1]; !ok {
			return
		}
		delete(w.ahead, w.acked+1)
	}
}

// opensHandle reports whether cmd makes the session a writer of a file.
func opensHandle(cmd command.Command) bool {
	switch c := cmd.(type) {
	case *command.Create:
		return c.Write
	case *command.OpenWrite:
		return true
	}
	return false
}

// undoOpen learns what became of a command whose caller has gone, and gives back the handle that it may have opened.
func (s *session) undoOpen(e *command.Entry) {
	r := newRetry(forever)
	res, err := s.send(s.ctx, &r, e)
	s.seqs.finish(e.Seq)
	if err == nil {
		s.reports.add(command.Written{Ino: res.Attr.Ino, Close: true})
	}
}

const (
	tick       = time.Second // how often a session looks whether there is something to tell the leader
	firstLease = 5 * tick    // taken for certain before the first renewal tells the lease's length
)

// keep renews the session's lease until the session ends.
func (s *session) keep() {
	t := time.NewTicker(tick)
	defer t.Stop()
	due := time.Now().Add(tick) // the next renewal; a lease lasts longer, and many clients are gone by then
	for {
		if now := time.Now(); now.After(due) || s.holds.pending() || s.v.uses.pending() {
			ttl, err := s.renew(s.ctx)
			switch {
			case s.ctx.Err() != nil:
				return
			case err != nil:
				s.v.log.Warn("session not renewed", zap.Uint64("session", s.id), zap.Error(err))
			default:
				due = now.Add(ttl / 3)
			}
		}
		select {
		case <-t.C:
		case <-s.ctx.Done():
			return
		}
	}
}

// alive asks whether the cluster still knows the session, after an answer that may also be about an inode. While that
// cannot be told, it is taken to live.
func (s *session) alive(ctx context.Context) bool {
	r := newRetry(s.v.cfg.Timeout)
	seq, acked := s.seqs.take()
	defer s.seqs.finish(seq)
	nothing := &command.Entry{Header: command.Header{Session: s.id, Seq: seq, Acked: acked}, Cmd: &command.Report{}}
	res, err := ask(ctx, s.v, &r, wire.Mutate(command.KindReport), nothing)
	if IsErrno(err, syscall.ESTALE) || err == nil && res.Errno == syscall.ESTALE {
		s.finish()
	}
	return !s.over.Load()
}

// leased returns nil as long as the cluster cannot have ended the session. A client that was cut off, or did not run for a
// while, has to ask first: nobody would learn of what it writes to a file that it no longer has open.
func (s *session) leased(ctx context.Context) error {
	if s.over.Load() {
		return errEnded
	}
	if time.Since(s.opened) < time.Duration(s.lease.Load()) {
		return nil
	}
	_, err := s.renew(ctx)
	return err
}

// renew tells the leader that the client lives and what it holds open; a leader that is new is told everything. It returns
// errEnded when the cluster has ended the session.
func (s *session) renew(ctx context.Context) (ttl time.Duration, err error) {
	select {
	case s.renewing <- struct{}{}:
		defer func() { <-s.renewing }()
	case <-ctx.Done():
		return 0, ctx.Err()
	}
	for {
		begun := time.Since(s.opened)
		opened, closed := s.holds.take()
		uses, giveBack := s.v.uses.take()
		caches, giveBackCaches := s.v.caches.take()
		req := &wire.KeepAliveRequest{Session: s.id, Term: s.term, Opened: opened, Closed: closed, Uses: uses, Caches: caches}
		r, err := CallLeader(ctx, s.v, wire.KeepAlive, req)
		if err != nil {
			giveBack()
			giveBackCaches()
		}
		s.holds.told(opened, closed, err == nil)
		switch late := begun > time.Duration(s.lease.Load()); {
		case IsErrno(err, syscall.ESTALE):
			s.finish()
			return 0, errEnded
		case err != nil:
			return 0, err
		case late && !s.alive(ctx):
			return 0, errEnded
		}
		if s.v.uses.hear(r.Limits, uses) {
			s.reports.add(s.v.inodes.grown()...)
		}
		s.v.expect(r.Epoch)
		ttl = time.Duration(r.TTLMs) * time.Millisecond
		s.lease.Store(int64(begun + ttl))
		if r.Term == s.term {
			return ttl, nil
		}
		s.term = r.Term
		s.holds.repeat()
	}
}

// finish makes every call on the session's files fail, because the cluster has ended it.
func (s *session) finish() {
	if !s.over.Swap(true) {
		s.v.log.Warn("session ended by the cluster", zap.Uint64("session", s.id))
	}
	s.end()
}

// endSession reports what is left and says good-bye.
func (v *Volume) endSession(ctx context.Context) error {
	s := v.session.current.Load()
	if s == nil || s.over.Load() {
		return nil
	}
	s.promises.awaitAll()
	err := s.awaitReports(ctx)
	if err == nil {
		err = s.tellReads(ctx)
	}
	if err == nil {
		_, err = s.renew(ctx) // with what it was used for
	}
	if err == nil {
		seq, acked := s.seqs.take()
		e := &command.Entry{Header: command.Header{Session: s.id, Seq: seq, Acked: acked}, Cmd: &command.SessionEnd{Sessions: []uint64{s.id}}}
		if _, err = CallLeader(ctx, v, wire.Mutate(command.KindSessionEnd), e); IsErrno(err, syscall.ESTALE) {
			err = nil // it was ended by an attempt whose answer was lost
		}
	}
	s.over.Store(true)
	s.end()
	if err != nil {
		return fmt.Errorf("end session: %w", err) // the cluster does it when the lease is over
	}
	return nil
}
