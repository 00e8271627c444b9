package volume

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Open opens a file like open(2). flag combines the O_ constants of package os or syscall; mode and
// umask apply if the file is created. A directory can be opened read-only to keep it alive. Special
// files return ENXIO. The handle retains cred, and the caller must close it.
func (v *Volume) Open(
	ctx context.Context, cred *posix.Cred, at command.At, flag int, mode, umask posix.Mode,
) (h *Handle, err error) {
	b, err := v.Usage.Find(ctx, cred, at).Begin(ctx, 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.End(0, 0, err) }()

	endQuery := v.inodes.beginSizeQuery(at)
	defer endQuery()

	// This runs again if the session turns out to have expired, so it starts with a fresh handle.
	err = v.withSession(ctx, func(s *sessionState) error {
		h = &Handle{sessions: v.sessions, cred: cred, flag: flag, account: b.Account}

		// These flags modify the file system, which a process that has lost a lock must not do.
		if flag&(os.O_CREATE|os.O_TRUNC) != 0 {
			if err := v.locks.Check(ctx, s.Session, nil); err != nil {
				return err
			}
		}

		// A writer is registered by a Raft commit, and a reader only in the leader's memory. O_TRUNC needs a writer
		// even with O_RDONLY, as on Linux. With O_DIRECTORY, nothing may be truncated, and openRead finds the right
		// error.
		switch access := flag & syscall.O_ACCMODE; {
		case flag&os.O_CREATE != 0 || h.isTmpfile():
			return h.create(ctx, s, at, mode, umask)
		case (access != os.O_RDONLY || flag&os.O_TRUNC != 0) && flag&syscall.O_DIRECTORY == 0:
			return h.openWrite(ctx, s, at)
		}
		return h.openRead(ctx, s, at)
	})
	if err != nil {
		return nil, err
	}
	return h, nil
}

// attach gives the handle of a regular file its inode. Earlier losses are not the handle's to report.
func (h *Handle) attach(layout placement.Layout, a *posix.Attr) {
	h.f = h.sessions.inodes.get(layout, a)
	if h.readable() {
		h.f.readers.Add(1)
	}
	h.seenLosses.Store(h.f.Dirty.Losses())
	h.flushErrs.Open(&h.f.flushErrs)
}

// isTmpfile reports whether O_TMPFILE is set. That flag consists of two bits.
func (h *Handle) isTmpfile() bool { return h.flag&unix.O_TMPFILE == unix.O_TMPFILE }

// minEmptyFiles is how many files in a row a mount must leave empty before it expects that of the next. Without a write
// delegation, others can stat a new file without a recall, but a write has to acquire one. The value is more than the
// odd lock or marker file. A wrong guess costs one commit.
const minEmptyFiles = 4

// create opens a file with O_CREAT or O_TMPFILE.
func (h *Handle) create(ctx context.Context, s *sessionState, at command.At, mode, umask posix.Mode) error {
	// As in Open, O_TRUNC needs a writer even with O_RDONLY. After a run of empty files we decline the initial
	// grant, so that others can stat this one without a recall.
	c := &command.Create{
		At: at, Mode: syscall.S_IFREG | mode.Perm(), Umask: umask,
		Exclusive: h.flag&os.O_EXCL != 0,
		NoFollow:  h.flag&syscall.O_NOFOLLOW != 0,
		Truncate:  h.flag&os.O_TRUNC != 0,
		Read:      h.readable(),
		Write:     h.writable() || h.flag&os.O_TRUNC != 0,
		Tmpfile:   h.isTmpfile(),
		NoGrant:   s.emptyFiles.Load() >= minEmptyFiles,
	}
	if c.Write {
		// A rank's output is best kept on its own host. Other clients, such as staging, write what all ranks will
		// read, and that should be spread.
		c.PreferLocal = s.Usage.Mount.Load()
		if !c.PreferLocal {
			return h.initWriter(ctx, s, c)
		}
		c.Prefix = s.prefixes.reserve()
		err := h.initWriter(ctx, s, c)
		var created *writer
		if h.created {
			created = h.binding.Load().w
		}
		s.prefixes.settle(c.Prefix, created)
		return err
	}

	if c.Exclusive || c.NoFollow {
		return h.createForReading(ctx, s, c)
	}

	// The file is created by a read-only open that may follow a symbolic link.
	res, err := s.mutateWithAttr(ctx, h.cred, c)
	if err != nil {
		return err
	}
	return h.openCreated(ctx, s, &res)
}

