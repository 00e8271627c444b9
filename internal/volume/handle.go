package volume

import (
	"context"
	"errors"
	"io"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume/account"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/losses"
	"github.com/benchfs/benchfs/internal/volume/readahead"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/internal/volume/writeback"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Handle is an open file, without a path or file offset. It keeps the inode alive after its last
// link is removed. If its session expires, it is reclaimed in a new one, or returns ESTALE if the
// file has been deleted. It is safe for concurrent use.
type Handle struct {
	opener
	sessions *sessions
	binding  atomic.Pointer[binding] // replaced when the session expires, and by PrepareWrite
	rebind   sync.Mutex              // orders changes of binding against Close
	attr     posix.Attr              // at the time of the open
	created  bool                    // by this open
	flag     int                     // as passed to open(2)
	account  *account.Account        // charged for the handle's calls

	lastRead   atomic.Uint64 // inode.changes at the last read, plus one, so that 0 means no read yet
	seenLosses atomic.Uint64 // data loss events already reported or predating the open
	flushErrs  writeback.Cursor
	closed     atomic.Bool
	lacksSize  atomic.Bool // attr may lack other clients' writes, and no fsync has made up for that

	written atomic.Int64 // bytes; see prefixTable
	updates updateQueue

	lastStat atomic.Pointer[time.Time] // when readahead last asked the leader about the file
}

// opener is what a mutation needs of its handle. Buffered writes use it after the close too.
type opener struct {
	f       *inode // nil unless the file is regular
	cred    *posix.Cred
	pending session.Pending // set if the file was created asynchronously
}

func (h *Handle) readable() bool { return h.flag&syscall.O_ACCMODE != os.O_WRONLY }
func (h *Handle) writable() bool { return h.flag&syscall.O_ACCMODE != os.O_RDONLY }

// Ino returns the inode number.
func (h *Handle) Ino() posix.Ino { return h.attr.Ino }

// Cred returns the user who opened the file. The result is read-only.
func (h *Handle) Cred() *posix.Cred { return h.cred }

// Flags returns the flags the file was opened with.
func (h *Handle) Flags() int { return h.flag }

// Closed reports whether Close has been called.
func (h *Handle) Closed() bool { return h.closed.Load() }

// Check returns an error if the handle is closed or cannot be reclaimed, or its queued create has failed.
func (h *Handle) Check(ctx context.Context) error { return h.checkReady(ctx, true) }

// checkCommitted is like Check, but first waits for a queued create. It precedes requests to the leader, for which a
// file whose create has failed would merely be missing.
func (h *Handle) checkCommitted(ctx context.Context) error {
	if err := h.pending.Wait(ctx); err != nil {
		return err
	}
	return h.Check(ctx)
}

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
	return h.getAttr(ctx, exact)
}

// statSince is like getAttr for the size, but uses cached attributes unless they predate the given generation.
func (h *Handle) statSince(ctx context.Context, generation uint64) (posix.Attr, error) {
	if e, ok := h.sessions.CachedEntry(command.At{Dir: h.attr.Ino}); ok && e.Attr.Generation >= generation {
		h.f.updateAttr(&e.Attr)
		return e.Attr, nil
	}
	return h.getAttr(ctx, sizeOnly)
}

// getAttr fetches attributes for use within other operations, without accounting or rate limiting.
func (h *Handle) getAttr(ctx context.Context, want wire.AttrOptions) (posix.Attr, error) {
	if err := h.checkCommitted(ctx); err != nil {
		return posix.Attr{}, err
	}
	endQuery := h.sessions.inodes.beginSizeQuery(command.At{Dir: h.attr.Ino})
	defer endQuery()
	a, err := h.sessions.getAttr(ctx, h.attr.Ino, want)
	if err == nil && h.f != nil {
		h.f.updateAttr(&a)
	}
	return a, err
}

// checkOpen returns an error if the handle is closed. allowed states whether the access mode permits the operation.
func (h *Handle) checkOpen(allowed bool) error {
	switch {
	case h.closed.Load():
		return ErrClosed
	case !allowed:
		return syscall.EBADF
	}
	return nil
}

