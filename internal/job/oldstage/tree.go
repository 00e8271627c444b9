package oldstage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

// tree is a [store] on a file system.
type tree struct {
	fs      fileSystem // bound to the context of the transfer or task
	top     string     // path in fs of the entry "."
	only    rawString  // see route.Only
	linkTop bool       // top is not followed if it is a symlink
	withS3  bool       // the other side is S3, which has no holes and needs MD5 sums
	// ignoreCtime keeps a chmod or a new hard link from counting as a change, which would stop a drain's removals.
	ignoreCtime bool
	// verify makes a source that changes an error, and has all data read back before it gets its name.
	verify bool
	// overwrite treats existing files like cp; see [output.openExisting]. Such a copy is not resumable.
	overwrite bool
	force     bool               // with overwrite: replace files that are not writable
	published func(entry) error  // if not nil, called when a copy has its final name
	placeTemp func(entry) string // if not nil, chooses temporary paths
	streamed  func(bytes int64)  // called for each read of a stream
	steps     *atomic.Int64      // see Result.Steps
}

func (t *tree) close() {
	if c, ok := t.fs.(confinedFS); ok {
		_ = c.Close() // only a directory is open
	}
}

// join converts the path of an entry to one in t.fs.
func (t *tree) join(name string) string {
	if name == "." {
		return t.top
	}
	return filetree.Join(t.top, name)
}

// open does not follow a symlink below the top, and does not block on a FIFO.
func (t *tree) open(name string, flag int) (file, error) {
	if name != t.top {
		flag |= unix.O_NOFOLLOW
	}
	return t.fs.OpenFile(name, flag|unix.O_NONBLOCK, 0o600)
}

// newEntry drops setuid and setgid unless a copy will have the same owner or group, respectively.
func (t *tree) newEntry(name string, info fs.FileInfo) entry {
	a := filetree.Attr(info)
	e := entry{
		Path: rawString(name), Mode: info.Mode(), Mtime: a.Mtime, fullMode: info.Mode(),
		id: fileID{ino: a.Ino}, ctime: a.Ctime, uid: int(a.UID), gid: int(a.GID), linked: a.Nlink > 1,
		history: newHistory(a), hasXattrs: a.HasXattrs, writing: a.Writing, btime: a.Btime, generation: a.Generation,
	}
	_, e.followed = info.(renamedInfo)
	if st, ok := info.Sys().(*syscall.Stat_t); ok {
		e.id.dev = st.Dev
	}
	if e.uid != os.Geteuid() {
		e.Mode &^= fs.ModeSetuid
	}
	if e.gid != os.Getegid() {
		e.Mode &^= fs.ModeSetgid
	}
	if info.IsDir() {
		if t.only == "" { // otherwise its other entries do not matter
			e.Version = fmt.Sprint(int64(a.Mtime))
		}
		return e
	}
	if t.ignoreCtime {
		a.Ctime = 0
	}
	// Unlike the mtime, the ctime cannot be set back after a write.
	e.Size, e.Version = a.Size, fmt.Sprintf("%d-%d-%d", a.Size, a.Mtime, a.Ctime)
	// Pipes and files in /proc or /sys have no reliable size.
	e.stream = !t.verify && (e.isSpecial() || e.Mode.IsRegular() && a.Blocks == 0 && a.Size <= int64(os.Getpagesize()))
	e.Sparse = !t.withS3 && !e.stream && a.Blocks*512 < a.Size
	return e
}

func (t *tree) checkWritable(ctx context.Context) error {
	_, remove, err := t.placeMarker(ctx, true)
	if err != nil {
		return fmt.Errorf("cannot create files there: %w", cmp.Or(errors.Unwrap(err), err))
	}
	remove()
	return nil
}

// placeMarker guards against a path that names a different directory on each node, such as /tmp.
// It creates a file in a destination, and identifies a source by the ctime of its top, which a copy
// cannot preserve.
func (t *tree) placeMarker(ctx context.Context, write bool) (entry, func(), error) {
	if !write {
		e, err := t.stat(ctx, entry{Path: cmp.Or(t.only, ".")})
		return entry{Path: e.Path, Version: fmt.Sprint(int64(e.ctime))}, func() {}, err
	}
	name := newTempPath("", entry{})
	f, err := t.open(t.join(name), createFlags)
	if err != nil {
		return entry{}, nil, err
	}
	_ = f.Close() // nothing was written
	return entry{Path: rawString(name)}, func() { t.discard(entry{}, t.join(name)) }, nil
}

func (t *tree) probe(ctx context.Context, marker entry) error {
	e, err := t.stat(ctx, marker)
	differs := err == nil && marker.Version != "" && fmt.Sprint(int64(e.ctime)) != marker.Version
	if differs || errors.Is(err, fs.ErrNotExist) {
		return errors.New("the directory is not shared with this node")
	}
	return err
}

func (t *tree) list(ctx context.Context, dir string, visit func([]entry)) error {
	if t.only != "" {
		return listOnly(ctx, t, t.only, visit)
	}
	f, err := t.open(t.join(dir), os.O_RDONLY|syscall.O_DIRECTORY)
	if err != nil {
		return err
	}
	defer f.Close()
	for ctx.Err() == nil {
		infos, err := f.ReadPage()
		if err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
		page := make([]entry, len(infos))
		for i, info := range infos {
			page[i] = t.newEntry(path.Join(dir, info.Name()), info)
		}
		visit(page)
	}
	return ctx.Err()
}