// openCreated opens the result of a Create for reading.
func (h *Handle) openCreated(ctx context.Context, s *sessionState, res *command.Result) error {
	h.created = res.Created

	// Create registers only writers, so a reader needs a separate open, by inode in case the name has changed. If
	// the session expires in between, the bare error would make withSession start over, and O_EXCL would then fail
	// on the file that we have just created.
	err := h.openRead(ctx, s, command.At{Dir: res.Attr.Ino})
	if err == route.ErrSessionEnded {
		err = route.Unavailable(err)
	}
	return err
}

// createForReading is create for a read-only handle, if the name itself is to be opened. Unlike a create followed by an
// open, it succeeds even if another client removes the name in between, as happens to lock files.
func (h *Handle) createForReading(ctx context.Context, s *sessionState, c *command.Create) error {
	for {
		// The state machine knows only of writers, so we register as one until the file is pinned for reading.
		exclusive := *c
		exclusive.Exclusive = true
		exclusive.Write = true
		exclusive.NoGrant = true
		res, err := s.mutateWithAttr(ctx, h.cred, &exclusive)
		if err == nil {
			defer s.CloseUnused(res)
			return h.openCreated(ctx, s, &res)
		}
		if c.Exclusive || !IsErrno(err, syscall.EEXIST) {
			return err
		}

		// If the existing file is gone again, another client has made progress, and we start over.
		if err := h.openRead(ctx, s, c.At); !IsErrno(err, syscall.ENOENT) {
			return err
		}
	}
}

func (h *Handle) openWrite(ctx context.Context, s *sessionState, at command.At) error {
	noFollow := h.flag&syscall.O_NOFOLLOW != 0
	c := command.OpenWrite{At: at, NoFollow: noFollow, Read: h.readable(), Truncate: h.flag&os.O_TRUNC != 0}
	err := h.initWriter(ctx, s, new(c))

	// Only an ESTALE for an open by inode gets a second attempt. ErrSessionEnded matches ESTALE too, and is left to
	// withSession.
	if at.Path != "" || !IsErrno(err, syscall.ESTALE) || err == route.ErrSessionEnded {
		return err
	}

	// The leader refuses to open an unlinked inode for writing, as through /proc/PID/fd, because its state machine
	// does not know of readers and so cannot tell whether the chunks still exist. If we can pin the file as a
	// reader, they do, and will until the writer is registered.
	if _, pinErr := s.openReader(ctx, &wire.LookupRequest{At: at}); pinErr != nil {
		return err
	}
	defer s.Opens.Remove(at.Dir)
	c.Held = true
	return h.initWriter(ctx, s, &c)
}

// initWriter initializes h with a command that registers the session as a writer.
func (h *Handle) initWriter(ctx context.Context, s *sessionState, cmd command.Command) error {
	b, res, err := s.openWriter(ctx, h.cred, cmd)
	if err != nil {
		return err
	}
	h.binding.Store(b)
	h.attr = res.Attr
	h.created = res.Created
	h.attach(b.w.layout, &res.Attr)
	if res.HasCaps {
		h.f.hasCaps.Store(true)
	}

	// Counting a truncation as a change voids the readahead of other handles. See OpenCached for which files linger.
	switch {
	case res.Created:
	case h.flag&os.O_TRUNC != 0:
		h.f.changes.Add(1)
	default:
		s.lingering.recordOpen(b.w)
	}
	return nil
}

// fmodeExec is Linux's __FMODE_EXEC, the open flag set by execve(2).
const fmodeExec = 0x20

