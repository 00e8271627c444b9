package volume

import (
	"context"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/internal/volume/wait"
	"github.com/benchfs/benchfs/rpc/wire"
)

// sessionSlot holds the current session. Sessions are opened on demand, initially and after expiry.
type sessionSlot struct {
	session.Env
	current atomic.Pointer[sessionState]
	open    chan struct{} // semaphore: one goroutine opens a session at a time
}

// sessionState is a session together with the files that are open in it. It implements [session.Writers].
type sessionState struct {
	*session.Session
	v       *Volume
	writers writerTable

	// Only mounts use these.
	lingering  lingerTable
	small      smallFiles
	emptyFiles atomic.Int32 // created in a row and closed without a write
}

func (v *Volume) newSession(id uint64) *sessionState {
	s := &sessionState{v: v}
	s.writers.open, s.small.files = map[posix.Ino]*writer{}, map[posix.Ino]*smallFile{}
	s.lingering.timers = map[*writer]*time.Timer{}
	s.Session = session.New(&v.session.Env, id, s)
	return s
}

// start makes s the current session.
func (s *sessionState) start() {
	s.v.session.current.Store(s)
	s.Start()
}

// ensureSession returns the current session, opening one if necessary.
func (v *Volume) ensureSession(ctx context.Context) (*sessionState, error) {
	if s := v.session.current.Load(); s != nil && !s.Ended() {
		return s, nil
	}
	select {
	case v.session.open <- struct{}{}:
		defer func() { <-v.session.open }()
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-v.tasks.Ctx.Done():
		return nil, ErrClosed
	}
	if s := v.session.current.Load(); s != nil && !s.Ended() {
		return s, nil // another goroutine opened it
	}
	e := &command.Entry{Cmd: &command.SessionOpen{Client: clientName(), Host: localHost()}}
	res, err := route.CallLeader(ctx, v.Cluster, wire.Mutate(command.KindSessionOpen), e)
	if err != nil {
		return nil, err
	}
	s := v.newSession(res.Session)
	v.locks.StartReclaim(s.Session)
	s.start()
	return s, nil
}

// withSession calls fn with the current session, and again with a new one if that had already
// ended.
func (v *Volume) withSession(ctx context.Context, fn func(*sessionState) error) error {
	for {
		s, err := v.ensureSession(ctx)
		if err != nil {
			return err
		}
		// Deliberately not errors.Is: a wrapped error means that the mutation may have been
		// applied.
		if err = fn(s); err != route.ErrSessionEnded {
			return err
		}
	}
}

// Mutate applies a metadata command as cred. Retries are deduplicated, so it is applied at most
// once. POSIX errors are returned as syscall.Errno. After a context error or ErrUnavailable, the
// outcome is unknown.
func (v *Volume) Mutate(ctx context.Context, cred *posix.Cred, cmd command.Command) (res command.Result, err error) {
	b, err := v.Usage.Find(ctx, cred, command.Paths(cmd)[0]).Begin(ctx, 0)
	if err != nil {
		return res, err
	}
	defer func() { b.End(0, 0, err) }()
	if err := flushForSetMtime(ctx, v.buffers, cmd); err != nil {
		return res, err
	}
	err = v.withSession(ctx, func(s *sessionState) error {
		if err := v.locks.Check(ctx, s.Session, nil); err != nil {
			return err
		}
		if res, err = s.mutateWithAttr(ctx, cred, cmd); err == nil && session.OpensHandle(cmd) {
			s.CloseUnused(res)
		}
		return err
	})
	return res, err
}

// mutateWithAttr is mutate for callers that return the resulting attributes to the application. It
// makes them consistent with this client's unreported state.
func (s *sessionState) mutateWithAttr(ctx context.Context, cred *posix.Cred, cmd command.Command) (command.Result, error) {
	start := s.writers.clock.Load()
	res, err := s.Mutate(ctx, cred, cmd)
	if err != nil {
		return res, err
	}
	s.v.inodes.applyCommand(cmd, &res.Attr)
	if c, ok := cmd.(*command.SetAttr); ok {
		w, _ := s.writers.find(res.Attr.Ino, start)
		if w != nil && c.Mask&(command.SetMtime|command.SetMtimeNow) != 0 {
			w.recordSetMtime(&res.Attr)
		}
		if w != nil && c.Mask&command.SetSize != 0 {
			w.setOverQuota(res.OverQuota)
		}
	}
	if _, ok := s.overlay(&res.Attr, start); !ok {
		if a, err := s.v.Getattr(ctx, res.Attr.Ino); err == nil {
			res.Attr = a
		}
	}
	return res, nil
}

// CloseUnused implements [session.Writers].
func (s *sessionState) CloseUnused(res command.Result) {
	if res.Attr.Mode.IsRegular() {
		s.Stream.Start()
		res.Grant = command.Grant{} // it may be outdated by now
		(&binding{s: s, w: s.writers.add(s, &res, 0)}).close(res.Attr.Ino)
	}
}

// endSession commits queued operations and reports, and then closes the session.
func (v *Volume) endSession() error {
	v.session.Closing.Store(true)
	s := v.session.current.Load()
	if s == nil || s.Ended() {
		return nil
	}
	s.lingering.release(nil)
	s.queueUnreported()
	return s.End()
}

// ServeRecall implements [session.Writers].
func (s *sessionState) ServeRecall(ctx context.Context, r *wire.Revocation) error {
	if w, _ := s.writers.find(r.Ino, 0); w != nil {
		return w.serveRecall(ctx, r)
	}
	return nil
}

// queueUnreported queues a report for every file with unreported writes or closes.
func (s *sessionState) queueUnreported() {
	s.Queue.ReleaseDeferred()
	for _, w := range s.writers.all() {
		if !w.isClean() {
			s.Queue.Add(w)
		}
	}
}

// FlushAborts implements [session.Writers].
func (s *sessionState) FlushAborts(ctx context.Context) error {
	n, flushed := s.writers.aborts.Load(), s.writers.abortsFlushed.Load()
	if n == flushed {
		return nil
	}
	for _, w := range s.writers.all() {
		if err := w.finishAbort(ctx); err != nil {
			return err
		}
	}
	s.writers.abortsFlushed.CompareAndSwap(flushed, n) // if that fails, the next call only looks again
	return nil
}

// awaitSession returns a session that has reclaimed its locks. It fails only with ErrClosed.
func (v *Volume) awaitSession() (*session.Session, error) {
	for !v.session.Closing.Load() {
		if s, err := v.ensureSession(v.tasks.Ctx); err == nil {
			<-s.Reclaimed
			return s.Session, nil
		}
		_ = wait.Sleep(v.tasks.Ctx, route.MaxBackoff)
	}
	return nil, ErrClosed
}
