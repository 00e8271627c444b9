package oldstage

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

// cleanupTimeout bounds the removal of a temporary file or upload.
const cleanupTimeout = 5 * time.Second

var (
	beforeWrite   = failpoint.New("stage.oldwrite.before")
	beforePublish = failpoint.New("stage.oldpublish.before")
)

// makeDir refuses anything but a directory at the same path. Since the walk creates nothing below a
// path that it has refused, it never writes through a symlink.
func (t *tree) makeDir(ctx context.Context, dir entry, old *entry) error {
	if old == nil {
		err := t.fs.Mkdir(t.join(dir.path()), dir.Mode.Perm()|0o700)
		if !errors.Is(err, fs.ErrExist) {
			return err
		}
		now, err := t.stat(ctx, dir)
		if err != nil {
			return err
		}
		old = &now
	}
	if !old.Mode.IsDir() {
		return errNotDir
	} else if old.Mode&0o700 != 0o700 {
		return ignoreUnsupported(t.fs.Chmod(t.join(dir.path()), old.Mode|0o700))
	}
	return nil
}

// finishDir leaves the attributes alone if the directory has none to preserve.
func (t *tree) finishDir(_ context.Context, dir entry, _ bool) error {
	f, err := t.open(t.join(dir.path()), os.O_RDONLY|syscall.O_DIRECTORY)
	if err != nil {
		return err
	}
	defer f.Close()
	if dir.Path != "." && !t.withS3 {
		if err := ignoreUnsupported(f.SetAttrs(dir.Mode, dir.Mtime)); err != nil {
			return err
		}
	}
	return syncDir(f)
}

func syncDir(f file) error {
	if err := f.Sync(); !errors.Is(err, syscall.EINVAL) { // some file systems cannot sync a directory
		return ignoreUnsupported(err)
	}
	return nil
}

// ignoreUnsupported drops the error of a file system without attributes, or of a file that belongs
// to another user.
func ignoreUnsupported(err error) error {
	if errors.Is(err, errors.ErrUnsupported) || errors.Is(err, syscall.EPERM) {
		return nil
	}
	return err
}

func (t *tree) newTemp(e entry) string {
	if t.placeTemp != nil {
		return t.placeTemp(e)
	}
	return newTempPath(t.join(e.path()), e)
}

func (t *tree) copyFile(ctx context.Context, src source, p piece) (o outcome, err error) {
	if p.Reuse {
		if o = t.compareFile(ctx, src, p); o.Skipped {
			return o, nil
		}
	}
	e, sum, target := &p.File, newChecksum(t.withS3), ""
	out := t.newOutput(*e, string(p.Temp))
	defer out.release()
	// The file is created late, because the type of an object is not known until its download has started.
	err = src.read(ctx, e, p.Span, func(off int64, b []byte) error {
		if e.isSymlink() {
			target = string(b)
			return sum.add(off, b)
		} else if err := out.create(); err != nil {
			return err
		}
		return out.writeSegment(off, b, e.Sparse, sum)
	})
	if err != nil {
		return o, err
	}
	if o.Sum = sum.String(); e.etagIsMD5 && o.Sum != e.Version {
		return o, errChecksum
	}
	o.Unverified = t.withS3 && !e.etagIsMD5
	if e.isSymlink() {
		return o, out.commitSymlink(ctx, *e, target)
	} else if err := out.create(); err != nil {
		return o, err
	}
	return o, out.commit(ctx, *e, sum)
}

// sumStored returns the checksum of a range of f. With t.verify, it syncs f and reads from its storage.
func (t *tree) sumStored(ctx context.Context, f file, s span) (*checksum, error) {
	if t.verify {
		if err := f.Sync(); err != nil {
			return nil, err
		}
		if local, ok := f.(filetree.LocalFile); ok { // the client library does not cache data
			_ = unix.Fadvise(int(local.Fd()), s.Off, s.Len, unix.FADV_DONTNEED) // only advice
		}
	}
	sum := newChecksum(t.withS3)
	return sum, t.scan(ctx, f, s, !t.withS3, sum.add)
}

func (t *tree) checkStored(ctx context.Context, f file, s span, want *checksum) error {
	got, err := t.sumStored(ctx, f, s)
	if err == nil && got.String() != want.String() {
		return errChecksum
	}
	return err
}