// checkReady combines checkOpen and Check.
func (h *Handle) checkReady(ctx context.Context, allowed bool) error {
	if err := h.checkOpen(allowed); err != nil {
		return err
	}
	b := h.binding.Load()
	if err := h.pending.Err(); err != nil {
		return err
	}

	// If the lease has lapsed, the session may have expired unnoticed, and a power failure may have undone its
	// unreported writes. We would keep showing their size and read zeros. bind detects such a loss, but only once
	// the expiry is known, so ask the leader now. A handle without unreported writes has nothing to lose, and need
	// not wait.
	if b.w != nil && !b.s.HasLease() && !b.w.isClean() {
		if err := b.s.EnsureLease(ctx); err != nil && err != route.ErrSessionEnded {
			return err
		}
	}
	_, err := h.bind(ctx)
	return err
}

// checkIO is checkReady for data operations, which require a regular file.
func (h *Handle) checkIO(ctx context.Context, allowed bool) error {
	if err := h.checkReady(ctx, allowed); err != nil || h.f != nil {
		return err
	}
	return syscall.EISDIR
}

// ReadAt reads len(p) bytes at byte offset off, and returns io.EOF if the file ends first. Holes read
// as zeros. If data is lost or corrupt, it returns the preceding bytes and EIO. Reading data below the
// cached size of a resident file needs no metadata RPC.
func (h *Handle) ReadAt(ctx context.Context, p []byte, off int64) (n int, err error) {
	return h.read(ctx, p, off, false, nil)
}

// ReadOrBorrow is like ReadAt, but may return all of the bytes in loan instead of p. It leaves loan empty if it fails.
func (h *Handle) ReadOrBorrow(ctx context.Context, p []byte, off int64, loan *readahead.Loan) (n int, err error) {
	n, err = h.read(ctx, p, off, false, loan)
	if err != nil {
		loan.Cancel()
	}
	return n, err
}

// ReadNext is like ReadAt, but reads ahead even without a capability, and then may miss other clients' writes of
// the last second. It may return fewer bytes without an error.
func (h *Handle) ReadNext(ctx context.Context, p []byte, off int64) (n int, err error) {
	// Stopping at the cached size saves the RPC that would find the end of the file. The next call makes it.
	if h.f != nil {
		if left := h.f.size.bytes() - off; left > 0 {
			p = p[:min(int64(len(p)), left)]
		}
	}
	return h.read(ctx, p, off, true, nil)
}

