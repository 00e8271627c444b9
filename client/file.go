package client

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/metadata/command"
)

// File is an open file with the methods of os.File, except those about descriptors. Its calls end with the context of the FS
// it was opened by.
//
// A Write that has returned is seen by every other client: nothing is held back. A sequential reader may get data that was
// fetched up to a second before, so that another client's later write is not in it. Nothing is fetched ahead of ReadAt, of a
// file opened with O_DIRECT, of one that had a writer when the client last heard of it, or for the first reads of a
// sequence.
type File struct {
	handleRef

	fs     *FS
	h      *volume.Handle
	name   string
	ctx    context.Context // ends with Close
	cancel context.CancelFunc

	mu    sync.Mutex // held while the position is in use
	pos   int64
	ahead volume.Readahead
	dir   dirCursor
}

// handleRef lets packages of this module reach the handle; see [volume.Ref].
type handleRef = volume.Ref[*volume.Handle]

var errAppend = errors.New("file opened with O_APPEND has no place to write at")

// Open opens a file or directory for reading.
func (f *FS) Open(name string) (*File, error) { return f.OpenFile(name, os.O_RDONLY, 0) }

// Create opens a file for reading and writing, and makes it or cuts it to no bytes.
func (f *FS) Create(name string) (*File, error) {
	return f.OpenFile(name, os.O_RDWR|os.O_CREATE|os.O_TRUNC, 0o666)
}

// OpenFile opens a file as open(2) does; flag has the O_ constants of package os or syscall.
func (f *FS) OpenFile(name string, flag int, perm fs.FileMode) (*File, error) {
	a, err := at(name)
	if err != nil {
		return nil, pathError("open", name, err)
	}
	h, err := f.v.Open(f.ctx, f.cred, a, flag, permBits(perm), f.umask)
	if err != nil {
		return nil, pathError("open", name, err)
	}
	file := &File{handleRef: volume.NewRef(h), fs: f, h: h, name: name, ahead: volume.NewReadahead(h)}
	file.ctx, file.cancel = context.WithCancel(f.chargeTo(name))
	return file, nil
}

// Name returns the name the file was opened by.
func (f *File) Name() string { return f.name }

// fail turns err into what a method returns. io.EOF stays as it is.
func (f *File) fail(op string, err error) error {
	if err == nil || err == io.EOF {
		return err
	}
	if f.h.Closed() {
		err = ErrClosed
	}
	return pathError(op, f.name, err)
}

// Read fills p from the file's position on, with at least one byte unless p is empty or the file has ended.
func (f *File) Read(p []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	n, err := f.ahead.Read(f.ctx, p, f.pos)
	f.pos += int64(n)
	if n > 0 && err == io.EOF {
		err = nil
	}
	return n, f.fail("read", err)
}

// ReadAt fills p from byte off; it returns an error whenever p is not full.
func (f *File) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.h.ReadAt(f.ctx, p, off)
	return n, f.fail("read", err)
}

// Write writes p at the file's position, or behind its end with O_APPEND.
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
	return n, f.fail("write", err)
}

// WriteString is Write of a string.
func (f *File) WriteString(s string) (int, error) { return f.Write([]byte(s)) }

// WriteAt writes p at byte off. It cannot be used with O_APPEND.
func (f *File) WriteAt(p []byte, off int64) (int, error) {
	if f.h.Flags()&os.O_APPEND != 0 {
		return 0, f.fail("write", errAppend)
	}
	n, err := f.h.WriteAt(f.ctx, p, off)
	return n, f.fail("write", err)
}

// Seek sets the position of the next Read or Write. On a directory only the start can be sought, to read it again.
func (f *File) Seek(offset int64, whence int) (int64, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	base := int64(0)
	switch whence {
	case io.SeekStart:
	case io.SeekCurrent:
		base = f.pos
	case io.SeekEnd:
		a, err := f.h.Stat(f.ctx)
		if err != nil {
			return 0, f.fail("seek", err)
		}
		base = a.Size
	default:
		return 0, f.fail("seek", syscall.EINVAL)
	}
	if err := f.h.Check(f.ctx); err != nil {
		return 0, f.fail("seek", err)
	}
	if base+offset < 0 || f.h.Opened().Mode.IsDir() && base+offset != 0 {
		return 0, f.fail("seek", syscall.EINVAL)
	}
	f.pos = base + offset
	f.dir = dirCursor{}
	return f.pos, nil
}

