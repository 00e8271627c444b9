package volume

import (
	"context"
	"errors"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume/account"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/internal/volume/writeback"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Handle is an open file, without a path or file offset. It keeps the inode alive after its last
// link is removed. If its session expires, it is reclaimed in a new one, or returns ESTALE if the
// file has been deleted. It is safe for concurrent use.
type Handle struct {
	v       *Volume
	binding atomic.Pointer[binding] // replaced when the session expires, and by PrepareWrite
	rebind  sync.Mutex              // orders changes of binding against Close
	f       *inode                  // nil unless the file is regular
	attr    posix.Attr              // at the time of the open
	created bool                    // by this open
	cred    *posix.Cred             // of the opener
	flag    int                     // as passed to open(2)
	account *account.Account        // charged for the handle's calls

	pending    session.Pending // set if the file was created asynchronously
	lastRead   atomic.Uint64   // inode.changes at the last read, plus one
	seenLosses atomic.Uint64   // data loss events already reported or predating the open
	flushErrs  writeback.Cursor
	closed     atomic.Bool
}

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
	err = v.withSession(ctx, func(s *sessionState) error {
		h = &Handle{v: v, cred: cred, flag: flag, account: b.Account}
		if flag&(os.O_CREATE|os.O_TRUNC) != 0 {
			if err := v.locks.Check(ctx, s.Session, nil); err != nil {
				return err
			}
		}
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
	h.f = h.v.inodes.get(layout, a)
	h.seenLosses.Store(h.f.Dirty.Losses())
	h.flushErrs.Open(&h.f.flushErrs)
}

func (h *Handle) readable() bool { return h.flag&syscall.O_ACCMODE != os.O_WRONLY }
func (h *Handle) writable() bool { return h.flag&syscall.O_ACCMODE != os.O_RDONLY }

// isTmpfile reports whether O_TMPFILE is set. That flag consists of two bits.
func (h *Handle) isTmpfile() bool { return h.flag&unix.O_TMPFILE == unix.O_TMPFILE }

// minEmptyFiles is how many files in a row a mount must leave empty before it expects that of the next. Without a write
// delegation, others can stat a new file without a recall, but a write has to acquire one.
const minEmptyFiles = 4

func (h *Handle) create(ctx context.Context, s *sessionState, at command.At, mode, umask posix.Mode) error {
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
		return h.initWriter(ctx, s, c)
	}
	res, err := s.mutateWithAttr(ctx, h.cred, c)
	if err != nil {
		return err
	}
	h.created = res.Created
	// Create registers only writers, so a reader needs a separate open.
	if err = h.openRead(ctx, s, command.At{Dir: res.Attr.Ino}); err == route.ErrSessionEnded {
		err = route.Unavailable(err) // prevent a retry: the file has been created
	}
	return err
}

func (h *Handle) openWrite(ctx context.Context, s *sessionState, at command.At) error {
	noFollow := h.flag&syscall.O_NOFOLLOW != 0
	c := command.OpenWrite{At: at, NoFollow: noFollow, Read: h.readable(), Truncate: h.flag&os.O_TRUNC != 0}
	err := h.initWriter(ctx, s, new(c))
	if at.Path != "" || !IsErrno(err, syscall.ESTALE) || err == route.ErrSessionEnded {
		return err
	}
	// The file may be unlinked and kept alive only by readers. Pin it until the writer is registered.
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
	h.attr, h.created = res.Attr, res.Created
	h.attach(b.w.layout, &res.Attr)
	if res.HasCaps {
		h.f.hasCaps.Store(true)
	}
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

func (h *Handle) openRead(ctx context.Context, s *sessionState, at command.At) error {
	req := &wire.LookupRequest{
		At: at, NoFollow: h.flag&syscall.O_NOFOLLOW != 0,
		Cred: *h.cred, Access: posix.R,
	}
	if h.flag&os.O_CREATE != 0 {
		req.Access = 0 // the creator may open a new file regardless of its mode
	}
	if h.flag&fmodeExec != 0 {
		req.Access = posix.X
	}
	r, err := s.openReader(ctx, req)
	if err != nil {
		return err
	}
	h.attr = r.Attr
	h.binding.Store(&binding{s: s})
	if r.Attr.Mode.IsRegular() && h.flag&syscall.O_DIRECTORY == 0 {
		h.attach(r.Layout, &r.Attr)
		return nil
	}
	switch {
	case h.flag&syscall.O_DIRECTORY != 0 && !r.Attr.Mode.IsDir():
		err = syscall.ENOTDIR
	case r.Attr.Mode.IsDir() && h.writable():
		err = syscall.EISDIR
	case r.Attr.Mode.IsSymlink():
		err = syscall.ELOOP
	case !r.Attr.Mode.IsDir():
		err = syscall.ENXIO
	}
	if err != nil {
		s.Opens.Remove(r.Attr.Ino)
	}
	return err
}

// Ino returns the inode number.
func (h *Handle) Ino() posix.Ino { return h.attr.Ino }

// Cred returns the user who opened the file. The result is read-only.
func (h *Handle) Cred() *posix.Cred { return h.cred }

// Flags returns the flags the file was opened with.
func (h *Handle) Flags() int { return h.flag }

// Closed reports whether Close has been called.
func (h *Handle) Closed() bool { return h.closed.Load() }

// Check returns an error if the handle is closed or cannot be reclaimed. If the file was
// created asynchronously, it waits for the create to commit and returns its error.
func (h *Handle) Check(ctx context.Context) error { return h.checkReady(ctx, true) }

// OpenAttr returns the file's attributes at the time it was opened.
func (h *Handle) OpenAttr() posix.Attr { return h.attr }

// HasCreated reports whether this open created the file.
func (h *Handle) HasCreated() bool { return h.created }

// Stat returns the file's current attributes.
func (h *Handle) Stat(ctx context.Context) (_ posix.Attr, err error) {
	b, err := h.account.Begin(ctx, 0)
	if err != nil {
		return posix.Attr{}, err
	}
	defer func() { b.End(0, 0, err) }()
	return h.getAttr(ctx, wire.AttrOptions{Exact: true})
}

// stat fetches the file's size for use within other operations, without accounting or rate limiting.
func (h *Handle) stat(ctx context.Context) (posix.Attr, error) { return h.getAttr(ctx, sizeOnly) }

// statSince is like stat, but uses cached attributes unless they predate the given generation.
func (h *Handle) statSince(ctx context.Context, generation uint64) (posix.Attr, error) {
	if e, ok := h.v.CachedEntry(command.At{Dir: h.attr.Ino}); ok && e.Attr.Generation >= generation {
		h.f.updateAttr(&e.Attr)
		return e.Attr, nil
	}
	return h.stat(ctx)
}

func (h *Handle) getAttr(ctx context.Context, want wire.AttrOptions) (posix.Attr, error) {
	if err := h.Check(ctx); err != nil {
		return posix.Attr{}, err
	}
	a, err := h.v.getAttr(ctx, h.attr.Ino, want)
	if err == nil && h.f != nil {
		h.f.updateAttr(&a)
	}
	return a, err
}

// checkReady runs checkOpen and then waits for the file's pending create, if any.
func (h *Handle) checkReady(ctx context.Context, allowed bool) error {
	if err := h.checkOpen(allowed); err != nil {
		return err
	}
	b := h.binding.Load()
	if err := h.pending.Wait(ctx); err != nil {
		return err
	}
	if b.w != nil && !b.s.HasLease() && !b.w.isClean() { // only bind can tell if those writes were lost
		if err := b.s.EnsureLease(ctx); err != nil && err != route.ErrSessionEnded {
			return err
		}
	}
	_, err := h.bind(ctx)
	return err
}

// checkOpen returns an error if the handle is closed. allowed states
// whether the access mode permits the operation.
func (h *Handle) checkOpen(allowed bool) error {
	switch {
	case h.closed.Load():
		return ErrClosed
	case !allowed:
		return syscall.EBADF
	}
	return nil
}

// checkIO is checkReady for data operations, which require a regular file.
func (h *Handle) checkIO(ctx context.Context, allowed bool) error {
	if err := h.checkReady(ctx, allowed); err != nil {
		return err
	}
	if h.f == nil {
		return syscall.EISDIR
	}
	return nil
}

// ReadAt reads len(p) bytes at byte offset off, and returns io.EOF if the file ends first. Holes read
// as zeros. If data is lost or corrupt, it returns the preceding bytes and EIO. Reading data below the
// cached file size needs no metadata RPC.
func (h *Handle) ReadAt(ctx context.Context, p []byte, off int64) (n int, err error) {
	h.binding.Load().s.NoticeExpiry(ctx)
	if err := h.checkIO(ctx, h.readable()); err != nil {
		return 0, err
	}
	if off < 0 {
		return 0, syscall.EINVAL
	}
	h.touchAtime()
	b, err := h.account.Begin(ctx, len(p))
	if err != nil {
		return 0, err
	}
	defer func() { b.End(n, 0, err) }()
	if off == 0 {
		n = h.readSmallFile(ctx, p)
	}
	for n < len(p) && err == nil {
		var got int
		got, err = h.readWithinSize(ctx, p[n:], off+int64(n))
		n += got
	}
	if n > 0 || err == io.EOF {
		if err := h.validateRead(ctx); err != nil {
			return 0, err
		}
	}
	return n, err
}

// ReadAll reads a regular file up to the size it had when it was opened. On error it also returns
// the bytes that precede the failure.
func (h *Handle) ReadAll(ctx context.Context) ([]byte, error) {
	if h.f == nil {
		return nil, syscall.EISDIR
	}
	data := make([]byte, h.attr.Size)
	n, err := h.ReadAt(ctx, data, 0)
	if err == io.EOF {
		err = nil
	}
	return data[:n], err
}

// readWithinSize reads up to the cached file size, refreshing it first if off is at or past it, and
// again if the file has been truncated.
func (h *Handle) readWithinSize(ctx context.Context, p []byte, off int64) (int, error) {
	size, generation := h.f.size.get()
	for refresh := off >= size; ; refresh = true {
		if refresh {
			a, err := h.statSince(ctx, generation)
			if err != nil {
				return 0, err
			}
			// A target can be ahead of the leader after a forced quorum.
			if size, generation = a.Size, max(a.Generation, generation); off >= size {
				return 0, io.EOF
			}
		}
		source := chunkio.Source{File: h.f.File, Generation: generation, User: h.account.ID}
		n, err := source.ReadAt(ctx, p[:min(int64(len(p)), size-off)], off)
		stale, isStale := err.(chunkio.StaleSizeError)
		if !isStale {
			if err == io.EOF {
				h.f.size.set(off+int64(n), generation) // truncated concurrently
			}
			return n, err
		}
		generation = stale.Generation
	}
}

// WriteAt writes p at byte offset off and returns the length of the prefix written. The data and the
// new size are visible to all clients on return, and durable after Sync. With O_APPEND it ignores off
// and appends, like pwrite(2) on Linux. With O_SYNC or O_DSYNC it syncs before returning. p is not
// retained.
func (h *Handle) WriteAt(ctx context.Context, p []byte, off int64) (n int, err error) {
	return h.WriteWithFlags(ctx, h.flag, p, off)
}

// WriteWithFlags is like WriteAt but takes O_APPEND, O_SYNC and O_DSYNC from flag, because fcntl(2)
// and pwritev2(2) can override the flags given at open.
func (h *Handle) WriteWithFlags(ctx context.Context, flag int, p []byte, off int64) (n int, err error) {
	if flag&os.O_APPEND != 0 {
		_, n, err = h.append(ctx, flag, p, true)
		return n, err
	}
	return h.writeInOrder(ctx, flag, p, off, nil)
}

func (h *Handle) writeInOrder(
	ctx context.Context, flag int, p []byte, off int64, order *writeOrder,
) (n int, err error) {
	if err := order.await(stageBegun, off); err != nil {
		return 0, err
	}
	if err := h.checkOpen(h.writable()); err != nil {
		return 0, err
	}
	b, err := h.beginWrite(ctx, off, len(p))
	if err != nil {
		return 0, err
	}
	defer func() { b.End(0, n, err) }()
	return h.write(ctx, flag, p, off, order) // does not wait for a pending create
}

// beginWrite applies rate limits to a write of n bytes at off. It returns EDQUOT if a quota is
// exceeded.
func (h *Handle) beginWrite(ctx context.Context, off int64, n int) (account.Op, error) {
	if h.isOverQuota(off + int64(n)) {
		h.account.Record(zones.Request{Class: zones.Denied})
		return account.Op{}, syscall.EDQUOT
	}
	if err := h.checkHole(ctx, off); err != nil {
		return account.Op{}, err
	}
	if user := uint32(h.account.ID); h.f.LastWriter.Load() != user { // keeps the cache line shared
		h.f.LastWriter.Store(user)
	}
	return h.account.Begin(ctx, n)
}

func (h *Handle) write(ctx context.Context, flag int, p []byte, off int64, order *writeOrder) (n int, err error) {
	if err := h.f.CheckRange(len(p), off); err != nil || len(p) == 0 {
		return 0, err
	}
	end := off + int64(len(p))
	buffer, err := h.prepareBuffering(ctx, flag, func(m *mutation) bool {
		if order != nil || n > 0 || !h.bufferWrite(ctx, m, p, off, false) {
			return false
		}
		n = len(p)
		return true
	})
	if err != nil {
		return 0, err
	}
	err = h.modify(ctx, command.AcquireWrite{End: end}, buffer, func(m *mutation) error {
		m.Sync = flag&syscall.O_DSYNC != 0
		if err := h.flushErrs.TakeForWrite(); err != nil { // of the flush that preceded this mutation
			return err
		}
		order.advance(stageBegun, end)
		at := off + int64(n)
		outOfOrder := !order.isRecorded(off)
		done, err := m.WriteAt(ctx, p[n:], at, outOfOrder)
		if err := order.await(stageRecorded, off); err != nil {
			return err
		}
		if outOfOrder && !order.continues(m.grant.Generation) {
			if done = 0; err == nil { // size recovery may stop, or have stopped, before this data
				done, err = m.WriteAt(ctx, p[n:], at, false)
			}
		}
		if done > 0 {
			if !m.record(at, at+int64(done), false) {
				return wire.ErrFenced
			}
			n += done
			h.f.recordWrite(m, at+int64(done))
			order.record(at+int64(done), m.grant.Generation)
		}
		return err
	})
	switch {
	case flag&syscall.O_DSYNC == 0: // O_SYNC includes this bit
	case err == nil:
		err = h.sync(ctx)
	case n > 0 && errors.Is(err, syscall.ENOSPC): // a short write, whose prefix must be durable too
		if err := h.sync(ctx); err != nil {
			return 0, err
		}
	}
	return n, err
}

// KillPrivileges clears the file's capabilities and, unless cred is root, its setuid and setgid
// bits, as a write by cred requires. Writes call it automatically with the opener's credentials.
func (h *Handle) KillPrivileges(ctx context.Context, cred *posix.Cred) error {
	return h.withBinding(ctx, func(b *binding) error { return h.killPrivileges(ctx, b.s, cred) })
}

func (h *Handle) killPrivileges(ctx context.Context, s *sessionState, cred *posix.Cred) error {
	setid := cred.UID != 0 && h.f.setid.Load()
	if !setid && !h.f.hasCaps.Load() {
		return nil
	}
	kill := &command.SetAttr{At: command.At{Dir: h.attr.Ino}, Mask: command.SetKillPriv, Handle: true}
	if _, err := s.Mutate(ctx, cred, kill); err != nil {
		return err
	}
	if h.f.hasCaps.Store(false); setid {
		h.f.setid.Store(false)
	}
	return nil
}

// Append writes p at end of file, atomically with respect to other writes and truncation, and returns
// its offset. If it is refused, the file is unchanged. If it times out or this client dies, p is
// appended either whole or not at all.
func (h *Handle) Append(ctx context.Context, p []byte) (off int64, n int, err error) {
	return h.append(ctx, h.flag, p, true)
}

// append shares the end of the file with other clients if p is a whole call.
func (h *Handle) append(ctx context.Context, flag int, p []byte, whole bool) (off int64, n int, err error) {
	if err := h.checkOpen(h.writable()); err != nil || len(p) == 0 { // does not wait for a pending create
		return 0, 0, err
	}
	b, err := h.beginWrite(ctx, h.f.size.bytes(), len(p))
	if err != nil {
		return 0, 0, err
	}
	defer func() { b.End(0, n, err) }()
	buffer, err := h.prepareBuffering(ctx, flag, func(m *mutation) bool {
		if h.bufferWrite(ctx, m, p, m.eof, true) {
			off, n = m.eof, len(p)
		}
		return n > 0
	})
	if err != nil {
		return 0, 0, err
	}
	need := command.AcquireWrite{Append: int64(len(p)), Share: whole}
	store := func(m *mutation) (err error) {
		if err := h.flushErrs.TakeForWrite(); err != nil {
			return err
		}
		m.Sync = flag&syscall.O_DSYNC != 0
		if off, err = m.append(ctx, p); err != nil {
			return err // the abort or size recovery discards any stored pieces
		}
		n = len(p)
		m.record(off, off+int64(n), false)
		h.f.recordWrite(m, off+int64(n))
		return nil
	}
	if err = h.modify(ctx, need, buffer, store); IsErrno(err, wire.ErrChunkFull) {
		need.Share = false
		err = h.modify(ctx, need, nil, store)
	}
	if err != nil {
		return off, n, err
	}
	if flag&syscall.O_DSYNC != 0 {
		err = h.sync(ctx)
	}
	return off, n, err
}

// SetAttr changes the file's attributes. It overwrites c.At. Use Truncate to change the size.
func (h *Handle) SetAttr(ctx context.Context, c *command.SetAttr) (_ posix.Attr, err error) {
	b, err := h.account.Begin(ctx, 0)
	if err != nil {
		return posix.Attr{}, err
	}
	defer func() { b.End(0, 0, err) }()
	return h.setAttr(ctx, c)
}

func (h *Handle) setAttr(ctx context.Context, c *command.SetAttr) (posix.Attr, error) {
	if err := h.Check(ctx); err != nil {
		return posix.Attr{}, err
	}
	c.At = command.At{Dir: h.attr.Ino}
	var res command.Result
	err := h.withBinding(ctx, func(b *binding) (err error) {
		res, err = b.s.mutateWithAttr(ctx, h.cred, c)
		return err
	})
	return res.Attr, err
}

// Truncate sets the file size in bytes, extending with a hole.
func (h *Handle) Truncate(ctx context.Context, size int64) error {
	if err := h.checkIO(ctx, true); err != nil {
		return err
	}
	if size < 0 || !h.writable() {
		return syscall.EINVAL
	}
	_, err := h.SetAttr(ctx, &command.SetAttr{Mask: command.SetSize, Size: size, Handle: true})
	return err
}

// Close releases the handle without blocking. The leader is notified in the background.
func (h *Handle) Close() error {
	h.rebind.Lock()
	defer h.rebind.Unlock()
	if h.closed.Swap(true) {
		return ErrClosed
	}
	b := h.binding.Load()
	if h.created && b.w != nil && h.v.findCachingSession() != nil {
		if h.f.changes.Load() == 0 {
			b.s.emptyFiles.Store(min(b.s.emptyFiles.Load()+1, minEmptyFiles))
		} else {
			b.s.emptyFiles.Store(0)
		}
	}
	if b.close(h.attr.Ino); h.f != nil {
		h.v.inodes.put(h.f)
	}
	return nil
}

// Peek is like [Handle.ReadAt] for a mount's own needs. It ignores the access mode, is not accounted, and leaves
// the access time alone.
func (h *Handle) Peek(ctx context.Context, p []byte, off int64) (n int, err error) {
	for err = h.checkIO(ctx, true); n < len(p) && err == nil; {
		var got int
		got, err = h.readWithinSize(ctx, p[n:], off+int64(n))
		n += got
	}
	return n, err
}
