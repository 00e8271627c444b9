package dir

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"path"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// MakeDir ensures that dir exists and that its owner can write to it, until [Tree.FinishDir] sets its mode. old is the
// entry that was listed in its place, or nil. It returns [store.ErrNotDir] for anything else at that path, so a caller
// that stops there never writes through a symlink.
func (t *Tree) MakeDir(ctx context.Context, dir store.Entry, old *store.Entry) error {
	if old == nil {
		err := t.fs.Mkdir(t.Join(dir.Path), dir.Mode.Perm()|0o700)
		if !errors.Is(err, fs.ErrExist) {
			return err
		}

		// Another copy into the same directory was first.
		now, err := t.Stat(ctx, dir.Path)
		if err != nil {
			return err
		}
		old = &now
	}

	if !old.Mode.IsDir() {
		return store.ErrNotDir
	}
	if old.Mode&0o700 == 0o700 {
		return nil
	}
	return store.IgnoreUnsupported(t.fs.Chmod(t.Join(dir.Path), old.Mode|0o700))
}

// FinishDir sets the mode and mtime of a directory, unless it is implied, and makes its entries durable.
func (t *Tree) FinishDir(dir store.Entry) error {
	// It is opened first, since its new mode may not allow that.
	f, err := t.open(t.Join(dir.Path), os.O_RDONLY|syscall.O_DIRECTORY)
	if err != nil {
		return err
	}
	defer f.Close()

	if !dir.Implied {
		if err := store.IgnoreUnsupported(f.SetAttrs(dir.SafeMode(), dir.Mtime)); err != nil {
			return err
		}
	}
	return SyncDir(f)
}

// NewTemp implements [store.Store]. The result is a path in the tree's file system, in the directory of e.
func (t *Tree) NewTemp(e store.Entry) string {
	dir, _ := path.Split(t.Join(e.Path))
	return dir + store.NewTempName(e)
}

// CopyFile implements [store.Store].
func (t *Tree) CopyFile(ctx context.Context, src store.Source, p store.Piece) (store.Receipt, error) {
	if p.Reuse {
		if r := t.reuseFile(ctx, src, p); r.Skipped {
			return r, nil
		}
	}

	e := &p.File
	out := t.newOutput(*e, string(p.Temp))
	defer out.Release()

	// The file is created only with its first segment. An object's type is not known until its download has started,
	// and a source that cannot be opened must not truncate a destination that is overwritten in place.
	var target string
	sum := store.NewChecksum(t.options.FromS3)
	err := src.Read(ctx, e, p.Span, func(off int64, segment []byte) error {
		if e.IsSymlink() {
			target = string(segment)
			return sum.Add(off, segment)
		}
		if err := out.create(ctx); err != nil {
			return err
		}
		return out.writeSegment(off, segment, e.Sparse, sum)
	})
	if err != nil {
		return store.Receipt{}, err
	}

	r := store.Receipt{Sum: sum.String(), Unverified: t.options.FromS3 && !e.ETagIsMD5}
	if t.options.FromS3 && e.ETagIsMD5 && r.Sum != e.Version {
		return store.Receipt{}, store.ErrChecksum
	}

	if e.IsSymlink() {
		return r, out.commitSymlink(ctx, *e, target)
	}
	if err := out.create(ctx); err != nil { // it may have had no segment
		return store.Receipt{}, err
	}
	return r, out.commit(ctx, *e, sum)
}

// reuseFile sets Skipped if the destination equals the source. It leaves errors to the copy that follows.
func (t *Tree) reuseFile(ctx context.Context, src store.Source, p store.Piece) store.Receipt {
	have, err := t.SumFile(ctx, t.Join(p.File.Path), p.Span)
	if err != nil {
		return store.Receipt{}
	}

	// A checksum that is already known holds only for the listed version. The check also reveals the type of an
	// object, and a file that happens to hold the target of a symlink is no copy of it.
	if src.CheckUnchanged(ctx, &p.File) != nil || p.File.IsSymlink() {
		return store.Receipt{}
	}

	want := p.Sum
	if p.File.ETagIsMD5 {
		want = p.File.Version
	} else if want == "" {
		want, err = store.Sum(ctx, src, p.File, p.Span, t.options.FromS3)
	}
	if err != nil || have != want || !t.KeepFile(ctx, p.File) {
		return store.Receipt{}
	}
	return store.Receipt{Sum: have, Skipped: true, Unverified: t.options.FromS3 && !p.File.ETagIsMD5}
}

