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

// Handle is an open file without a name or a position. It keeps its inode alive, also when the last name is gone. When the
// session it was opened in has ended, its calls return ESTALE. It may be used by many goroutines at once.
type Handle struct {
	v    *Volume
	s    *session
	f    *inode // nil unless the file is regular
	attr posix.Attr
	made posix.Attr
	cred *posix.Cred
	flag int
	pays *payer

	promise promise       // to make the file, if it was not made when it was opened
	writer  bool          // the cluster knows it as a writer
	read    atomic.Uint64 // the inode's changes at the last read, and one
	told    atomic.Uint64 // losses of the file's data that it has told of, or that were before its time
	closed  atomic.Bool
}

// Open opens a file as open(2) does: flag has the O_ constants of package os or syscall, and mode the permissions of a file
// that is made. A directory can be opened for reading, to keep it alive; what is neither file nor directory gives ENXIO.
func (v *Volume) Open(ctx context.Context, cred *posix.Cred, at command.At, flag int, mode, umask posix.Mode) (h *Handle, err error) {
	b, err := v.begin(ctx, v.payer(ctx, cred, at), 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.end(0, 0, err) }()
	err = v.inSession(ctx, func(s *session) error {
		h = &Handle{v: v, s: s, cred: cred, flag: flag, pays: b.payer}
		switch access := flag & syscall.O_ACCMODE; {
		case flag&os.O_CREATE != 0 || h.nameless():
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
		h.told.Store(h.f.dirty.lost.Load())
	}
	return h, nil
}

func (h *Handle) readable() bool { return h.flag&syscall.O_ACCMODE != os.O_WRONLY }
func (h *Handle) writable() bool { return h.flag&syscall.O_ACCMODE != os.O_RDONLY }

// nameless reports whether the file was made without a name; O_TMPFILE has two bits.
func (h *Handle) nameless() bool { return h.flag&unix.O_TMPFILE == unix.O_TMPFILE }

func (h *Handle) create(ctx context.Context, at command.At, mode, umask posix.Mode) error {
	c := &command.Create{
		At: at, Mode: syscall.S_IFREG | mode.Perm(), Umask: umask,
		Exclusive: h.flag&os.O_EXCL != 0,
		NoFollow:  h.flag&syscall.O_NOFOLLOW != 0,
		Truncate:  h.flag&os.O_TRUNC != 0,
		Read:      h.readable(),
		Write:     h.writable() || h.flag&os.O_TRUNC != 0,
		Append:    h.flag&os.O_APPEND != 0,
		Nameless:  h.nameless(),
	}
	res, err := h.s.change(ctx, h.cred, c)
	if err != nil {
		return err
	}
	if res.Created {
		h.made = res.Attr
	}
	if !c.Write {
		// The command holds a file open for writers only.
		if err = h.openRead(ctx, command.At{Dir: res.Attr.Ino}); err == errEnded {
			err = &unavailable{err} // not to be repeated: the file is made
		}
		return err
	}
	return h.opened(&res, c.Truncate)
}

func (h *Handle) openWrite(ctx context.Context, at command.At) error {
	c := &command.OpenWrite{
		At: at, NoFollow: h.flag&syscall.O_NOFOLLOW != 0,
		Read: h.readable(), Truncate: h.flag&os.O_TRUNC != 0, Append: h.flag&os.O_APPEND != 0,
	}
	res, err := h.s.change(ctx, h.cred, c)
	if at.Path == "" && IsErrno(err, syscall.ESTALE) {
		// Perhaps only readers keep it. This is one more until there is a writer, with the right to be one as if it had made the file.
		reader := &Handle{v: h.v, s: h.s, cred: h.cred, flag: os.O_CREATE}
		if reader.openRead(ctx, at) != nil {
			return err
		}
		defer reader.Close()
		c.Held = true
		res, err = h.s.change(ctx, h.cred, c)
	}
	if err != nil {
		return err
	}
	return h.opened(&res, c.Truncate)
}

// opened takes the result of a command that made the session a writer, and may have emptied the file.
func (h *Handle) opened(res *command.Result, truncated bool) error {
	if !res.Attr.Mode.IsRegular() {
		return syscall.ENXIO
	}
	h.writer = true
	h.attr = res.Attr
	h.f = h.v.inodes.get(file{res.Attr.Ino, res.Layout}, &res.Attr)
	if res.Offset != 0 {
		h.f.capable.Store(true)
	}
	if truncated {
		h.f.cut(0, &res.Attr)
	}
	return nil
}

// forExec is among the flags with which Linux opens a program to run it: __FMODE_EXEC.
const forExec = 0x20

func (h *Handle) openRead(ctx context.Context, at command.At) error {
	req := &wire.LookupRequest{
		At: at, NoFollow: h.flag&syscall.O_NOFOLLOW != 0,
		Cred: *h.cred, Access: 4, Open: true, Session: h.s.id,
	}
	if h.flag&os.O_CREATE != 0 {
		req.Access = 0 // a file that was just made is open to its maker whatever its permissions
	}
	if h.flag&forExec != 0 {
		req.Access = posix.X
	}
	begun := h.s.holds.begin()
	r, err := h.v.lookup(ctx, req)
	if IsErrno(err, syscall.ESTALE) && !h.s.alive(ctx) {
		return errEnded
	}
	if err != nil {
		return err
	}
	h.attr = r.Attr
	h.s.holds.add(r.Attr.Ino, begun)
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
		h.s.holds.drop(r.Attr.Ino)
	}
	return err
}

// Ino returns the inode's number.
func (h *Handle) Ino() posix.Ino { return h.attr.Ino }

// Flags returns the flags the file was opened with.
func (h *Handle) Flags() int { return h.flag }

// Closed reports whether Close has been called.
func (h *Handle) Closed() bool { return h.closed.Load() }

// Check returns an error if the handle is closed or its session has expired. If the file was
// created asynchronously, it waits for the create to commit and returns its error.
func (h *Handle) Check(ctx context.Context) error { return h.usable(ctx, true) }

// Opened returns the attributes that the file had when it was opened.
func (h *Handle) Opened() posix.Attr { return h.attr }

// Made returns the attributes that the file had when Open made it. They have no inode when it existed.
func (h *Handle) Made() posix.Attr { return h.made }

// Stat returns the file's attributes as they are now.
func (h *Handle) Stat(ctx context.Context) (_ posix.Attr, err error) {
	b, err := h.v.begin(ctx, h.pays, 0)
	if err != nil {
		return posix.Attr{}, err
	}
	defer func() { b.end(0, 0, err) }()
	return h.stat(ctx)
}

// stat is Stat as a part of something else.
func (h *Handle) stat(ctx context.Context) (posix.Attr, error) {
	if err := h.Check(ctx); err != nil {
		return posix.Attr{}, err
	}
	a, err := h.v.Getattr(ctx, h.attr.Ino)
	if err == nil && h.f != nil {
		h.f.heard(&a)
	}
	return a, err
}

// usable returns why a call on the handle cannot go on; allowed says whether it was opened for it.
func (h *Handle) usable(ctx context.Context, allowed bool) error {
	if err := h.open(allowed); err != nil {
		return err
	}
	return h.promise.wait(ctx, h.s)
}

// open is usable for what does not need the cluster to have made the file.
func (h *Handle) open(allowed bool) error {
	switch {
	case h.closed.Load():
		return ErrClosed
	case h.s.over.Load():
		return errEnded
	case !allowed:
		return syscall.EBADF
	}
	return nil
}

// data returns why file data cannot be read or written through the handle.
func (h *Handle) data(ctx context.Context, allowed bool) error {
	if err := h.usable(ctx, allowed); err != nil {
		return err
	}
	if h.f == nil {
		return syscall.EISDIR
	}
	return nil
}

// ReadAt is [Volume.ReadAt] for the open file. Bytes within the size that the client knows cost no question to the metadata.
func (h *Handle) ReadAt(ctx context.Context, p []byte, off int64) (n int, err error) {
	if err := h.data(ctx, h.readable()); err != nil {
		return 0, err
	}
	if off < 0 {
		return 0, syscall.EINVAL
	}
	h.noteRead()
	b, err := h.v.begin(ctx, h.pays, len(p))
	if err != nil {
		return 0, err
	}
	defer func() { b.end(n, 0, err) }()
	for n < len(p) {
		got, err := h.readKnown(ctx, p[n:], off+int64(n))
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
	h.noteRead()
	b, err := h.v.begin(ctx, h.pays, len(data))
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

// readKnown reads up to the end that is known, or asks for the end when off lies behind it.
func (h *Handle) readKnown(ctx context.Context, p []byte, off int64) (int, error) {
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
		h.f.size.Store(off + int64(n)) // someone has cut it
	}
	return n, err
}

// WriteAt is [Volume.WriteAt] for the open file. The metadata learns of it some moments after Close, or with Sync; until
// then it asks the targets when someone wants to know the size. With O_APPEND it is Append, whatever off says, as pwrite(2)
// is on Linux; with O_SYNC or O_DSYNC it returns after a Sync.
func (h *Handle) WriteAt(ctx context.Context, p []byte, off int64) (n int, err error) {
	return h.WriteAs(ctx, h.flag, p, off)
}

// WriteAs is WriteAt with the O_APPEND, O_SYNC and O_DSYNC of flag: fcntl(2) changes the first of an open file, and pwritev2(2) asks for
// the others.
func (h *Handle) WriteAs(ctx context.Context, flag int, p []byte, off int64) (n int, err error) {
	if flag&os.O_APPEND != 0 {
		_, n, err = h.append(ctx, flag, p)
		return n, err
	}
	if err := h.open(h.writable()); err != nil {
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
		flag |= syscall.O_DSYNC // the metadata expects no growth that it was not asked for
	}
	return h.write(ctx, flag, p, off) // before the file is made, if it must be
}

// beginWrite waits until n bytes may be written at off. It returns EDQUOT when a quota forbids it.
func (h *Handle) beginWrite(ctx context.Context, off int64, n int) (bill, error) {
	if h.pays.full(off+int64(n) > h.f.size.Load()) {
		h.pays.Done(zones.Request{Class: zones.Denied})
		return bill{}, syscall.EDQUOT
	}
	return h.v.begin(ctx, h.pays, n)
}

func (h *Handle) write(ctx context.Context, flag int, p []byte, off int64) (int, error) {
	if err := h.s.leased(ctx); err != nil {
		return 0, err
	}
	if err := h.Disarm(ctx, h.cred); err != nil {
		return 0, err
	}
	version := h.f.account.known()
	n, err := h.v.write(ctx, h.f.file, &h.f.dirty, p, off)
	if n > 0 {
		h.f.wrote(off, int64(n), version)
	}
	if err == nil && flag&(syscall.O_SYNC|syscall.O_DSYNC) != 0 {
		err = h.sync(ctx)
	}
	if err == nil && n > 0 && h.f.dated.Swap(false) {
		_ = h.report(ctx) // or else when it is closed
	}
	return n, err
}

// Disarm takes from the file what a write by cred does: its capabilities, and unless that is root, setuid and setgid. Writes do so by
// themselves for whoever has opened it.
func (h *Handle) Disarm(ctx context.Context, cred *posix.Cred) error {
	setid := cred.UID != 0 && h.f.setid.Load()
	if !setid && !h.f.capable.Load() {
		return nil
	}
	if _, err := h.s.mutate(ctx, cred, &command.SetAttr{At: command.At{Dir: h.attr.Ino}, Mask: command.SetKill, Handle: true}); err != nil {
		return err
	}
	if h.f.capable.Store(false); setid {
		h.f.setid.Store(false)
	}
	return nil
}

// Append writes p behind the last byte of the file, whoever else appends, and returns where. When the data cannot be
// written its place stays behind as zeros.
func (h *Handle) Append(ctx context.Context, p []byte) (off int64, n int, err error) {
	return h.append(ctx, h.flag, p)
}

func (h *Handle) append(ctx context.Context, flag int, p []byte) (off int64, n int, err error) {
	if err := h.data(ctx, h.writable()); err != nil || len(p) == 0 {
		return 0, 0, err
	}
	expected := h.f.size.Load()
	b, err := h.beginWrite(ctx, expected, len(p))
	if err != nil {
		return 0, 0, err
	}
	defer func() { b.end(0, n, err) }()
	res, err := h.s.mutate(ctx, h.cred, &command.Reserve{Ino: h.attr.Ino, Bytes: int64(len(p))})
	if err != nil {
		return 0, 0, err
	}
	h.f.account.reserved(res.Attr.Version, res.Offset, expected)
	n, err = h.write(ctx, flag, p, res.Offset)
	return res.Offset, n, err
}

// SetAttr changes the file's attributes; c's At is filled in. A new size is Truncate's.
func (h *Handle) SetAttr(ctx context.Context, c *command.SetAttr) (_ posix.Attr, err error) {
	b, err := h.v.begin(ctx, h.pays, 0)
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
	h.pays.locate(c)
	res, err := h.s.change(ctx, h.cred, c)
	return res.Attr, err
}

// Truncate cuts the file, or extends it by a hole, to size bytes.
func (h *Handle) Truncate(ctx context.Context, size int64) error {
	if err := h.data(ctx, true); err != nil {
		return err
	}
	if size < 0 || !h.writable() {
		return syscall.EINVAL
	}
	c := &command.SetAttr{Mask: command.SetSize, Size: size, Handle: true, End: h.f.account.written()}
	a, err := h.SetAttr(ctx, c)
	if err == nil {
		h.f.cut(size, &a)
	}
	return err
}

// Sync returns when all that this client has written to the file would survive a loss of power, and everyone can see its
// size without asking the targets.
func (h *Handle) Sync(ctx context.Context) (err error) {
	b, err := h.v.begin(ctx, h.pays, 0)
	if err != nil {
		return err
	}
	defer func() { b.end(0, 0, err) }()
	return h.sync(ctx)
}

func (h *Handle) sync(ctx context.Context) error {
	if err := h.Check(ctx); err != nil || h.f == nil {
		return err // the metadata is durable before it is answered
	}
	if err := h.v.flush(ctx, &h.f.dirty, &h.told); err != nil {
		return err
	}
	return h.report(ctx)
}

// report tells the cluster what was written.
func (h *Handle) report(ctx context.Context) error {
	w := h.f.account.take(h.attr.Ino)
	if w.Mtime == 0 {
		return nil
	}
	res, err := h.s.mutate(ctx, &posix.Cred{}, &command.Report{Files: []command.Written{w}})
	if err != nil {
		h.f.account.restore(w)
		return err
	}
	h.f.account.learn(res.Attr.Version)
	return nil
}

// Close gives the handle up. It does not wait for anything.
func (h *Handle) Close() error {
	if h.closed.Swap(true) {
		return ErrClosed
	}
	if h.f != nil && h.promise.finish(h.s, h.f) {
		h.v.inodes.put(h.f)
		return nil
	}
	w := command.Written{Ino: h.attr.Ino, Close: true}
	if h.f != nil {
		if h.writer {
			w = h.f.account.take(h.attr.Ino)
			w.Close = true
		}
		h.v.inodes.put(h.f)
	}
	if h.writer {
		h.s.reports.add(w)
	} else {
		h.s.holds.drop(h.attr.Ino)
	}
	return nil
}
