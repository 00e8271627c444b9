package dir

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
)

// Tree is a [store.Store] in a local file system or in BenchFS.
type Tree struct {
	fs      fileSystem
	top     string // path in fs of the entry "."
	options store.Options

	unlocking sync.Mutex // serializes appends to the unlock log
}

// NewTree returns the store whose top is a directory or file of fsys. It need not be closed. A call that waits for a
// cluster ends with the context to which fsys is bound.
func NewTree(fsys filetree.FS, top string, o store.Options) *Tree {
	return &Tree{fs: fsys, top: top, options: o}
}

// OpenTree returns the directory at l, outside of which it writes nothing. The caller must close it.
func OpenTree(l store.Location, options store.Options) (*Tree, error) {
	// With the final dot, opening a FIFO fails instead of waiting for a writer.
	root, err := os.OpenRoot(l.String() + "/.")
	if err != nil {
		return nil, store.DropPath(err)
	}
	return &Tree{fs: confinedFS{root}, top: ".", options: options}, nil
}

// Root returns the directory of a tree that was opened from a [store.Location], or else nil. The tree owns it.
func (t *Tree) Root() *os.Root {
	confined, _ := t.fs.(confinedFS)
	return confined.Root
}

// Close implements [store.Store].
func (t *Tree) Close() {
	if root := t.Root(); root != nil {
		_ = root.Close() // nothing was written through it
	}
}

// Join converts the path of an entry to one in the tree's file system.
func (t *Tree) Join(name string) string {
	if name == "." {
		return t.top
	}
	return filetree.Join(t.top, t.options.ToStored(name))
}

// open takes a result of Join. A new file is private until it gets its attributes.
func (t *Tree) open(name string, flag int) (filetree.File, error) {
	// Since the listing, the file may have been replaced by a symlink to another one, or by a FIFO that would block.
	if name != t.top {
		flag |= unix.O_NOFOLLOW
	}
	t.refreshAttrs(name)
	return t.fs.OpenFile(name, flag|unix.O_NONBLOCK, 0o600)
}

// isDestination reports whether the tree is that of a drain. Other hosts change its files, so attributes that this one
// has cached would make a job resume from a truncated file, or take a good one for changed.
func (t *Tree) isDestination() bool { return t.options.Drained || t.options.StableVersions }

// refreshAttrs takes a result of Join.
func (t *Tree) refreshAttrs(name string) {
	if !t.isDestination() {
		return
	}
	if root := t.Root(); root != nil {
		name = filetree.Join(root.Name(), name)
	}
	filetree.RefreshAttrs(unix.AT_FDCWD, name)
}

// newEntry applies the options to the result of [store.NewEntry].
func (t *Tree) newEntry(name string, info fs.FileInfo) store.Entry {
	e := store.NewEntry(name, info)

	if t.isDestination() {
		e.Version = e.StableVersion()
	}

	// The destination may have given the job's files the group of a project. Their owner has still set the bit.
	if t.options.Drained && e.Unsafe != 0 && (e.Mode.IsDir() || e.Inode.UID == os.Geteuid()) {
		e.Unsafe = 0
	}

	// Pipes have no size. Files in /proc and /sys have no blocks, and claim to have no bytes or one page.
	if t.options.Unverified {
		isVirtual := e.Mode.IsRegular() && filetree.Attr(info).Blocks == 0 && e.Size <= int64(os.Getpagesize())
		e.Stream = isVirtual || e.IsSpecial()
		e.Sparse = e.Sparse && !e.Stream
	}
	return e
}

// Identify implements [store.Store]. It goes by the ctime, which no copy of the directory can have preserved.
func (t *Tree) Identify(ctx context.Context) (store.Proof, error) {
	e, err := t.statFresh(ctx, cmp.Or(t.options.Only, "."))
	return store.Proof{Path: store.RawString(e.Path), Ctime: e.Inode.Ctime}, err
}

// PlaceProof implements [store.Store].
func (t *Tree) PlaceProof(dir string) (store.Proof, func(), error) {
	name := path.Join(dir, store.NewTempName(store.Entry{}))
	f, err := t.open(t.Join(name), createFlags)
	if err != nil {
		return store.Proof{}, nil, err
	}
	_ = f.Close() // nothing was written

	return store.Proof{Path: store.RawString(name)}, func() { t.Discard(store.Entry{}, t.Join(name)) }, nil
}

// Probe implements [store.Store].
func (t *Tree) Probe(ctx context.Context, p store.Proof) error {
	e, err := t.statFresh(ctx, string(p.Path))
	differs := err == nil && p.Ctime != 0 && e.Inode.Ctime != p.Ctime
	if differs || errors.Is(err, fs.ErrNotExist) {
		return errors.New("the directory is not shared with this node")
	}
	return err
}