// openRead opens a file or directory without a Raft commit.
func (h *Handle) openRead(ctx context.Context, s *sessionState, at command.At) error {
	req := &wire.LookupRequest{
		At: at, NoFollow: h.flag&syscall.O_NOFOLLOW != 0,
		Cred: *h.cred, Access: posix.R,
	}
	if h.flag&os.O_CREATE != 0 && at.Path == "" {
		// Create has checked the access to an existing file, and a new one may be opened regardless of its mode.
		req.Access = 0
	}

	// execve(2) needs permission to execute, but not to read.
	if h.flag&fmodeExec != 0 {
		req.Access = posix.X
	}
	r, err := s.openReader(ctx, req)
	if err != nil {
		return err
	}

	// One RPC has resolved the path and pinned the inode, whatever its type. So the rules of open(2) for types are
	// applied here, and a refusal must undo the pin. A symbolic link gets this far only with O_NOFOLLOW.
	h.attr = r.Attr
	h.binding.Store(&binding{s: s})
	switch {
	case h.flag&syscall.O_DIRECTORY != 0 && !r.Attr.Mode.IsDir():
		err = syscall.ENOTDIR
	case r.Attr.Mode.IsRegular():
		h.attach(r.Layout, &r.Attr)
	case r.Attr.Mode.IsDir() && (h.writable() || h.flag&os.O_CREATE != 0):
		// With O_DIRECTORY, Open sends even a writable open here.
		err = syscall.EISDIR
	case r.Attr.Mode.IsSymlink():
		err = syscall.ELOOP
	case !r.Attr.Mode.IsDir():
		// A FIFO, socket or device has no data here. On a mount, the kernel opens those by itself.
		err = syscall.ENXIO
	}
	if err != nil {
		s.Opens.Remove(r.Attr.Ino)
	}
	return err
}

// OpenCached is like [Volume.Open] for an inode, without a request to the leader. It returns nil if the caller must use
// Open. cred need not have the supplementary groups.
//
// Many programs open files with O_RDWR only to read them. Such a handle therefore starts as a reader, and the
// caller must call [Handle.PrepareWrite] before each modification.
func (v *Volume) OpenCached(ctx context.Context, cred *posix.Cred, ino posix.Ino, flag int) *Handle {
	s := v.findCachingSession()
	h := &Handle{sessions: v.sessions, cred: cred, flag: flag}
	h.account = v.Usage.Find(ctx, cred, command.At{Dir: ino})

	// The leader does not take a restricted client's word that it has a file open, so that client must open it
	// there before it can be unlinked. A rate limit may have to delay the call.
	if s == nil || v.identity.IsRestricted() || h.account.IsLimited() {
		return nil
	}
	s.Revalidate(ctx)
	accounted := h.account.BeginUnlimited()
	start := s.writers.clock.Load()
	endQuery := v.inodes.beginSizeQuery(command.At{Dir: ino})
	defer endQuery()

	// A write must clear the file's capabilities, of which only the leader's response to an open informs the writer.
	if h.writable() {
		if _, caps, known := s.Cache.Xattr(ino, posix.XattrCapability); !known || caps != nil {
			return nil
		}
	}

	// A writable handle can borrow the registration of a writer that the session still has. Failing that, it can start
	// as a reader, which saves a commit unless a write follows. With O_WRONLY that is rare, and worthwhile only for a
	// touch whose other calls can be queued.
	b := &binding{s: s}
	truncates := flag&os.O_TRUNC != 0
	w, _ := s.writers.find(ino, 0)
	switch {
	case truncates && (w == nil || !locked(w, w.state.MayEmpty)):
		return nil
	case h.writable() && w != nil && locked(w, w.state.Borrow):
		b.w = w
		b.borrowed = true
	case truncates, h.writable() && flag&os.O_APPEND != 0, !h.readable() && !s.Cache.IsHeld(ino):
		return nil
	}

	// The open is recorded under the cache's lock. Another client's unlink must revoke the cached inode, so either
	// that comes first and we miss, or it finds our open, which the leader then learns before it can collect the
	// file.
	var in metacache.Inode
	ok := s.Cache.Open(ino, func(cached *metacache.Inode) bool {
		in = *cached
		if !h.mayOpen(&in.Attr) {
			return false
		}
		if b.w == nil {
			s.Opens.AddLocal(ino)
			if h.writable() {
				s.Opens.MarkWritable(ino)
			}
		}
		return true
	})

	// Beside other writers, only the mode and owner are cached. That is enough for a handle that cannot read, and the
	// borrowed writer keeps the file from being collected.
	if !ok && b.w != nil && !h.readable() {
		in, _, ok = s.Cache.LookupMode(command.At{Dir: ino})
		ok = ok && h.mayOpen(&in.Attr)
		h.lacksSize.Store(true)
	}

	// After a miss without a borrowed writer, we hold nothing. Any other failure must call b.close, which releases
	// the borrowed writer or else the local open.
	if !ok && b.w == nil {
		return nil
	}
	if _, current := s.overlay(&in.Attr, start); !ok || !current {
		b.close(ino)
		return nil
	}

	h.attr = in.Attr
	h.binding.Store(b)
	if in.Attr.Mode.IsRegular() {
		h.attach(in.Layout, &in.Attr)
	}

	if truncates {
		if !h.tryEmpty(ctx) {
			_ = h.Close() // cannot fail, since this is the first close
			return nil
		}
		h.attr.Size = 0
		h.attr.Blocks = 0
	}

	// A program that keeps reopening the file keeps its writer registered, so that the next open can borrow it too.
	// That excludes a file that is being rewritten, which a drain would take for half written as long as it is open.
	if b.w != nil && !truncates {
		s.lingering.recordOpen(b.w)
	}

	// Only a hit is counted. After a miss, Open counts the call.
	accounted.End(0, 0, nil)
	return h
}

