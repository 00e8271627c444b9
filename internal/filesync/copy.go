package filesync

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/posix"
)

// segment is the most that one read and one write of a copy carry: a chunk of the default size.
const segment = 4 << 20

// Copier copies files, with the modes and times they have, between two file systems or within one. Failures are reported
// one by one and the rest is copied nonetheless.
type Copier struct {
	From, To  FS
	SameFS    bool // From and To are one, so a file could be copied onto itself
	Recursive bool // copies directories, and symbolic links as such
	Owners    bool // keeps owner and group, when root runs it
	Force     bool // removes files that cannot be written to
	Keep      bool // replaces no file
	Pool      Pool
	Report    func(error)  // may be called by several goroutines at once
	Bytes     atomic.Int64 // done, holes included

	root    posix.Ino // of the directory that is copied to, which is not copied into itself
	buffers sync.Pool
}

// Copy copies src to the name dst and returns when that is done.
func (c *Copier) Copy(ctx context.Context, src, dst string) {
	c.root = 0
	stat := c.From.Stat
	if c.Recursive {
		stat = c.From.Lstat
	}
	info, err := stat(src)
	switch {
	case err != nil || !info.IsDir():
	case !c.Recursive:
		err = fmt.Errorf("-r not given: leaving out directory %s", Quote(src))
	case c.SameFS && strings.HasPrefix(path.Clean("/"+dst)+"/", path.Clean("/"+src)+"/"):
		err = fmt.Errorf("cannot copy directory %s into itself, %s", Quote(src), Quote(dst))
	}
	if err == nil {
		err = c.entry(ctx, src, dst, info)
	}
	if err != nil {
		c.Report(err)
	}
}

