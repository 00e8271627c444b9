package client

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/filemode"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
)

// File is an open file. It has the methods of os.File, except those that involve descriptors, and
// is safe for concurrent use. Its calls use the context of the FS that opened it.
//
// Writes are not buffered: they are visible to other clients on return. Sequential Read calls use
// readahead, so they may miss another client's writes from the last second. That never includes
// writes that were complete when the file was opened. There is no readahead for ReadAt, with O_DIRECT,
// or if the file had a writer when this client last fetched its attributes.
type File struct {
	handleRef

	fs     *FS
	h      *volume.Handle
	name   string
	ctx    context.Context // canceled by Close
	cancel context.CancelFunc

	mu  sync.Mutex // guards the fields below; held for the duration of I/O that uses them
	pos int64      // offset of the next Read or Write
	dir dirCursor
}

// handleRef lets packages of this module reach the handle; see [volume.Ref].
type handleRef = volume.Ref[*volume.Handle]

var errAppend = errors.New("invalid use of WriteAt with O_APPEND")

// Open opens a file or directory for reading.
func (f *FS) Open(name string) (*File, error) { return f.OpenFile(name, os.O_RDONLY, 0) }

// Create creates or truncates a file and opens it for reading and writing.
func (f *FS) Create(name string) (*File, error) {
	return f.OpenFile(name, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o666)
}

// OpenFile opens a file like open(2). flag combines the O_ constants of package os or syscall, and
// perm, less the umask, applies if the file is created. The caller must close the file.
func (f *FS) OpenFile(name string, flag int, perm fs.FileMode) (*File, error) {
	a, err := parsePath(name)
	if err != nil {
		return nil, pathError("open", name, err)
	}
	h, err := f.v.Open(f.ctx, f.cred, a, flag, filemode.Perm(perm), f.umask)
	if err != nil {
		return nil, pathError("open", name, err)
	}
	file := &File{handleRef: volume.NewRef(h), fs: f, h: h, name: name}
	file.ctx, file.cancel = context.WithCancel(f.chargeTo(name))
	return file, nil
}

// Name returns the name that was passed to Open.
func (f *File) Name() string { return f.name }

// wrapError wraps err in an *fs.PathError, unless it is nil or io.EOF.
func (f *File) wrapError(op string, err error) error {
	if err == nil || err == io.EOF {
		return err
	}

	// Close cancels the calls in progress, which should report the close and not a canceled context.
	if f.h.Closed() {
		err = ErrClosed
	}
	return pathError(op, f.name, err)
}

// Read reads up to len(p) bytes at the current offset. At end of file it returns 0, io.EOF.
func (f *File) Read(p []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	n, err := f.h.ReadNext(f.ctx, p, f.pos)
	f.pos += int64(n)
	if n > 0 && err == io.EOF {
		err = nil
	}
	return n, f.wrapError("read", err)
}

// ReadAt reads len(p) bytes at byte offset off. A short read always returns an error: io.EOF at end
// of file, or EIO at data that is corrupt on all replicas. Holes read as zeros.
func (f *File) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.h.ReadAt(f.ctx, p, off)
	return n, f.wrapError("read", err)
}

// Write writes p at the current offset, or at end of file with O_APPEND. It returns EDQUOT if a
// quota is exceeded. p is not retained.
func (f *File) Write(p []byte) (n int, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	off := f.pos
	if f.h.Flags()&os.O_APPEND != 0 {
		off, n, err = f.h.Append(f.ctx, p)
	} else {
		n, err = f.h.WriteAt(f.ctx, p, off)
	}
	if n > 0 {
		f.pos = off + int64(n)
	}
	return n, f.wrapError("write", err)
}

// WriteString is like Write but takes a string.
func (f *File) WriteString(s string) (int, error) { return f.Write([]byte(s)) }

// WriteAt writes p at byte offset off. It fails if the file was opened with O_APPEND.
func (f *File) WriteAt(p []byte, off int64) (int, error) {
	if f.h.Flags()&os.O_APPEND != 0 {
		return 0, f.wrapError("write", errAppend)
	}
	n, err := f.h.WriteAt(f.ctx, p, off)
	return n, f.wrapError("write", err)
}