// read implements ReadAt, or ReadNext if relaxed is set. loan may be nil.
func (h *Handle) read(ctx context.Context, p []byte, off int64, relaxed bool, loan *readahead.Loan) (n int, err error) {
	// If the session has expired, the leader no longer counts us as a reader, and may have let a writer buffer
	// overwrites that we would miss. Once the expiry is known, checkIO reopens the file, which recalls them.
	h.binding.Load().s.NoticeExpiry(ctx)
	if err := h.checkIO(ctx, h.readable()); err != nil {
		return 0, err
	}
	if off < 0 {
		return 0, syscall.EINVAL
	}

	// The access time is updated whatever the outcome of the read. That is harmless, and costs no RPC here.
	h.touchAtime()

	// Rate limits must be applied beforehand, so they take the size of the buffer. The statistics get the bytes
	// that were really read.
	b, err := h.account.Begin(ctx, len(p))
	if err != nil {
		return 0, err
	}
	defer func() { b.End(n, 0, err) }()

	// Try the sources from the cheapest: buffered writes, a whole file that a directory scan has prefetched, the file's
	// readahead, the targets. The first three may supply only a prefix, and leave it to the last to find the end of
	// the file and to report corruption. A released file has readahead of its own.
	if _, _, released := h.f.size.get(); released && len(p) > 0 {
		n, err = h.readWithinSize(ctx, p, off, readOptions{ahead: true, loan: loan})
	} else {
		n = h.readBuffered(p, off)
		if n == 0 && off == 0 {
			n = h.readSmallFile(ctx, p)
		}
		if n == 0 {
			n, err = h.readPrefetched(ctx, p, off, relaxed, loan)
		}
	}
	for n < len(p) && err == nil {
		var got int
		got, err = h.readWithinSize(ctx, p[n:], off+int64(n), readOptions{})
		n += got
	}

	// This check must follow the read. A lock that was intact before it could be lost during it, and the data, or
	// the end of the file, could then stem from the next holder's unfinished update.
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
// again if the file has been truncated, released or fetched.
func (h *Handle) readWithinSize(ctx context.Context, p []byte, off int64, how readOptions) (int, error) {
	// Targets can hold parts of unfinished writes past the end of the file, so a read must be bounded by a size
	// that the file really had. Within a generation a file only grows, so the cached size is safe without an RPC.
	// Only a read at or past it must ask whether the file has grown.
	size, generation, released := h.f.size.get()
	for refresh := off >= size; ; refresh = true {
		if refresh {
			a, err := h.statSince(ctx, generation)
			if err != nil {
				return 0, err
			}

			// After a forced quorum, a target can know a later generation than the leader. Going back to the
			// leader's would make that target reject the size forever.
			size = a.Size
			generation = max(a.Generation, generation)
			released = a.Released
			if off >= size {
				return 0, io.EOF
			}
		}
		if released {
			if n, err := h.readReleased(ctx, p, off, how); err != errResident {
				return n, err
			}

			// The file has become resident in a later generation.
			generation++
			continue
		}

		source := chunkio.Source{File: h.f.File, Generation: generation, User: h.account.ID}
		n, err := source.ReadAt(ctx, p[:min(int64(len(p)), size-off)], off)
		stale, isStale := err.(chunkio.StaleSizeError)
		if !isStale {
			if err == io.EOF {
				h.f.size.set(off+int64(n), generation, false) // truncated concurrently
			}
			return n, err
		}

		// The target knows of a truncation, release, revocation or snapshot since we learned the size. Discard the
		// data, and get a size that is at least as recent.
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
		_, n, err = h.append(ctx, flag, p, nil)
		return n, err
	}
	if err := h.checkOpen(h.writable()); err != nil {
		return 0, err
	}
	b, err := h.beginWrite(ctx, off, len(p))
	if err != nil {
		return 0, err
	}
	defer func() {
		h.written.Add(int64(n))
		b.End(0, n, err)
	}()
	return h.write(ctx, flag, p, off) // does not wait for a pending create
}

// maxUncheckedHole is how far past the end of its file a write may begin without asking the leader. Two writes near the
// largest offset would overflow a quota's counter, and could cancel its real usage. It is beyond the strides of real
// programs, and 2^23 times below an overflow.
const maxUncheckedHole = 1 << 40

// atEOF is the offset that an append passes to beginWrite.
const atEOF = -1 << 63

// beginWrite applies rate limits to a write of n bytes at off. It returns EDQUOT if a quota is
// exceeded.
func (h *Handle) beginWrite(ctx context.Context, off int64, n int) (account.Op, error) {
	// The leader cannot refuse a write, since it hears of it only afterwards. So the client enforces what the
	// leader has last said about the quotas. Those on file sizes forbid only growth, whereas those of the job and
	// the client count all bytes written.
	w := h.binding.Load().w
	growsPastQuota := w != nil && w.overQuota.Load() && (off == atEOF || off+int64(n) > h.f.size.bytes())

	// The cached size lacks what other clients have appended, and overwriting that is no growth.
	if growsPastQuota && off != atEOF {
		a, err := h.getAttr(ctx, sizeOnly)
		if err != nil {
			return account.Op{}, err
		}
		growsPastQuota = off+int64(n) > a.Size
	}
	if growsPastQuota || h.account.IsOverQuota() {
		h.account.Record(zones.Request{Class: zones.Denied})
		return account.Op{}, syscall.EDQUOT
	}

	// A write far past the end of the file is checked in advance; see maxUncheckedHole. The first term only spares
	// ordinary writes the lock of the cached size.
	if off > maxUncheckedHole && off-maxUncheckedHole > h.f.size.bytes() {
		if _, err := h.setAttr(ctx, &command.SetAttr{Mask: command.CheckQuota, Size: off}); err != nil {
			return account.Op{}, err
		}
	}

	// An unconditional store would move the cache line between the cores of concurrent writers.
	if user := uint32(h.account.ID); h.f.LastWriter.Load() != user {
		h.f.LastWriter.Store(user)
	}
	return h.account.Begin(ctx, n)
}

// write buffers p if it may, and otherwise stores it.
func (h *Handle) write(ctx context.Context, flag int, p []byte, off int64) (n int, err error) {
	if err := h.f.CheckRange(len(p), off); err != nil || len(p) == 0 {
		return 0, err
	}

	// After a revocation or ENOSPC, this runs again. It continues at n, because the prefix may have been seen, and
	// overwritten, by other clients since.
	store := func(m *mutation) error {
		m.Sync = flag&syscall.O_DSYNC != 0

		// modify has just flushed the buffer. If that lost earlier writes, this one must fail, or the application
		// would continue behind a hole without noticing.
		if err := h.flushErrs.TakeForWrite(); err != nil {
			return err
		}
		done, err := m.store(ctx, h.f, p[n:], off+int64(n))
		n += done
		return err
	}
	locate := func() (int64, int64) { return off + int64(n), int64(len(p) - n) }
	err = h.withSpace(ctx, locate, func(mayBuffer bool) error {
		buffer, err := h.prepareBuffering(ctx, flag, func(m *mutation) bool {
			if !mayBuffer || !m.bufferWrite(ctx, &h.opener, p[n:], off+int64(n), false) {
				return false
			}
			n = len(p)
			return true
		})
		if err != nil {
			return err
		}
		return h.modify(ctx, command.AcquireWrite{End: off + int64(len(p))}, buffer, store)
	})

	// m.Sync only saves a round trip. A target may not have honored it, and a new size has yet to be committed.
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
	return h.withBinding(ctx, func(b *binding) error { return h.f.killPrivileges(ctx, b.s.Session, cred) })
}

// Append writes p at end of file, atomically with respect to other writes and truncation, and returns
// its offset. If it is refused, the file is unchanged. If it times out or this client dies, p is
// appended either whole or not at all.
func (h *Handle) Append(ctx context.Context, p []byte) (off int64, n int, err error) {
	return h.append(ctx, h.flag, p, nil)
}

// append implements all appends. rest is nil except for [Handle.AppendWithFlags].
func (h *Handle) append(ctx context.Context, flag int, p []byte, rest *int64) (off int64, n int, err error) {
	if err := h.checkOpen(h.writable()); err != nil || len(p) == 0 { // does not wait for a pending create
		return 0, 0, err
	}
	b, err := h.beginWrite(ctx, atEOF, len(p))
	if err != nil {
		return 0, 0, err
	}
	defer func() {
		h.written.Add(int64(n))
		b.End(0, n, err)
	}()

	var expected int64
	refused := false
	locate := func() (int64, int64) {
		if refused {
			refused = false
			_, _ = h.getAttr(ctx, sizeOnly) // after an error, the old guess stays
		}
		expected = h.f.size.bytes()
		return expected, int64(len(p))
	}
	err = h.withSpace(ctx, locate, func(mayBuffer bool) (err error) {
		// Recalls wait for a part, so it begins only now.
		if rest != nil {
			w := h.binding.Load().w
			w.update(func() { w.state.BeginPart(*rest) })
			defer w.apply(w.state.EndPart)
		}

		// If others have appended, the credit may be for the wrong targets. The record is then not buffered, and if it
		// does not fit, the next attempt starts from a fresh size.
		mayBufferAt := func(eof int64) bool { return h.sessions.credit == nil || mayBuffer && eof == expected }
		off, n, err = h.attemptAppend(ctx, flag, p, rest == nil || *rest == 0, mayBufferAt)
		refused = errors.Is(err, syscall.ENOSPC)
		return err
	})
	if err == nil && flag&syscall.O_DSYNC != 0 {
		err = h.sync(ctx)
	}
	return off, n, err
}

// attemptAppend buffers or stores p. whole says that no further part of the same write(2) follows, so that the end of
// the file may be shared with other appenders.
func (h *Handle) attemptAppend(
	ctx context.Context, flag int, p []byte, whole bool, mayBufferAt func(eof int64) bool,
) (off int64, n int, err error) {
	// The offset is picked only within the mutation, which excludes all others that could move the end of the file.
	buffer, err := h.prepareBuffering(ctx, flag, func(m *mutation) bool {
		if mayBufferAt(m.start.EOF) && m.bufferWrite(ctx, &h.opener, p, m.start.EOF, true) {
			off = m.start.EOF
			n = len(p)
		}
		return n > 0
	})
	if err != nil {
		return 0, 0, err
	}

	need := command.AcquireWrite{Append: int64(len(p)), Share: whole}
	store := func(m *mutation) (err error) {
		// modify has just flushed the buffer. If that lost earlier records, this one must not follow as if nothing
		// were missing.
		if err := h.flushErrs.TakeForWrite(); err != nil {
			return err
		}
		m.Sync = flag&syscall.O_DSYNC != 0
		off, err = m.append(ctx, p)
		if err != nil {
			// Unlike a write, an append records no prefix. The abort or size recovery discards the stored pieces.
			return err
		}

		// record refuses only if another call's request for a grant has learned of a power failure meanwhile. An append
		// excludes the other calls, so the result needs no check.
		n = len(p)
		m.record(off, off+int64(n), false)
		h.f.recordWrite(m, off+int64(n))
		return nil
	}
	err = h.modify(ctx, need, buffer, store)

	// Other clients' records have left too little space in the last chunk. No single head can place a record that spans
	// two chunks, so this one needs the file to itself.
	if IsErrno(err, wire.ErrChunkFull) {
		need.Share = false
		err = h.modify(ctx, need, nil, store)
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
	if err := h.checkCommitted(ctx); err != nil {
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
	if done, err := h.tryExtend(ctx, size); done || err != nil {
		return err
	}
	if size == 0 && h.hasPlainGrant() {
		if h.tryEmptyOpenFile(ctx) {
			return nil
		}
		if err := h.emptyByOpen(ctx); !IsErrno(err, syscall.EACCES) {
			return err
		}
	}
	_, err := h.SetAttr(ctx, &command.SetAttr{Mask: command.SetSize, Size: size, Handle: true})
	return err
}

// Close releases the handle without blocking. The leader is notified in the background.
func (h *Handle) Close() error {
	// Without the lock, bind or PrepareWrite could install a new binding after we have closed the old one, and the
	// file would stay open at the leader.
	h.rebind.Lock()
	defer h.rebind.Unlock()
	if h.closed.Swap(true) {
		return ErrClosed
	}
	b := h.binding.Load()

	// Count the files in a row that are created and left empty, as by touch; see minEmptyFiles. The count is only a
	// hint, so it does not matter if concurrent closes overwrite each other's update. A handle without a writer
	// could not have written, and is no evidence. Only mounts, which have a caching session, make this guess.
	if h.created && b.w != nil && h.sessions.findCachingSession() != nil {
		if h.f.changes.Load() == 0 {
			b.s.emptyFiles.Store(min(b.s.emptyFiles.Load()+1, minEmptyFiles))
		} else {
			b.s.emptyFiles.Store(0)
		}
	}

	if b.w != nil {
		h.accountForPrefix(b)
	}
	b.close(h.attr.Ino)

	// A directory's handle has no file state.
	if h.f != nil {
		if h.readable() {
			h.f.readers.Add(-1)
		}
		h.sessions.inodes.put(h.f)
	}
	return nil
}

// Peek is like [Handle.ReadAt] for a mount's own needs. It ignores the access mode, is not accounted, and leaves
// the access time alone.
func (h *Handle) Peek(ctx context.Context, p []byte, off int64) (n int, err error) {
	for err = h.checkIO(ctx, true); n < len(p) && err == nil; {
		var got int
		got, err = h.readWithinSize(ctx, p[n:], off+int64(n), readOptions{})
		n += got
	}
	return n, err
}

// touchAtime calls TouchAtime on the first read, and again after each local modification. With strict access times
// it does so on every read, and with O_NOATIME never.
func (h *Handle) touchAtime() {
	changes := h.f.changes.Load()
	strict := h.sessions.env.StrictAtime.Load()
	if h.flag&syscall.O_NOATIME != 0 {
		return
	}
	alreadyRead := h.lastRead.Swap(changes+1) == changes+1
	if alreadyRead && !strict {
		return
	}

	// h.attr dates from the open. After a write, make it show an atime that is not newer than the mtime, for which
	// relatime requires an update.
	a := h.attr
	if changes > 0 {
		a.Atime = a.Mtime
	}
	h.sessions.TouchAtime(a)
}

// Sync makes this client's writes to the file durable and reports its size to the metadata leader.
// It returns an error once per handle if buffered or unsynced data may have been lost.
func (h *Handle) Sync(ctx context.Context) (err error) {
	b, err := h.account.Begin(ctx, 0)
	if err != nil {
		return err
	}
	defer func() { b.End(0, 0, err) }()
	return h.sync(chunkio.WithSyncCaller(ctx, h.account.ID, h.attr.Ino))
}

// sync is Sync without accounting or rate limiting, for use within writes.
func (h *Handle) sync(ctx context.Context) error {
	if err := h.Check(ctx); err != nil {
		return err
	}

	// A directory has no data.
	if h.f == nil {
		return h.sessions.FlushOps(ctx, h.attr.Ino)
	}

	h.sessions.locks.RecordSync(h.binding.Load().s.Session, h.attr.Ino)

	// fsync covers what any client had written before the open, so it must know how far that reaches.
	if h.lacksSize.Load() {
		a, err := h.getAttr(ctx, sizeOnly)
		if err != nil {
			return err
		}
		h.f.markAllDirty(&a)
		h.lacksSize.Store(false)
	}

	// The data moves from the buffer to the targets, and from there to their disks. If nothing else is dirty, the
	// buffer's last request can do both in one round trip. Otherwise the chains must be flushed anyway.
	dirty := h.f.Dirty.IsDirty()
	if err := h.sessions.buffers.Find(h.attr.Ino).FlushForSync(ctx, dirty); err != nil {
		return err
	}

	// The writer comes from the table and not from the binding, because fsync on a read-only handle covers the
	// writes of the other handles too.
	w, _ := h.binding.Load().s.writers.find(h.attr.Ino, 0)
	finish := w.beginSync()
	if err := h.f.Dirty.Flush(ctx, &h.seenLosses); err != nil {
		if err == chunkio.ErrDataLoss && h.f.changes.Load() > 0 && h.sessions.Usage.Mount.Load() {
			h.sessions.Losses.Record(command.At{Dir: h.attr.Ino}, losses.UnsyncedWrites, err)
		}
		return err
	}
	finish()

	// The size comes last, so that the report need not list the writes as unsynced. The session may have expired
	// during the flush, so look the writer up again.
	err := h.withBinding(ctx, func(b *binding) error {
		if w, _ := b.s.writers.find(h.attr.Ino, 0); w != nil {
			return w.commitForSync(ctx)
		}
		return nil
	})
	if err != nil {
		return err
	}

	// Durable data is useless if the file's create or rename is still in the queue. A report has taken the queue along,
	// so this costs no second commit.
	if err := h.sessions.FlushOps(ctx, h.attr.Ino); err != nil {
		return err
	}

	// Another fsync may have taken the error of a failed create.
	if err := h.pending.Err(); err != nil {
		return err
	}

	// A flush of the buffer also returns nil if it has discarded the writes, and leaves the error in flushErrs.
	// That yields it only once, so it is taken last, when no other error can hide it.
	return h.flushErrs.TakeForSync()
}