// entry copies one file of any kind, and what is below it.
func (c *Copier) entry(ctx context.Context, src, dst string, info fs.FileInfo) error {
	if err := c.sameFile(src, dst, info); err != nil {
		return err
	}
	if c.Keep && !info.IsDir() {
		if _, err := c.To.Lstat(dst); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	var err error
	switch {
	case info.IsDir():
		err = c.directory(ctx, src, dst, info)
	case info.Mode()&fs.ModeSymlink != 0:
		err = c.link(src, dst)
	case info.Mode().IsRegular() || !c.Recursive:
		err = c.file(ctx, src, dst, info)
	default:
		err = fmt.Errorf("%s is neither file, directory nor link: left out", Quote(src))
	}
	if err != nil || !c.Owners || os.Geteuid() != 0 {
		return err
	}
	return c.own(dst, info)
}

// own gives dst the owner and group of the file it is a copy of, and the bits of its mode that only count with them.
func (c *Copier) own(dst string, info fs.FileInfo) error {
	a := Attr(info)
	if err := c.To.Lchown(dst, int(a.UID), int(a.GID)); err != nil || a.Mode.IsSymlink() {
		return err
	}
	return c.To.Chmod(dst, info.Mode()&modeBits)
}

func (c *Copier) sameFile(src, dst string, info fs.FileInfo) error {
	if !c.SameFS {
		return nil
	}
	ino := Attr(info).Ino
	if c.root != 0 && c.root == ino {
		return fmt.Errorf("cannot copy directory %s into itself", Quote(src))
	}
	if there, err := c.To.Stat(dst); err == nil && Attr(there).Ino == ino {
		return fmt.Errorf("%s and %s are the same file", Quote(src), Quote(dst))
	}
	return nil
}

func (c *Copier) directory(ctx context.Context, src, dst string, info fs.FileInfo) error {
	mode := info.Mode().Perm() | 0o700 // until its entries are written
	made, err := c.makeDir(dst, mode)
	if err != nil {
		return err
	}
	entries, err := c.From.ReadDir(src)
	if err != nil {
		c.Report(err) // and copy those that were read
	}
	var g errgroup.Group
	for _, e := range entries {
		if ctx.Err() != nil {
			break
		}
		c.Pool.Go(&g, func() error {
			info, err := e.Info()
			if err == nil {
				err = c.entry(ctx, Join(src, e.Name()), Join(dst, e.Name()), info)
			}
			if err != nil {
				c.Report(err)
			}
			return nil
		})
	}
	_ = g.Wait() // they have reported for themselves
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if kept := keptMode(info); made && kept != mode {
		if err = c.To.Chmod(dst, kept); err != nil {
			return err
		}
	}
	if err = c.To.Chtimes(dst, time.Time{}, info.ModTime()); made {
		return err
	}
	return nil // the directory may be another user's
}

// makeDir makes the directory dst unless there is one.
func (c *Copier) makeDir(dst string, mode fs.FileMode) (made bool, err error) {
	err = c.To.Mkdir(dst, mode)
	if err != nil && !errors.Is(err, fs.ErrExist) {
		return false, err
	}
	made = err == nil
	if made && (!c.SameFS || c.root != 0) {
		return true, nil
	}
	there, err := c.To.Stat(dst)
	switch {
	case err != nil:
		return made, err
	case !there.IsDir():
		return false, fmt.Errorf("cannot overwrite non-directory %s with a directory", Quote(dst))
	case c.SameFS && c.root == 0:
		c.root = Attr(there).Ino // the first call is over before there are others
	}
	return made, nil
}

func (c *Copier) link(src, dst string) error {
	target, err := c.From.Readlink(src)
	if err != nil {
		return err
	}
	err = c.To.Symlink(target, dst)
	if !errors.Is(err, fs.ErrExist) {
		return err
	}
	if there, e := c.To.Lstat(dst); e == nil && there.IsDir() {
		return fmt.Errorf("cannot overwrite directory %s with a link", Quote(dst))
	}
	if err = c.To.Remove(dst); err != nil {
		return err
	}
	return c.To.Symlink(target, dst)
}

func (c *Copier) file(ctx context.Context, src, dst string, info fs.FileInfo) error {
	return c.fill(ctx, src, dst, info, c.To.Create)
}

// fill copies a file to the draft that create begins.
func (c *Copier) fill(ctx context.Context, src, dst string, info fs.FileInfo, create func(string, fs.FileMode) (Draft, error)) error {
	in, err := c.From.Open(src)
	if err != nil {
		return err
	}
	defer in.Close()
	mode := keptMode(info)
	out, err := create(dst, mode)
	if c.Force && errors.Is(err, fs.ErrPermission) && c.To.Remove(dst) == nil {
		out, err = create(dst, mode)
	}
	if err != nil {
		return err
	}
	if err = c.data(ctx, in, out, info); err != nil {
		return Failed(out, dst, err)
	}
	return out.Commit(mode, info.ModTime())
}

// keptMode returns the permissions a copy gets. It runs as another user only what that user owns.
func keptMode(info fs.FileInfo) fs.FileMode {
	mode, a := info.Mode(), Attr(info)
	if int(a.UID) != os.Geteuid() {
		mode &^= fs.ModeSetuid
	}
	if int(a.GID) != os.Getegid() {
		mode &^= fs.ModeSetgid
	}
	return mode & modeBits
}

// modeBits are what chmod changes.
const modeBits = fs.ModePerm | fs.ModeSetuid | fs.ModeSetgid | fs.ModeSticky

// data copies what in holds. Segments travel beside each other, holes not at all.
func (c *Copier) data(ctx context.Context, in, out File, info fs.FileInfo) error {
	size := info.Size()
	_, stream := out.(device)
	// A pipe, or a file of /proc or /sys, ends where it ends.
	if stream || !info.Mode().IsRegular() || size == 0 || size <= int64(os.Getpagesize()) && Attr(info).Blocks == 0 {
		n, err := io.Copy(out, contextReader{ctx, in})
		c.Bytes.Add(n)
		return err
	}
	sparse := sparse(info)
	g, going := errgroup.WithContext(ctx)
	for off := int64(0); off < size && going.Err() == nil; {
		start, end := off, size
		if sparse {
			start, end = nextData(in, off, size)
			c.Bytes.Add(start - off)
		}
		for ; start < end && going.Err() == nil; start += segment {
			at, n := start, min(segment, end-start)
			c.Pool.Go(g, func() error { return c.segment(going, in, out, at, n, sparse) })
		}
		off = end
	}
	if err := g.Wait(); err != nil {
		return err
	}
	if _, old := out.(*part); ctx.Err() != nil || !sparse && !old {
		return ctx.Err()
	}
	return out.Truncate(size)
}

// sparse reports whether a file has holes.
func sparse(info fs.FileInfo) bool { return Attr(info).Blocks*512 < info.Size() }

// buffer returns room for a segment, to be put back to c.buffers.
func (c *Copier) buffer() *[segment]byte {
	if buf, ok := c.buffers.Get().(*[segment]byte); ok {
		return buf
	}
	return new([segment]byte)
}

// segment copies n bytes at off, or less when the file has become shorter.
func (c *Copier) segment(ctx context.Context, in io.ReaderAt, out io.WriterAt, off, n int64, sparse bool) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	buf := c.buffer()
	defer c.buffers.Put(buf)
	got, err := in.ReadAt(buf[:n], off)
	if err != nil && err != io.EOF {
		return err
	}
	if sparse {
		err = writeData(out, buf[:got], off)
	} else if _, err = out.WriteAt(buf[:got], off); err != nil {
		return err
	}
	c.Bytes.Add(n)
	return err
}

// block is the smallest hole that a copy keeps where the file system cannot tell holes from data.
const block = 64 << 10

var zeros [block]byte

// writeData writes the blocks of p that are not all zeros.
func writeData(out io.WriterAt, p []byte, off int64) error {
	start := 0 // of the data that is not written yet
	for at := 0; at < len(p); at += block {
		end := min(at+block, len(p))
		if !bytes.Equal(p[at:end], zeros[:end-at]) {
			continue
		}
		if start < at {
			if _, err := out.WriteAt(p[start:at], off+int64(start)); err != nil {
				return err
			}
		}
		start = end
	}
	if start == len(p) {
		return nil
	}
	_, err := out.WriteAt(p[start:], off+int64(start))
	return err
}

// nextData returns the first range of f from off on that is no hole. A file system that cannot tell has none.
func nextData(f io.Seeker, off, size int64) (start, end int64) {
	start, err := f.Seek(off, unix.SEEK_DATA)
	if errors.Is(err, syscall.ENXIO) {
		return size, size
	} else if err != nil {
		return off, size
	}
	if end, err = f.Seek(start, unix.SEEK_HOLE); err != nil {
		end = size
	}
	return min(start, size), min(end, size)
}

// contextReader ends a stream when its context has ended.
type contextReader struct {
	ctx context.Context
	io.Reader
}

func (r contextReader) Read(p []byte) (int, error) {
	if err := r.ctx.Err(); err != nil {
		return 0, err
	}
	return r.Reader.Read(p)
}