// sumFile is like sumStored for a file that is not open.
func (t *tree) sumFile(ctx context.Context, name string, s span) (string, error) {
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

// compareFile sets Skipped if the destination equals the source. It leaves errors to the copy.
func (t *tree) compareFile(ctx context.Context, src source, p piece) outcome {
	have, err := t.sumFile(ctx, t.join(p.File.target()), p.Span)
	if err != nil || checkUnchanged(ctx, src, &p.File) != nil || p.File.isSymlink() {
		return outcome{}
	}
	want := p.Sum
	if p.File.etagIsMD5 {
		want = p.File.Version
	} else if want == "" {
		want, err = sumSource(ctx, src, &p.File, p.Span, t.withS3)
	}
	if err != nil || have != want || !t.keepFile(ctx, p.File) {
		return outcome{}
	}
	return outcome{Sum: have, Skipped: true, Unverified: t.withS3 && !p.File.etagIsMD5}
}

func (t *tree) keepFile(ctx context.Context, e entry) bool {
	e.Path, e.Pin = rawString(e.target()), nil
	old, err := t.stat(ctx, e)
	if err != nil || !old.Mode.IsRegular() || old.Size != e.Size {
		return false
	} else if old.Mode == e.Mode && old.Mtime == e.Mtime {
		return true
	} else if !old.isPrivate() { // another link may be outside the destination
		return false
	}
	f, err := t.open(t.join(e.path()), os.O_RDONLY)
	if err != nil {
		return false
	}
	defer f.Close()
	return ignoreUnsupported(f.SetAttrs(e.Mode, e.Mtime)) == nil
}

// begin renames a leftover, so that a run that is still using it fails instead of publishing it.
func (t *tree) begin(_ context.Context, e entry, _ bool, leftover string) (u upload, err error) {
	out, flag := t.newOutput(e, t.newTemp(e)), createFlags
	if t.overwrite {
		return upload{out: out}, out.create()
	}
	u.temp = out.temp
	if leftover != "" {
		if t.fs.Rename(leftover, u.temp) == nil && t.fs.Chmod(u.temp, 0o600) == nil {
			u.reused, flag = true, os.O_RDWR
		} else {
			t.discard(e, leftover)
			t.discard(e, u.temp)
		}
	}
	if out.file, err = t.open(u.temp, flag); err != nil {
		return u, err
	}
	if t.verify { // the workers may be on other nodes
		return u, errors.Join(out.Truncate(e.Size), out.Close())
	}
	u.out = out
	return u, out.Truncate(e.Size)
}

func (t *tree) copyRange(ctx context.Context, src source, p piece) (_ outcome, err error) {
	out := p.out
	if out == nil {
		out = t.newOutput(p.File, string(p.Temp))
		if out.file, err = t.open(out.temp, os.O_RDWR); err != nil {
			return outcome{}, err
		}
		defer func() { err = cmp.Or(err, out.Close()) }()
	}
	if p.Reuse && (p.Sum != "" || !t.withS3) { // comparing with an object would download it twice
		have, err := t.sumStored(ctx, out.file, p.Span)
		if err != nil || !have.empty {
			p.File.Sparse = false // stale data must be overwritten even where the source has holes
			if err == nil && p.Sum == "" {
				p.Sum, err = sumSource(ctx, src, &p.File, p.Span, t.withS3)
			}
		}
		if err == nil && have.String() == p.Sum {
			return outcome{Sum: p.Sum, Skipped: true}, nil
		}
	}
	sum := newChecksum(t.withS3)
	err = src.read(ctx, &p.File, p.Span, func(off int64, b []byte) error {
		return out.writeSegment(off, b, p.File.Sparse, sum)
	})
	if err != nil || !t.verify || p.File.Sparse && sum.empty { // nothing is written to a hole
		return outcome{Sum: sum.String()}, err
	}
	return outcome{Sum: sum.String()}, t.checkStored(ctx, out.file, p.Span, sum)
}

func (t *tree) commit(ctx context.Context, e entry, u upload, _ []outcome) (err error) {
	if u.out == nil {
		u.out = t.newOutput(e, u.temp)
		if u.out.file, err = t.open(u.temp, os.O_RDONLY); err != nil {
			return err
		}
		defer u.out.release()
		e.Sparse = false // begin has set the size
	}
	return u.out.commit(ctx, e, nil)
}

func (t *tree) discard(_ entry, temp string) {
	if temp == "" {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), cleanupTimeout)
	defer cancel()
	fsys := t.fs
	if bound, ok := fsys.(filetree.FS); ok {
		fsys = bound.WithContext(ctx)
	}
	_ = fsys.Remove(temp) // the next run removes what is left
}