// SumFile is like [store.Sum] for what the storage holds of a file, whatever its version. It takes a path in the tree's
// file system.
func (t *Tree) SumFile(ctx context.Context, name string, s store.Span) (string, error) {
	f, err := t.open(name, os.O_RDONLY)
	if err != nil {
		return "", err
	}
	defer f.Close()

	sum, err := t.sumStored(ctx, f, s)
	if err != nil {
		return "", err
	}
	return sum.String(), nil
}

func (t *Tree) sumStored(ctx context.Context, f filetree.File, s store.Span) (*store.Checksum, error) {
	// Reading the page cache would prove nothing about the storage. The kernel drops only clean pages, so the sync
	// comes first. The client library of BenchFS has no such cache.
	if !t.options.Unverified {
		if err := f.Sync(); err != nil {
			return nil, err
		}
		if local, ok := f.(filetree.LocalFile); ok {
			_ = unix.Fadvise(int(local.Fd()), s.Off, s.Len, unix.FADV_DONTNEED) // only advice
		}
	}

	sum := store.NewChecksum(t.options.FromS3)
	return sum, t.scan(ctx, f, s, !sum.IsMD5, sum.Add)
}

// checkStored makes f durable, and reads a range of it back.
func (t *Tree) checkStored(ctx context.Context, f filetree.File, s store.Span, want *store.Checksum) error {
	got, err := t.sumStored(ctx, f, s)
	if err != nil {
		return err
	}
	if got.String() != want.String() {
		return store.ErrChecksum
	}
	return nil
}

// KeepFile implements [store.Store].
func (t *Tree) KeepFile(ctx context.Context, e store.Entry) bool {
	old, err := t.Stat(ctx, e.Path)
	switch {
	case err != nil || !old.Mode.IsRegular() || old.Size != e.Size:
		return false
	case old.Mode == e.SafeMode() && old.Mtime == e.Mtime:
		return true
	case !old.IsPrivate(): // another link may be outside the destination, and must keep its attributes
		return false
	}

	f, err := t.open(t.Join(e.Path), os.O_RDONLY)
	if err != nil {
		return false
	}
	defer f.Close()
	return store.IgnoreUnsupported(f.SetAttrs(e.SafeMode(), e.Mtime)) == nil
}

// Begin implements [store.Store]. leftover is a path in the tree's file system.
func (t *Tree) Begin(ctx context.Context, e store.Entry, resume bool, leftover string) (u store.Upload, err error) {
	out := t.newOutput(e, t.NewTemp(e))
	if t.options.Overwrite {
		return store.Upload{Output: out}, out.create(ctx)
	}

	// The leftover gets a new name, so that a copy that is still using it fails instead of publishing it. If that copy
	// was killed just before its rename, the file already has its final mode, which may forbid writing.
	u.Temp = out.temp
	flag := createFlags
	if resume && leftover != "" {
		u.Reused = t.fs.Rename(leftover, u.Temp) == nil && t.fs.Chmod(u.Temp, 0o600) == nil
		if u.Reused {
			flag = os.O_RDWR
		} else {
			t.Discard(e, leftover)
			t.Discard(e, u.Temp)
		}
	}

	out.file, err = t.open(u.Temp, flag)
	if err != nil {
		return u, err
	}
	err = out.file.Truncate(e.Size)
	if t.options.Unverified {
		u.Output = out
		return u, err
	}

	// The ranges may be written by other hosts, to which NFS shows the size only after the close.
	return u, errors.Join(err, out.file.Close())
}