// List implements [store.Store].
func (t *Tree) List(ctx context.Context, dir string, visit func([]store.Entry)) error {
	if t.options.Only != "" {
		return store.ListOnly(ctx, t, t.options.Only, visit)
	}

	return t.ListInfos(ctx, dir, func(infos []fs.FileInfo) {
		page := make([]store.Entry, 0, len(infos))
		for _, info := range infos {
			if name, visible := t.options.ToListed(path.Join(t.options.ToStored(dir), info.Name())); visible {
				page = append(page, t.newEntry(name, info))
			}
		}
		visit(page)
	})
}

// ListInfos is like List, but passes all that the file system returns, and leaves nothing out.
func (t *Tree) ListInfos(ctx context.Context, dir string, visit func([]fs.FileInfo)) error {
	f, err := t.open(t.Join(dir), os.O_RDONLY|syscall.O_DIRECTORY)
	if err != nil {
		return err
	}
	defer f.Close()

	for ctx.Err() == nil {
		infos, err := f.ReadPage(t.isDestination())
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
		visit(infos)
	}
	return ctx.Err()
}

// Stat implements [store.Store].
func (t *Tree) Stat(_ context.Context, name string) (store.Entry, error) {
	stat := t.fs.Lstat
	if name == "." && !t.options.LinkTop {
		stat = t.fs.Stat
	}

	t.refreshAttrs(t.Join(name))
	info, err := stat(t.Join(name))
	if err != nil {
		return store.Entry{}, err
	}
	return t.newEntry(name, info), nil
}

// StatDir implements [store.Store].
func (t *Tree) StatDir(ctx context.Context, name string) (store.Entry, error) {
	return t.statFresh(ctx, name)
}

// statFresh is Stat for a result that is compared with a later one, or with another host's. If it came from this
// host's cache, a source that another host wrote shortly before the job would seem to be changing, or not to be shared.
func (t *Tree) statFresh(ctx context.Context, name string) (store.Entry, error) {
	// Stat itself refreshes the attributes of a destination.
	if t.options.External && !t.isDestination() {
		filetree.RefreshAttrs(unix.AT_FDCWD, t.Join(name))
	}
	return t.Stat(ctx, name)
}

// CheckUnchanged implements [store.Source]. A directory changes when it gains or loses an entry.
func (t *Tree) CheckUnchanged(ctx context.Context, e *store.Entry) error {
	now, err := t.Stat(ctx, e.Path)
	if err != nil {
		return err
	}
	if !hasBytesOf(now, e) {
		return store.ErrChanged
	}

	// The entry was complete in the listing, and stays as it is. Since then, Unlock may have changed its mode.
	return nil
}

// Split implements [store.Source].
func (t *Tree) Split(_ context.Context, e *store.Entry) ([]store.Span, error) {
	// The next step may truncate the destination in place, so an unreadable source must fail here.
	if t.options.Unverified {
		f, err := t.open(t.Join(e.Path), os.O_RDONLY)
		if err != nil {
			return nil, err
		}
		defer f.Close()

		if err := t.refresh(f, e); err != nil {
			return nil, err
		}
	} else if e.Sparse {
		return t.splitSparse(*e)
	}
	return store.SplitEvenly(e.Size), nil
}

// splitSparse joins adjacent ranges that have no data, since each range costs a task. They still cover the whole file,
// so a wrong answer about holes loses nothing here.
func (t *Tree) splitSparse(e store.Entry) (spans []store.Span, _ error) {
	f, err := t.open(t.Join(e.Path), os.O_RDONLY)
	if err != nil {
		return nil, err
	}
	defer f.Close()

	var data int64 // the first offset with data, from the start of the last span on
	for _, s := range store.SplitEvenly(e.Size) {
		if len(spans) > 0 && data >= s.Off+s.Len {
			spans[len(spans)-1].Len += s.Len
			continue
		}
		spans = append(spans, s)
		data = seekData(f, s.Off)
	}
	return spans, nil
}

// refresh updates e, whose file may have changed while it was queued.
func (t *Tree) refresh(f filetree.File, e *store.Entry) error {
	info, err := f.Stat()
	if err != nil {
		return err
	}

	// The caller may have adapted these two fields to the destination.
	now := t.newEntry(e.Path, info)
	now.Sparse = e.Sparse
	now.Stream = e.Stream
	*e = now
	return nil
}