// IsSoleWriter reports whether this client has the file open for writing, or has yet to commit its close, and
// knows of no other that does.
func (h *Handle) IsSoleWriter() bool {
	w, _ := h.binding.Load().s.writers.find(h.attr.Ino, 0)
	return w != nil && locked(w, func() bool { return w.state.IsSoleWriter(&h.attr) })
}

// MustPrepareWrite reports whether [Handle.PrepareWrite] has anything to do.
func (h *Handle) MustPrepareWrite() bool { return h.writable() && h.binding.Load().w == nil }

// PrepareWrite registers a handle for which [Handle.MustPrepareWrite] has returned true as a writer.
func (h *Handle) PrepareWrite(ctx context.Context) error {
	return h.withBinding(ctx, func(old *binding) error {
		if old.w != nil {
			return nil
		}

		// The open has checked the permissions, and a later chmod must not affect the handle, so we act as root.
		// Held lets this succeed for an unlinked file, which the handle has kept alive.
		next, res, err := old.s.openWriter(ctx, &posix.Cred{},
			&command.OpenWrite{At: command.At{Dir: h.attr.Ino}, Held: true})
		if err != nil {
			return err
		}

		// Writes consult the cached mode and capability flag to learn whether they must clear privileges, and both
		// may have changed since the open. For lingering, this is the handle's open for writing.
		h.f.updateAttr(&res.Attr)
		h.f.hasCaps.Store(res.HasCaps)
		old.s.lingering.recordOpen(next.w)

		// The lock was not held across the RPC, because Close must not block. If a close or another call has got in
		// first, our registration is surplus. Otherwise the reader's pin goes only now, so that the file was never
		// without one.
		h.rebind.Lock()
		defer h.rebind.Unlock()
		if h.closed.Load() || !h.binding.CompareAndSwap(old, next) {
			next.close(h.attr.Ino)
			return route.ErrSessionEnded // makes withBinding look again
		}
		old.close(h.attr.Ino)
		return nil
	})
}