// CopyRange implements [store.Store].
func (t *Tree) CopyRange(ctx context.Context, src store.Source, p store.Piece) (store.Receipt, error) {
	if out, ok := p.Output.(*output); ok {
		return t.fillRange(ctx, src, p, out)
	}

	// The file is not created here, so a late task cannot bring back one that has been discarded.
	f, err := t.open(string(p.Temp), os.O_RDWR)
	if err != nil {
		return store.Receipt{}, err
	}
	r, err := t.fillRange(ctx, src, p, &output{tree: t, file: f})
	closeErr := f.Close()
	if err != nil || closeErr != nil || t.Root() == nil {
		return r, cmp.Or(err, closeErr)
	}

	// A client of MooseFS reports the time of its last write in the background, even after a sync and a close. That
	// would replace the mtime that Commit sets from another host. Setting the time here cancels the report.
	return r, store.IgnoreUnsupported(t.fs.Lchtimes(string(p.Temp), time.Now(), p.File.Mtime.Time()))
}

func (t *Tree) fillRange(ctx context.Context, src store.Source, p store.Piece, out *output) (store.Receipt, error) {
	// Without a known sum, comparing with an object would download it twice if it differs.
	if p.Reuse && (p.Sum != "" || !t.options.FromS3) {
		have, err := t.sumStored(ctx, out.file, p.Span)
		if err == nil && have.HasData && p.Sum == "" {
			p.Sum, err = store.Sum(ctx, src, p.File, p.Span, t.options.FromS3)
		}
		if err == nil && have.String() == p.Sum {
			return store.Receipt{Sum: p.Sum, Skipped: true}, nil
		}

		// Wrong data must be overwritten even where the source has holes.
		if err != nil || have.HasData {
			p.File.Sparse = false
		}
	}
	if p.ReuseOnly {
		return store.Receipt{}, nil
	}

	sum := store.NewChecksum(t.options.FromS3)
	err := src.Read(ctx, &p.File, p.Span, func(off int64, segment []byte) error {
		return out.writeSegment(off, segment, p.File.Sparse, sum)
	})
	if err != nil {
		return store.Receipt{}, err
	}

	r := store.Receipt{Sum: sum.String()}
	if isHole := p.File.Sparse && !sum.HasData; isHole || t.options.Unverified {
		return r, nil
	}
	return r, t.checkStored(ctx, out.file, p.Span, sum)
}

// Commit implements [store.Store].
func (t *Tree) Commit(ctx context.Context, e store.Entry, u store.Upload, _ []store.Receipt) (err error) {
	if out, ok := u.Output.(*output); ok {
		return out.commit(ctx, e, nil)
	}

	out := t.newOutput(e, u.Temp)
	defer out.Release()
	out.file, err = t.open(u.Temp, os.O_RDONLY)
	if err != nil {
		return err
	}

	e.Sparse = false // Begin has set the size
	return out.commit(ctx, e, nil)
}

// Discard implements [store.Store]. temp is a path in the tree's file system.
func (t *Tree) Discard(_ store.Entry, temp string) {
	if temp == "" {
		return
	}

	// The file system may be bound to the context whose end is the reason for this call.
	ctx, cancel := context.WithTimeout(context.Background(), timing.CleanupTimeout)
	defer cancel()
	fsys := t.fs
	if bound, ok := fsys.(filetree.FS); ok {
		fsys = bound.WithContext(ctx)
	}
	_ = fsys.Remove(temp)
}

// Link makes name a hard link to target. It atomically replaces any other file of that name.
func (t *Tree) Link(ctx context.Context, target, name string) error {
	e := store.Entry{Path: name}
	out := t.newOutput(e, t.NewTemp(e))
	defer out.Release()

	err := out.createName(func(name string) error { return t.fs.Link(t.Join(target), name) })
	if err != nil {
		return err
	}
	if err := out.rename(ctx); err != nil {
		return err
	}

	// If name already was a link to target, the rename has succeeded and kept both names.
	t.Discard(e, out.temp)
	return nil
}

// WriteFile creates or replaces a file with the contents that fill writes, which are not read back.
func (t *Tree) WriteFile(ctx context.Context, name string, mode fs.FileMode, fill func(filetree.File) error) error {
	e := store.Entry{Path: name, Mode: mode}
	out := t.newOutput(e, t.NewTemp(e))
	defer out.Release()

	if err := out.create(ctx); err != nil {
		return err
	}
	if err := fill(out.file); err != nil {
		return err
	}

	e.Mtime = posix.TimeOf(time.Now())
	return out.commit(ctx, e, nil)
}
