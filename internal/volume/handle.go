package volume

import (
	"context"
	"io"
	"os"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Handle is an open file, without a path or file offset. It keeps the inode alive after its last
// link is removed. Once the session that opened it has expired, its calls return ESTALE. It is safe
// for concurrent use.
type Handle struct {
	v          *Volume
	s          *session
	f          *inode // nil unless the file is regular
	attr       posix.Attr
	createAttr posix.Attr
	cred       *posix.Cred
	flag       int
	account    *account

	pending    pendingCreate // set if the file was created asynchronously
	writer     bool          // registered with the leader as a writer
	lastRead   atomic.Uint64 // inode.changes at the last read, plus one
	seenLosses atomic.Uint64 // data loss events already reported or predating the open
	closed     atomic.Bool
}

// Open opens a file like open(2). flag combines the O_ constants of package os or syscall; mode and
// umask apply if the file is created. A directory can be opened read-only to keep it alive. Special
// files return ENXIO. The handle retains cred, and the caller must close it.
func (v *Volume) Open(ctx context.Context, cred *posix.Cred, at command.At, flag int, mode, umask posix.Mode) (h *Handle, err error) {
	b, err := v.beginOp(ctx, v.accountFor(ctx, cred, at), 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.end(0, 0, err) }()
	err = v.withSession(ctx, func(s *session) error {
		h = &Handle{v: v, s: s, cred: cred, flag: flag, account: b.account}
		switch access := flag & syscall.O_ACCMODE; {
		case flag&os.O_CREATE != 0 || h.isTmpfile():
			return h.create(ctx, at, mode, umask)
		case (access != os.O_RDONLY || flag&os.O_TRUNC != 0) && flag&syscall.O_DIRECTORY == 0:
			return h.openWrite(ctx, at)
		}
		return h.openRead(ctx, at)
	})
	if err != nil {
		return nil, err
	}
	if h.f != nil {
		h.seenLosses.Store(h.f.dirty.lost.Load())
	}
	return h, nil
}

func (h *Handle) readable() bool { return h.flag&syscall.O_ACCMODE != os.O_WRONLY }
func (h *Handle) writable() bool { return h.flag&syscall.O_ACCMODE != os.O_RDONLY }

// isTmpfile reports whether O_TMPFILE is set. That flag consists of two bits.
func (h *Handle) isTmpfile() bool { return h.flag&unix.O_TMPFILE == unix.O_TMPFILE }

func (h *Handle) create(ctx context.Context, at command.At, mode, umask posix.Mode) error {
	c := &command.Create{
		At: at, Mode: syscall.S_IFREG | mode.Perm(), Umask: umask,
		Exclusive: h.flag&os.O_EXCL != 0,
		NoFollow:  h.flag&syscall.O_NOFOLLOW != 0,
		Truncate:  h.flag&os.O_TRUNC != 0,
		Read:      h.readable(),
		Write:     h.writable() || h.flag&os.O_TRUNC != 0,
		Append:    h.flag&os.O_APPEND != 0,
		Tmpfile:   h.isTmpfile(),
	}
	res, err := h.s.mutateWithAttr(ctx, h.cred, c)
	if err != nil {
		return err
	}
	if res.Created {
		h.createAttr = res.Attr
	}
	if !c.Write {
		// Create registers only writers, so a reader needs a separate open.
		if err = h.openRead(ctx, command.At{Dir: res.Attr.Ino}); err == errSessionEnded {
			err = &unavailableError{err} // prevent a retry: the file has been created
		}
		return err
	}
	return h.initWriter(&res, c.Truncate)
}

func (h *Handle) openWrite(ctx context.Context, at command.At) error {
	c := &command.OpenWrite{
		At: at, NoFollow: h.flag&syscall.O_NOFOLLOW != 0,
		Read: h.readable(), Truncate: h.flag&os.O_TRUNC != 0, Append: h.flag&os.O_APPEND != 0,
	}
	res, err := h.s.mutateWithAttr(ctx, h.cred, c)
	if at.Path == "" && IsErrno(err, syscall.ESTALE) {
		// The file may be unlinked and kept alive only by readers. Pin it with a temporary read
		// handle until the writer is registered; O_CREATE skips the read permission check.
		reader := &Handle{v: h.v, s: h.s, cred: h.cred, flag: os.O_CREATE}
		if reader.openRead(ctx, at) != nil {
			return err
		}
		defer reader.Close()
		c.Held = true
		res, err = h.s.mutateWithAttr(ctx, h.cred, c)
	}
	if err != nil {
		return err
	}
	return h.initWriter(&res, c.Truncate)
}

// initWriter initializes h from the result of a command that registered the session as a writer.
func (h *Handle) initWriter(res *command.Result, truncated bool) error {
	if !res.Attr.Mode.IsRegular() {
		return syscall.ENXIO
	}
	h.writer = true
	h.attr = res.Attr
	h.f = h.v.inodes.get(file{res.Attr.Ino, res.Layout}, &res.Attr)
	if res.Offset != 0 {
		h.f.hasCaps.Store(true)
	}
	if truncated {
		h.f.recordTruncate(0, &res.Attr)
	}
	return nil
}

// fmodeExec is Linux's __FMODE_EXEC, the open flag set by execve(2).
const fmodeExec = 0x20

func (h *Handle) openRead(ctx context.Context, at command.At) error {
	req := &wire.LookupRequest{
		At: at, NoFollow: h.flag&syscall.O_NOFOLLOW != 0,
		Cred: *h.cred, Access: 4, Open: true, Session: h.s.id,
	}
	if h.flag&os.O_CREATE != 0 {
		req.Access = 0 // the creator may open a new file regardless of its mode
	}
	if h.flag&fmodeExec != 0 {
		req.Access = posix.X
	}
	start := h.s.readOpens.beginOpen()
	r, err := h.v.lookup(ctx, req)
	if IsErrno(err, syscall.ESTALE) && !h.s.checkAlive(ctx) {
		return errSessionEnded
	}
	if err != nil {
		return err
	}
	h.attr = r.Attr
	h.s.readOpens.add(r.Attr.Ino, start)
	if r.Attr.Mode.IsRegular() && h.flag&syscall.O_DIRECTORY == 0 {
		h.f = h.v.inodes.get(file{r.Attr.Ino, r.Layout}, &r.Attr)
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
		h.s.readOpens.remove(r.Attr.Ino)
	}
	return err
}

// Ino returns the inode number.
func (h *Handle) Ino() posix.Ino { return h.attr.Ino }

// Flags returns the flags the file was opened with.
func (h *Handle) Flags() int { return h.flag }

// Closed reports whether Close has been called.
func (h *Handle) Closed() bool { return h.closed.Load() }

// Check returns an error if the handle is closed or its session has expired. If the file was
// created asynchronously, it waits for the create to commit and returns its error.
func (h *Handle) Check(ctx context.Context) error { return h.checkReady(ctx, true) }

// OpenAttr returns the file's attributes at the time it was opened.
func (h *Handle) OpenAttr() posix.Attr { return h.attr }

// CreateAttr returns the file's initial attributes if this open created it, or else the zero Attr.
func (h *Handle) CreateAttr() posix.Attr { return h.createAttr }

// Stat returns the file's current attributes.
func (h *Handle) Stat(ctx context.Context) (_ posix.Attr, err error) {
	b, err := h.v.beginOp(ctx, h.account, 0)
	if err != nil {
		return posix.Attr{}, err
	}
	defer func() { b.end(0, 0, err) }()
	return h.stat(ctx)
}

// stat is Stat without accounting or rate limiting, for use within other operations.
func (h *Handle) stat(ctx context.Context) (posix.Attr, error) {
	if err := h.Check(ctx); err != nil {
		return posix.Attr{}, err
	}
	a, err := h.v.Getattr(ctx, h.attr.Ino)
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
	return h.pending.wait(ctx, h.s)
}

// checkOpen returns an error if the handle is closed or its session has ended. allowed states
// whether the access mode permits the operation.
func (h *Handle) checkOpen(allowed bool) error {
	switch {
	case h.closed.Load():
		return ErrClosed
	case h.s.ended.Load():
		return errSessionEnded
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

// ReadAt is [Volume.ReadAt] for an open file. Reading data below the cached file size needs no
// metadata RPC.
func (h *Handle) ReadAt(ctx context.Context, p []byte, off int64) (n int, err error) {
	if err := h.checkIO(ctx, h.readable()); err != nil {
		return 0, err
	}
	if off < 0 {
		return 0, syscall.EINVAL
	}
	h.touchAtime()
	b, err := h.v.beginOp(ctx, h.account, len(p))
	if err != nil {
		return 0, err
	}
	defer func() { b.end(n, 0, err) }()
	for n < len(p) {
		got, err := h.readWithinSize(ctx, p[n:], off+int64(n))
		if n += got; err != nil {
			return n, err
		}
	}
	return n, nil
}

// ReadAll reads a regular file up to the size it had when it was opened. On error it also returns
// the bytes that precede the failure.
func (h *Handle) ReadAll(ctx context.Context) ([]byte, error) {
	if h.f == nil {
		return nil, syscall.EISDIR
	}
	data := make([]byte, h.attr.Size)
	h.touchAtime()
	b, err := h.v.beginOp(ctx, h.account, len(data))
	if err != nil {
		return nil, err
	}
	n, err := h.v.ReadAt(ctx, h.f.ino, h.f.layout, data, 0)
	b.end(n, 0, err)
	if n == len(data) || err == io.EOF {
		err = nil
	}
	return data[:n], err
}

// readWithinSize reads up to the cached file size, refreshing it first if off is at or past it.
func (h *Handle) readWithinSize(ctx context.Context, p []byte, off int64) (int, error) {
	size := h.f.size.Load()
	if off >= size {
		a, err := h.stat(ctx)
		if err != nil {
			return 0, err
		}
		if size = a.Size; off >= size {
			return 0, io.EOF
		}
	}
	n, err := h.v.ReadAt(ctx, h.f.ino, h.f.layout, p[:min(int64(len(p)), size-off)], off)
	if err == io.EOF {
		h.f.size.Store(off + int64(n)) // truncated concurrently
	}
	return n, err
}

// WriteAt is [Volume.WriteAt] for an open file. The new size and mtime are reported to the metadata
// leader on Sync or shortly after Close; until then the leader gets them from the targets. With
// O_APPEND it ignores off and appends, like pwrite(2) on Linux. With O_SYNC or O_DSYNC it syncs
// before returning.
func (h *Handle) WriteAt(ctx context.Context, p []byte, off int64) (n int, err error) {
	return h.WriteWithFlags(ctx, h.flag, p, off)
}

// WriteWithFlags is like WriteAt but takes O_APPEND, O_SYNC and O_DSYNC from flag, because fcntl(2)
// and pwritev2(2) can override the flags given at open.
func (h *Handle) WriteWithFlags(ctx context.Context, flag int, p []byte, off int64) (n int, err error) {
	if flag&os.O_APPEND != 0 {
		_, n, err = h.append(ctx, flag, p)
		return n, err
	}
	if err := h.checkOpen(h.writable()); err != nil {
		return 0, err
	}
	if h.f == nil {
		return 0, syscall.EISDIR
	}
	b, err := h.beginWrite(ctx, off, len(p))
	if err != nil {
		return 0, err
	}
	defer func() { b.end(0, n, err) }()
	if h.flag&os.O_APPEND != 0 && off+int64(len(p)) > h.f.size.Load() {
		flag |= syscall.O_DSYNC // the leader assumes that appenders reserve all growth
	}
	return h.write(ctx, flag, p, off) // does not wait for a pending create
}

// beginWrite applies rate limits to a write of n bytes at off. It returns EDQUOT if a quota is
// exceeded.
func (h *Handle) beginWrite(ctx context.Context, off int64, n int) (operation, error) {
	if h.account.overQuota(off+int64(n) > h.f.size.Load()) {
		h.account.Record(zones.Request{Class: zones.Denied})
		return operation{}, syscall.EDQUOT
	}
	return h.v.beginOp(ctx, h.account, n)
}

func (h *Handle) write(ctx context.Context, flag int, p []byte, off int64) (int, error) {
	if err := h.s.ensureLease(ctx); err != nil {
		return 0, err
	}
	if err := h.KillPrivileges(ctx, h.cred); err != nil {
		return 0, err
	}
	version := h.f.writes.currentVersion()
	n, err := h.v.write(ctx, h.f.file, &h.f.dirty, p, off)
	if n > 0 {
		h.f.recordWrite(off, int64(n), version)
	}
	if err == nil && flag&(syscall.O_SYNC|syscall.O_DSYNC) != 0 {
		err = h.sync(ctx)
	}
	if err == nil && n > 0 && h.f.mtimeSet.Swap(false) {
		_ = h.reportWrites(ctx) // on failure, Close reports it
	}
	return n, err
}

// KillPrivileges clears the file's capabilities and, unless cred is root, its setuid and setgid
// bits, as a write by cred requires. Writes call it automatically with the opener's credentials.
func (h *Handle) KillPrivileges(ctx context.Context, cred *posix.Cred) error {
	setid := cred.UID != 0 && h.f.setid.Load()
	if !setid && !h.f.hasCaps.Load() {
		return nil
	}
	if _, err := h.s.mutate(ctx, cred, &command.SetAttr{At: command.At{Dir: h.attr.Ino}, Mask: command.SetKillPriv, Handle: true}); err != nil {
		return err
	}
	if h.f.hasCaps.Store(false); setid {
		h.f.setid.Store(false)
	}
	return nil
}

// Append reserves a range at end of file, writes p to it and returns its offset. Concurrent appends
// never overlap. If the write fails, the reserved range remains and reads as zeros.
func (h *Handle) Append(ctx context.Context, p []byte) (off int64, n int, err error) {
	return h.append(ctx, h.flag, p)
}

func (h *Handle) append(ctx context.Context, flag int, p []byte) (off int64, n int, err error) {
	if err := h.checkIO(ctx, h.writable()); err != nil || len(p) == 0 {
		return 0, 0, err
	}
	expected := h.f.size.Load()
	b, err := h.beginWrite(ctx, expected, len(p))
	if err != nil {
		return 0, 0, err
	}
	defer func() { b.end(0, n, err) }()
	res, err := h.s.mutate(ctx, h.cred, &command.ReserveAppend{Ino: h.attr.Ino, Bytes: int64(len(p))})
	if err != nil {
		return 0, 0, err
	}
	h.f.writes.recordReservation(res.Attr.Version, res.Offset, expected)
	n, err = h.write(ctx, flag, p, res.Offset)
	return res.Offset, n, err
}

// SetAttr changes the file's attributes. It overwrites c.At. Use Truncate to change the size.
func (h *Handle) SetAttr(ctx context.Context, c *command.SetAttr) (_ posix.Attr, err error) {
	b, err := h.v.beginOp(ctx, h.account, 0)
	if err != nil {
		return posix.Attr{}, err
	}
	defer func() { b.end(0, 0, err) }()
	return h.setAttr(ctx, c)
}

func (h *Handle) setAttr(ctx context.Context, c *command.SetAttr) (posix.Attr, error) {
	if err := h.Check(ctx); err != nil {
		return posix.Attr{}, err
	}
	c.At = command.At{Dir: h.attr.Ino}
	h.account.setQuotaDir(c)
	res, err := h.s.mutateWithAttr(ctx, h.cred, c)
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
	c := &command.SetAttr{Mask: command.SetSize, Size: size, Handle: true, End: h.f.writes.maxWritten()}
	a, err := h.SetAttr(ctx, c)
	if err == nil {
		h.f.recordTruncate(size, &a)
	}
	return err
}

// Sync makes this client's writes to the file durable and reports its size to the metadata leader.
// It returns EIO once per handle if unsynced data may have been lost.
func (h *Handle) Sync(ctx context.Context) (err error) {
	b, err := h.v.beginOp(ctx, h.account, 0)
	if err != nil {
		return err
	}
	defer func() { b.end(0, 0, err) }()
	return h.sync(ctx)
}

func (h *Handle) sync(ctx context.Context) error {
	if err := h.Check(ctx); err != nil || h.f == nil {
		return err // metadata is durable before it is acknowledged
	}
	if err := h.v.flushDirty(ctx, &h.f.dirty, &h.seenLosses); err != nil {
		return err
	}
	return h.reportWrites(ctx)
}

// reportWrites sends the unreported size, block count and mtime to the leader.
func (h *Handle) reportWrites(ctx context.Context) error {
	w := h.f.writes.take(h.attr.Ino)
	if w.Mtime == 0 {
		return nil
	}
	res, err := h.s.mutate(ctx, &posix.Cred{}, &command.ReportWrites{Files: []command.WriteReport{w}})
	if err != nil {
		h.f.writes.restore(w)
		return err
	}
	h.f.writes.observeVersion(res.Attr.Version)
	return nil
}

// Close releases the handle without blocking. The leader is notified in the background.
func (h *Handle) Close() error {
	if h.closed.Swap(true) {
		return ErrClosed
	}
	if h.f != nil && h.pending.attachClose(h.s, h.f) {
		h.v.inodes.put(h.f)
		return nil
	}
	w := command.WriteReport{Ino: h.attr.Ino, Close: true}
	if h.f != nil {
		if h.writer {
			w = h.f.writes.take(h.attr.Ino)
			w.Close = true
		}
		h.v.inodes.put(h.f)
	}
	if h.writer {
		h.s.reports.add(w)
	} else {
		h.s.readOpens.remove(h.attr.Ino)
	}
	return nil
}