// mayOpen reports whether the leader would certainly open an inode with these attributes.
func (h *Handle) mayOpen(a *posix.Attr) bool {
	var want posix.Mode
	switch {
	case h.flag&fmodeExec != 0:
		want = posix.X
	case h.readable():
		want = posix.R
	}
	if h.writable() {
		want |= posix.W
	}
	isPlain := a.Mode.IsRegular() && h.flag&syscall.O_DIRECTORY == 0 || a.Mode.IsDir() && !h.writable()
	return isPlain && h.cred.SurelyHasAccess(a, want)
}

// lingerTime is how long a file that is opened for writing repeatedly stays open on the leader. That saves a loop of
// "echo >> file" the commit of each open. The value is longer than a round of such a loop, but short, because other
// clients must recall the file's attributes meanwhile.
const lingerTime = 500 * time.Millisecond

// lingerTable keeps files that are opened for writing repeatedly open for lingerTime, so that [Volume.OpenCached] can
// open them again.
type lingerTable struct {
	mu     sync.Mutex
	recent [256]recentOpen         // by hash of the inode; the size is arbitrary, since a collision costs only a commit
	timers map[*writer]*time.Timer // each holds a reference to its writer
}

type recentOpen struct {
	ino posix.Ino
	at  time.Time
}

// recordOpen keeps the file of a mount open if it has been opened for writing a moment ago too. It must be called
// while the new handle of w is open.
func (t *lingerTable) recordOpen(w *writer) {
	if !w.s.IsCaching() {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	last := &t.recent[w.ino%posix.Ino(len(t.recent))]
	now := time.Now()
	repeated := last.ino == w.ino && now.Sub(last.at) < lingerTime
	*last = recentOpen{w.ino, now}
	if timer := t.timers[w]; timer != nil {
		timer.Reset(lingerTime)
	} else if repeated && w.retain() {
		t.timers[w] = time.AfterFunc(lingerTime, func() { t.release(w) })
	}
}

// release stops keeping a file open, or all if only is nil.
func (t *lingerTable) release(only *writer) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for w, timer := range t.timers {
		if only == nil || w == only {
			timer.Stop()
			delete(t.timers, w)
			w.put()
		}
	}
}

// binding is a handle's registration in one session.
type binding struct {
	s *sessionState
	w *writer // nil for a read-only handle
	// borrowed means that the leader does not count this handle, which retains w instead.
	borrowed bool
}

var errUnlinked = fmt.Errorf("session expired and the file was deleted: %w", syscall.ESTALE)

// close ends the registration of a handle of ino.
func (b *binding) close(ino posix.Ino) {
	switch {
	case b.w == nil:
		b.s.Opens.Remove(ino)
	case b.borrowed:
		b.w.apply(b.w.state.CloseBorrowed)
	default:
		b.w.apply(b.w.state.Close)
	}
}

// bind returns the handle's binding. If its session has expired, bind reopens the file in a new one,
// unless the file was deleted.
func (h *Handle) bind(ctx context.Context) (*binding, error) {
	for {
		old := h.binding.Load()
		switch {
		case h.closed.Load():
			return nil, ErrClosed
		case !old.s.Ended():
			return old, nil
		}
		next, err := h.sessions.reopen(ctx, h.attr.Ino, old.w)
		if err != nil {
			return nil, err
		}

		// Close must not block, so the lock was not held across the RPC. If a close or another call has got in
		// first, our registration is surplus. Either way, the next round checks what is installed now.
		h.rebind.Lock()
		if h.closed.Load() || !h.binding.CompareAndSwap(old, next) {
			next.close(h.attr.Ino)
		}
		h.rebind.Unlock()
	}
}

// reopen returns a new binding in the current session. old is the file's writer in an expired one, or nil
// for a reader.
func (ss *sessions) reopen(ctx context.Context, ino posix.Ino, old *writer) (next *binding, err error) {
	err = ss.withSession(ctx, func(s *sessionState) (err error) {
		next, err = s.reclaim(ctx, ino, old != nil)
		return err
	})
	if err != nil {
		return nil, err
	}
	if err := ss.checkUnreported(ctx, old); err != nil {
		next.close(ino)
		return nil, err
	}
	return next, nil
}