// Seek sets the offset of the next Read or Write. A directory can only be rewound to offset 0.
func (f *File) Seek(offset int64, whence int) (int64, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	base := int64(0)
	switch whence {
	case io.SeekStart:
	case io.SeekCurrent:
		base = f.pos
	case io.SeekEnd:
		// Another client may have changed the size since the file was opened.
		a, err := f.h.Stat(f.ctx)
		if err != nil {
			return 0, f.wrapError("seek", err)
		}
		base = a.Size
	default:
		return 0, f.wrapError("seek", syscall.EINVAL)
	}

	// The other cases make no request, but must fail on a closed file too, as in package os.
	if err := f.h.Check(f.ctx); err != nil {
		return 0, f.wrapError("seek", err)
	}

	// A listing continues after a name, so no offset but 0 has a meaning in a directory.
	if base+offset < 0 || f.h.OpenAttr().Mode.IsDir() && base+offset != 0 {
		return 0, f.wrapError("seek", syscall.EINVAL)
	}
	f.pos = base + offset
	f.dir = dirCursor{}
	return f.pos, nil
}

// Truncate sets the file size in bytes, extending with a hole. It does not change the offset.
func (f *File) Truncate(size int64) error { return f.wrapError("truncate", f.h.Truncate(f.ctx, size)) }

// Sync makes this client's writes to the file durable across power loss. Like fsync(2), it returns
// EIO once if unsynced data may have been lost.
func (f *File) Sync() error { return f.wrapError("sync", f.h.Sync(f.ctx)) }

// Stat returns the file's current attributes.
func (f *File) Stat() (fs.FileInfo, error) {
	a, err := f.h.Stat(f.ctx)
	if err != nil {
		return nil, f.wrapError("stat", err)
	}
	return newFileInfo(f.name, a), nil
}

// Chmod changes the file's permissions.
func (f *File) Chmod(mode fs.FileMode) error {
	return f.setAttr("chmod", &command.SetAttr{Mask: command.SetMode, Mode: filemode.Perm(mode)})
}

// Chown changes the file's owner and group. A value of -1 leaves that ID unchanged.
func (f *File) Chown(uid, gid int) error { return f.setAttr("chown", setOwner(uid, gid)) }

func (f *File) setAttr(op string, c *command.SetAttr) error {
	_, err := f.h.SetAttr(f.ctx, c)
	return f.wrapError(op, err)
}

// Close closes the file and cancels calls in progress. It does not imply Sync.
func (f *File) Close() error {
	if err := f.h.Close(); err != nil {
		return f.wrapError("close", err)
	}
	f.cancel()
	return nil
}

// dirCursor is the position of a directory listing.
type dirCursor struct {
	after string        // last name fetched
	page  []fs.DirEntry // fetched but not yet returned
	end   bool          // there is no further page
}

const dirPageSize = 1000 // entries per ReadDir RPC

// ReadDir returns up to n further entries, sorted bytewise by name, or io.EOF at the end of the
// directory. If n <= 0, it returns all remaining entries and never io.EOF.
func (f *File) ReadDir(n int) ([]fs.DirEntry, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.h.Check(f.ctx); err != nil {
		return nil, f.wrapError("readdir", err)
	}
	if !f.h.OpenAttr().Mode.IsDir() {
		return nil, f.wrapError("readdir", syscall.ENOTDIR)
	}
	if f.dir.after == "" {
		f.fs.v.TouchAtime(f.h.OpenAttr())
	}
	list, err := f.dir.read(f.ctx, f.fs, f.h.Ino(), n)
	if err == nil && n > 0 && len(list) == 0 {
		err = io.EOF
	}
	return list, f.wrapError("readdir", err)
}

// read returns up to n further entries, or all if n <= 0. After an error it returns those that it has.
func (d *dirCursor) read(ctx context.Context, f *FS, dir posix.Ino, n int) (list []fs.DirEntry, err error) {
	for !d.end && (n <= 0 || len(d.page) < n) {
		var r *wire.ReadDirReply
		r, err = f.readDir(ctx, dir, d.after, true)
		if err != nil {
			break
		}
		for i, e := range r.Entries {
			d.page = append(d.page, fs.FileInfoToDirEntry(&fileInfo{name: e.Name, attr: r.Attrs[i]}))
			d.after = e.Name
		}
		d.end = r.End || len(r.Entries) == 0
	}
	if n <= 0 || n > len(d.page) {
		n = len(d.page)
	}
	list = append([]fs.DirEntry{}, d.page[:n]...)
	d.page = d.page[n:]
	return list, err
}

// Readdirnames is like ReadDir but returns only the names.
func (f *File) Readdirnames(n int) ([]string, error) {
	list, err := f.ReadDir(n)
	names := make([]string, len(list))
	for i, e := range list {
		names[i] = e.Name()
	}
	return names, err
}