// Read implements [store.Source].
func (t *Tree) Read(ctx context.Context, e *store.Entry, s store.Span, visit store.SegmentFunc) error {
	switch {
	case e.IsSymlink():
		return t.readSymlink(ctx, e, visit)
	case e.Stream:
		return t.readStream(ctx, e, visit)
	}

	f, err := t.open(t.Join(e.Path), os.O_RDONLY)
	if err != nil {
		return err
	}
	defer f.Close()
	if t.options.Unverified {
		return t.readLatest(ctx, f, e, s, visit)
	}

	// Where times are whole seconds, as in Lustre, a further write in the second of the listed one keeps the version.
	// Ranges from before and after that write would all pass the check below.
	if err := wait.PastSecond(ctx, findListedCtime(e).Time()); err != nil {
		return err
	}

	// The version is checked after the read, so that it covers a write during it. A change also explains a read
	// error, as when the file has shrunk, and so takes precedence.
	readErr := t.scan(ctx, f, s, e.Sparse, visit)
	info, err := f.Stat()
	if err == nil && !hasBytesOf(t.newEntry(e.Path, info), e) {
		return store.ErrChanged
	}
	return cmp.Or(readErr, err)
}

func (t *Tree) readSymlink(ctx context.Context, e *store.Entry, visit store.SegmentFunc) error {
	target, err := t.fs.Readlink(t.Join(e.Path))
	if err != nil {
		return err
	}
	if !t.options.Unverified {
		if err := t.CheckUnchanged(ctx, e); err != nil {
			return err
		}
	}
	return visit(0, []byte(target))
}

// readLatest accepts a file that has changed since it was listed, as cp does.
func (t *Tree) readLatest(
	ctx context.Context, f filetree.File, e *store.Entry, s store.Span, visit store.SegmentFunc,
) error {
	now, err := f.Attr()
	if err != nil {
		return err
	}

	// Each range opens the file again. If it has been replaced in between, the copy would mix two files, which cp with
	// its one descriptor never does.
	replaced := now.Ino != e.Inode.Ino
	if s.Len < e.Size && replaced {
		return store.ErrChanged
	}

	if s.Len == e.Size && (replaced || now.Ctime > e.Inode.Ctime || now.Size > e.Size) {
		if err := t.refresh(f, e); err != nil {
			return err
		}
		s.Len = e.Size
	}
	return t.scan(ctx, f, s, e.Sparse, visit)
}

// openStream opens an existing file. Unlike open, it waits for the other end of a FIFO, until ctx ends.
func (t *Tree) openStream(ctx context.Context, name string, flag int) (filetree.File, error) {
	if _, local := t.fs.(filetree.Local); local {
		return filetree.OpenStream(ctx, name, flag)
	}
	return t.fs.OpenFile(name, flag, 0)
}

// readStream passes a file to visit until EOF.
func (t *Tree) readStream(ctx context.Context, e *store.Entry, visit store.SegmentFunc) error {
	f, err := t.openStream(ctx, t.Join(e.Path), os.O_RDONLY)
	if err != nil {
		return err
	}
	defer f.Close()

	buf := bufpool.Get(store.SegmentBytes)
	defer buf.Release()
	for off := int64(0); ctx.Err() == nil; off += store.SegmentBytes {
		n, err := io.ReadFull(f, buf.B)
		if err != nil && err != io.EOF && err != io.ErrUnexpectedEOF {
			return err
		}

		if t.options.OnStream != nil {
			t.options.OnStream(int64(n))
		}
		if err := visit(off, buf.B[:n]); err != nil || n < store.SegmentBytes {
			return err
		}
	}
	return ctx.Err()
}

func (t *Tree) scan(ctx context.Context, f filetree.File, s store.Span, skipHoles bool, visit store.SegmentFunc) error {
	// In BenchFS each search takes requests, which only a long range repays.
	_, isRemote := t.fs.(filetree.Remote)
	var findData func(int64) int64
	if skipHoles && (!isRemote || s.Len > store.RangeBytes) {
		findData = func(off int64) int64 { return seekData(f, off) }
	}

	return store.Scan(ctx, f, s, findData, func(off int64, p []byte) error {
		t.options.CountStep()
		return visit(off, p)
	})
}

// CountDataBytes returns how many of the first size bytes of a file are not known to be in holes.
func (t *Tree) CountDataBytes(name string, size int64) (n int64, _ error) {
	f, err := t.open(t.Join(name), os.O_RDONLY)
	if err != nil {
		return 0, err
	}
	defer f.Close()

	for data := seekData(f, 0); data < size; {
		hole, err := f.Seek(data, unix.SEEK_HOLE)
		if err != nil || hole <= data {
			hole = size
		}
		n += min(hole, size) - data
		data = seekData(f, hole)
	}
	return n, nil
}

// seekData returns the first offset from off on that is not known to be in a hole.
func seekData(f io.Seeker, off int64) int64 {
	// Without further data, the hole ends with the file. A file that is too short must still fail the read.
	data, err := f.Seek(off, unix.SEEK_DATA)
	if errors.Is(err, syscall.ENXIO) {
		data, err = f.Seek(0, io.SeekEnd)
	}
	if err != nil {
		return off
	}
	return max(data, off)
}