func (t *tree) stat(_ context.Context, e entry) (entry, error) {
	if e.Pin != nil { // each read checks it
		return e, nil
	}
	stat := t.fs.Lstat
	if e.Path == "." && !t.linkTop {
		stat = t.fs.Stat
	}
	info, err := stat(t.join(e.path()))
	if err != nil {
		return entry{}, err
	}
	return t.newEntry(e.path(), info), nil
}

func (t *tree) split(_ context.Context, e *entry) ([]span, error) {
	if t.verify {
		return splitEvenly(e.Size), nil
	}
	f, err := t.open(t.join(e.path()), os.O_RDONLY) // fails before a destination is truncated
	if err != nil {
		return nil, err
	}
	defer f.Close()
	err = t.refresh(f, e)
	return splitEvenly(e.Size), err
}

// refresh updates e, whose file may have changed while it was queued.
func (t *tree) refresh(f file, e *entry) error {
	info, err := f.Stat()
	if err != nil {
		return err
	}
	now := t.newEntry(e.path(), info)
	now.Sparse, now.stream = e.Sparse, e.stream // these depend on the destination too
	*e = now
	return nil
}

func (t *tree) read(ctx context.Context, e *entry, s span, visit func(int64, []byte) error) error {
	if e.Pin != nil {
		return t.readPinned(ctx, e, s, visit)
	} else if e.isSymlink() {
		target, err := t.fs.Readlink(t.join(e.path()))
		if err != nil {
			return err
		} else if err := visit(0, []byte(target)); err != nil || !t.verify {
			return err
		}
		return checkUnchanged(ctx, t, e)
	} else if e.stream {
		return t.readStream(ctx, e, visit)
	}
	f, err := t.open(t.join(e.path()), os.O_RDONLY)
	if err != nil {
		return err
	}
	defer f.Close()
	if !t.verify {
		return t.readLatest(ctx, f, e, s, visit)
	}
	readErr := t.scan(ctx, f, s, e.Sparse, visit)
	info, err := f.Stat()
	if err == nil && t.newEntry(e.path(), info).Version != e.Version {
		return errChanged
	}
	return cmp.Or(readErr, err)
}

// readLatest accepts a file that has changed since it was listed, but never mixes the ranges of two inodes.
func (t *tree) readLatest(ctx context.Context, f file, e *entry, s span, visit func(int64, []byte) error) error {
	now, err := f.Attr()
	switch replaced := now.Ino != e.id.ino; {
	case err != nil:
		return err
	case s.Len < e.Size && replaced:
		return errChanged
	case s.Len == e.Size && (replaced || now.Ctime > e.ctime || now.Size > e.Size):
		if err := t.refresh(f, e); err != nil {
			return err
		}
		s.Len = e.Size
	}
	return t.scan(ctx, f, s, e.Sparse, visit)
}

// readStream passes a file to visit until EOF.
func (t *tree) readStream(ctx context.Context, e *entry, visit func(int64, []byte) error) error {
	f, err := t.fs.OpenFile(t.join(e.path()), os.O_RDONLY, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	buf := bufpool.Get(segmentBytes)
	defer buf.Release()
	for off := int64(0); ctx.Err() == nil; off += segmentBytes {
		n, err := io.ReadFull(f, buf.B)
		if err != nil && err != io.EOF && err != io.ErrUnexpectedEOF {
			return err
		}
		t.streamed(int64(n))
		if err := visit(off, buf.B[:n]); err != nil || n < segmentBytes {
			return err
		}
	}
	return ctx.Err()
}

// scan passes a range of f to visit, a segment at a time. With skipHoles, f must be an [io.Seeker].
func (t *tree) scan(ctx context.Context, f io.ReaderAt, s span, skipHoles bool, visit func(int64, []byte) error) error {
	if s.Len == 0 {
		return nil
	}
	buf := bufpool.Get(int(min(s.Len, segmentBytes)))
	defer buf.Release()
	for off, end := s.Off, s.Off+s.Len; off < end; off += segmentBytes {
		if err := ctx.Err(); err != nil {
			return err
		}
		if skipHoles {
			data := findData(f.(io.Seeker), off)
			if data >= end {
				break
			}
			off += (data - off) / segmentBytes * segmentBytes
		}
		p := buf.B[:min(segmentBytes, end-off)]
		if n, err := f.ReadAt(p, off); n < len(p) {
			if err == io.EOF {
				err = io.ErrUnexpectedEOF
			}
			return err
		}
		if err := visit(off, p); err != nil {
			return err
		}
		t.steps.Add(1)
	}
	return nil
}

// findData returns the first offset from off on that is not known to be in a hole.
func findData(f io.Seeker, off int64) int64 {
	data, err := f.Seek(off, unix.SEEK_DATA)
	if errors.Is(err, syscall.ENXIO) {
		data, err = f.Seek(0, io.SeekEnd)
	}
	if err != nil {
		return off
	}
	return max(data, off)
}