// Truncate cuts the file, or extends it by a hole, to size bytes. The position stays.
func (f *File) Truncate(size int64) error { return f.fail("truncate", f.h.Truncate(f.ctx, size)) }

// Sync returns when all that this client has written to the file would survive a loss of power.
func (f *File) Sync() error { return f.fail("sync", f.h.Sync(f.ctx)) }

// Stat describes the file as it is now.
func (f *File) Stat() (fs.FileInfo, error) {
	a, err := f.h.Stat(f.ctx)
	if err != nil {
		return nil, f.fail("stat", err)
	}
	return newFileInfo(f.name, a), nil
}

// Chmod changes the file's permissions.
func (f *File) Chmod(mode fs.FileMode) error {
	return f.setAttr("chmod", &command.SetAttr{Mask: command.SetMode, Mode: permBits(mode)})
}

// Chown changes the file's owner and group; -1 leaves one as it is.
func (f *File) Chown(uid, gid int) error { return f.setAttr("chown", setOwner(uid, gid)) }

func (f *File) setAttr(op string, c *command.SetAttr) error {
	_, err := f.h.SetAttr(f.ctx, c)
	return f.fail(op, err)
}

// Close ends calls that are under way and gives the file up. It does not wait for data to reach the disks; Sync does.
func (f *File) Close() error {
	if err := f.h.Close(); err != nil {
		return f.fail("close", err)
	}
	f.cancel()
	f.mu.Lock()
	defer f.mu.Unlock()
	f.ahead.Discard()
	return nil
}

// dirCursor is how far a directory was read.
type dirCursor struct {
	after string
	page  []fs.DirEntry // read and not returned
	end   bool
}

const dirPage = 1000 // entries asked for at a time

// ReadDir returns the next n entries in byte order of their names, and io.EOF when there are none; with n <= 0 it returns
// all that are left, and no error at the end.
func (f *File) ReadDir(n int) ([]fs.DirEntry, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.h.Check(f.ctx); err != nil {
		return nil, f.fail("readdir", err)
	}
	if !f.h.Opened().Mode.IsDir() {
		return nil, f.fail("readdir", syscall.ENOTDIR)
	}
	if f.dir.after == "" {
		f.fs.v.HasRead(f.h.Opened())
	}
	list := []fs.DirEntry{}
	for n <= 0 || len(list) < n {
		if len(f.dir.page) == 0 {
			if f.dir.end {
				break
			}
			if err := f.dir.fill(f.ctx, f.fs, f.h.Ino()); err != nil {
				return list, f.fail("readdir", err)
			}
			continue
		}
		k := len(f.dir.page)
		if n > 0 {
			k = min(k, n-len(list))
		}
		list = append(list, f.dir.page[:k]...)
		f.dir.page = f.dir.page[k:]
	}
	if n > 0 && len(list) == 0 {
		return list, io.EOF
	}
	return list, nil
}

// fill asks for the next page.
func (d *dirCursor) fill(ctx context.Context, f *FS, dir posix.Ino) error {
	r, err := f.readDir(ctx, dir, d.after, true)
	if err != nil {
		return err
	}
	for i, e := range r.Entries {
		d.page = append(d.page, &dirEntry{fileInfo{name: e.Name, attr: r.Attrs[i]}})
		d.after = e.Name
	}
	d.end = r.End || len(r.Entries) == 0
	return nil
}

// Readdirnames is ReadDir for the names alone.
func (f *File) Readdirnames(n int) ([]string, error) {
	list, err := f.ReadDir(n)
	names := make([]string, len(list))
	for i, e := range list {
		names[i] = e.Name()
	}
	return names, err
}