// reclaim reopens ino. Permissions were checked by the original open.
func (s *sessionState) reclaim(ctx context.Context, ino posix.Ino, write bool) (*binding, error) {
	at := command.At{Dir: ino}
	if write {
		b, _, err := s.openWriter(ctx, &posix.Cred{}, &command.OpenWrite{At: at, Reclaim: true})
		return b, err
	}
	r, err := s.openReader(ctx, &wire.LookupRequest{At: at})
	if err != nil {
		return nil, err
	}

	// Our pin ended with the old session, so the chunks of an unlinked file may have been collected since.
	if r.Attr.Nlink == 0 {
		s.Opens.Remove(ino)
		return nil, errUnlinked
	}
	return &binding{s: s}, nil
}

// withBinding calls fn, and again in a new session if it returns route.ErrSessionEnded. It fails
// instead if the caller has lost a lock.
func (h *Handle) withBinding(ctx context.Context, fn func(*binding) error) error {
	for {
		b, err := h.bind(ctx)
		if err != nil {
			return err
		}

		// The check and fn use the same session. A lock can be lost after the check only by the expiry of that
		// session, which also fences whatever fn does in it.
		if err := h.sessions.locks.Check(ctx, b.s.Session, h); err != nil {
			return err
		}
		if err = fn(b); err != route.ErrSessionEnded {
			return err
		}
	}
}

// openWriter applies a command that opens a file for writing.
func (s *sessionState) openWriter(
	ctx context.Context, cred *posix.Cred, cmd command.Command,
) (*binding, command.Result, error) {
	// The response may carry a delegation, and a holder that does not receive its recalls is fenced.
	s.Stream.Start()
	s.returnForTruncation(ctx, cmd)
	start := s.writers.clock.Load()
	reply, err := s.MutateWithin(ctx, s.Cluster.Timeout, cred, cmd)
	res := reply.Result
	if err != nil {
		return nil, res, err
	}

	// The leader has registered no writer for other types, so there is nothing to undo.
	if !res.Attr.Mode.IsRegular() {
		return nil, res, syscall.ENXIO
	}

	// If the file's previous writer was removed while we were waiting, the cache may have been given the attributes
	// of a closed file, although it is now open again.
	b := &binding{s: s, w: s.writers.add(&res, start)}
	if _, outdated := s.writers.find(b.w.ino, start); outdated {
		s.Cache.Invalidate(b.w.ino, "")
	}

	// Clients that had cached the file will probably read it again. For a new file, they had only its directory.
	if reply.Revoked && !res.Created {
		b.w.update(b.w.state.RecordReaders)
	}

	// The size in the response lacks our unreported writes. If their writer is gone, they have been committed
	// since, and the leader knows. A new file has none.
	if _, ok := s.overlay(&res.Attr, start); !ok && !res.Created {
		r, _, err := s.lookup(ctx, newStatRequest(b.w.ino, sizeOnly))
		if err != nil {
			// The open fails, so no handle will ever close the writer. A truncation that it has made stays in
			// effect.
			b.close(b.w.ino)
			return nil, res, err
		}
		res.Attr = r.Attr
	}
	return b, res, nil
}

// openReader looks a file up and pins it until Opens.Remove is called.
func (s *sessionState) openReader(ctx context.Context, req *wire.LookupRequest) (*wire.LookupReply, error) {
	// Closes travel with session renewals, and can be overtaken. The number keeps an earlier close of the same file
	// from undoing this open.
	open := s.Opens.BeginOpen()
	defer s.Opens.EndOpen(open)
	req.Open = true
	req.OpenSeq = open.Seq
	req.AttrOptions = sizeOnly
	r, _, err := s.lookup(ctx, req)

	// ESTALE can refer to the inode or to the session. Only the latter is worth a retry.
	if errors.Is(err, syscall.ESTALE) && !s.CheckAlive(ctx) {
		return nil, route.ErrSessionEnded
	}
	if err == nil {
		s.Opens.Add(r.Attr.Ino, open)
	}
	return r, err
}
