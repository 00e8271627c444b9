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
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/posix"
)

// Syncer makes one tree equal to another and leaves alone what is equal, so that the next run finishes what was cut short.
// Besides what [Copier] keeps it keeps owners, when root runs it, extended attributes, and that names are of one file.
type Syncer struct {
	Copier
	Checksum bool                      // compares contents, not sizes and times
	Delete   bool                      // removes what the other tree does not have
	Dry      bool                      // changes nothing
	Tell     func(action, name string) // is called before each change; may be called by several goroutines at once

	Files, Copied, Linked, Deleted atomic.Int64 // files seen, and what was done
	Kept                           atomic.Int64 // the part of Bytes that was there already

	links sync.Map // fileID to *firstName
}

// Sync makes the directory dst equal to the directory src. It makes dst, but not the directories above.
func (s *Syncer) Sync(ctx context.Context, src, dst string) error {
	info, err := s.From.Stat(src)
	if err != nil {
		return err
	}
	if !info.IsDir() {
		return &fs.PathError{Op: "sync", Path: src, Err: syscall.ENOTDIR}
	}
	if s.SameFS && (within(s.To, src, dst) || within(s.To, dst, src) || within(s.To, path.Dir(strings.TrimRight(dst, "/")), src)) {
		return fmt.Errorf("cannot sync %s and %s: one is in the other", Quote(src), Quote(dst))
	}
	there, err := s.To.Stat(dst)
	if errors.Is(err, fs.ErrNotExist) {
		return s.directory(ctx, src, dst, info, nil)
	} else if err != nil {
		return err
	} else if !there.IsDir() {
		return &fs.PathError{Op: "sync", Path: dst, Err: syscall.ENOTDIR}
	}
	return s.directory(ctx, src, dst, info, there)
}

// within reports whether the directory name is dir or lies below it, by whatever links either is named.
func within(fsys FS, name, dir string) bool {
	top, err := fsys.Stat(dir)
	for last := posix.Ino(0); err == nil; name = Join(name, "..") {
		var at fs.FileInfo
		if at, err = fsys.Stat(name); err != nil || Attr(at).Ino == last { // the root is its own parent
			break
		}
		if last = Attr(at).Ino; last == Attr(top).Ino {
			return true
		}
	}
	return false
}

// act makes a change, unless nothing is to be changed.
func (s *Syncer) act(action, name string, change func() error) error {
	s.Tell(action, name)
	if s.Dry {
		return nil
	}
	return change()
}

// entry makes dst, which is as there says or does not exist, equal to src.
func (s *Syncer) entry(ctx context.Context, src, dst string, info, there fs.FileInfo) error {
	if there != nil && there.Mode().Type() != info.Mode().Type() {
		if err := s.remove(ctx, dst, there); err != nil {
			return err
		}
		there = nil
	}
	switch {
	case info.IsDir():
		return s.directory(ctx, src, dst, info, there)
	case info.Mode()&fs.ModeSymlink != 0:
		return s.link(src, dst, info, there)
	case info.Mode().IsRegular():
		return s.regular(ctx, src, dst, info, there)
	}
	return fmt.Errorf("%s is neither file, directory nor link: left out", Quote(src))
}

// remove makes way for something else, or removes what the other tree does not have. Only with Delete are directories emptied.
func (s *Syncer) remove(ctx context.Context, name string, there fs.FileInfo) error {
	s.Deleted.Add(1)
	return s.act("delete", name, func() error {
		if !s.Delete {
			return s.To.Remove(name)
		}
		r := Remover{FS: s.To, Pool: s.Pool, Report: s.Report}
		r.Remove(ctx, name, there.IsDir()) // it reports for itself
		return ctx.Err()
	})
}

func (s *Syncer) directory(ctx context.Context, src, dst string, info, there fs.FileInfo) error {
	old, err := s.open(dst, info, there)
	if err != nil {
		return err
	}
	entries, err := s.From.ReadDir(src)
	whole := err == nil
	if !whole {
		s.Report(err) // and go on with those that were read
	}
	var g errgroup.Group
	var parts []string // of these entries, left by an earlier run
	for _, e := range entries {
		there := old[e.Name()]
		delete(old, e.Name())
		if part := partName(e.Name()); old[part] != nil {
			parts = append(parts, Join(dst, part))
			delete(old, part)
		}
		s.each(ctx, &g, func() error {
			info, err := e.Info()
			if err != nil {
				return err
			}
			return s.entry(ctx, Join(src, e.Name()), Join(dst, e.Name()), info, there)
		})
	}
	for name, there := range old {
		if s.Delete && whole || abandoned(there) {
			s.each(ctx, &g, func() error { return s.remove(ctx, Join(dst, name), there) })
		}
	}
	_ = g.Wait() // they have reported for themselves
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if !s.Dry {
		there = nil // what changed within has changed it too
		for _, part := range parts {
			discard(s.To, part) // unless it has become what it was meant for
		}
	}
	return s.dress(src, dst, info, there)
}

// abandoned reports whether a file is what a copy that was killed has left of a new content.
func abandoned(info fs.FileInfo) bool {
	return draftName.MatchString(info.Name()) && time.Since(info.ModTime()) > time.Hour
}

var draftName = regexp.MustCompile(`^\.benchfs-([A-Z2-7]{26}|\d+|part-[0-9a-f]{16})$`)

// flushed is a draft whose content survives a loss of power before it gets the time by which the next run takes it for whole.
type flushed struct{ Draft }

// Commit implements [Draft].
func (f flushed) Commit(mode fs.FileMode, mtime time.Time) error {
	if err := f.Sync(); err != nil {
		f.Discard()
		return err
	}
	return f.Draft.Commit(mode, mtime)
}

// each runs f beside others and reports its error.
func (s *Syncer) each(ctx context.Context, g *errgroup.Group, f func() error) {
	s.Pool.Go(g, func() error {
		if ctx.Err() != nil {
			return nil // the caller tells
		}
		if err := f(); err != nil {
			s.Report(err)
		}
		return nil
	})
}

// open makes the directory dst, or makes sure that it can be changed, and returns what is in it.
func (s *Syncer) open(dst string, info, there fs.FileInfo) (map[string]fs.FileInfo, error) {
	if there == nil {
		return map[string]fs.FileInfo{}, s.act("mkdir", dst, func() error { return s.To.Mkdir(dst, info.Mode().Perm()|0o700) })
	}
	if mode := there.Mode().Perm(); mode|0o700 != mode && os.Geteuid() != 0 && !s.Dry {
		if err := s.To.Chmod(dst, mode|0o700); err != nil {
			return nil, err
		}
	}
	entries, err := s.To.ReadDir(dst)
	if err != nil {
		return nil, err
	}
	old := make(map[string]fs.FileInfo, len(entries))
	for _, e := range entries {
		info, err := e.Info()
		if err == nil {
			old[e.Name()] = info
		} else if !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
	}
	return old, nil
}

func (s *Syncer) link(src, dst string, info, there fs.FileInfo) error {
	s.Files.Add(1)
	if there != nil {
		want, err := s.From.Readlink(src)
		if err != nil {
			return err
		}
		if is, err := s.To.Readlink(dst); err != nil {
			return err
		} else if is == want {
			return s.dress(src, dst, info, there)
		}
	}
	err := s.act("copy", dst, func() error { return s.Copier.link(src, dst) })
	if err != nil {
		return err
	}
	s.Copied.Add(1)
	return s.dress(src, dst, info, nil)
}

// fileID tells which files of a tree are one.
type fileID struct {
	dev uint64
	ino posix.Ino
}

// firstName is the name under which a file with several names was copied. The others are linked to it.
type firstName struct {
	name string
	done chan struct{} // closed when the rest is set
	err  error
}

func (s *Syncer) regular(ctx context.Context, src, dst string, info, there fs.FileInfo) error {
	s.Files.Add(1)
	if Attr(info).Nlink < 2 {
		return s.content(ctx, src, dst, info, there)
	}
	id := fileID{ino: Attr(info).Ino}
	if st, ok := info.Sys().(*syscall.Stat_t); ok {
		id.dev = st.Dev
	}
	first := &firstName{name: dst, done: make(chan struct{})}
	if known, others := s.links.LoadOrStore(id, first); others {
		return s.another(ctx, known.(*firstName), dst, info, there)
	}
	defer close(first.done)
	first.err = s.content(ctx, src, dst, info, there)
	return first.err
}

// another makes dst a further name of a file that is there, or on its way.
func (s *Syncer) another(ctx context.Context, first *firstName, dst string, info, there fs.FileInfo) error {
	select {
	case <-first.done:
	case <-ctx.Done():
		return ctx.Err()
	}
	if first.err != nil {
		return fmt.Errorf("cannot link %s to %s, which was not copied", Quote(dst), Quote(first.name))
	}
	s.keep(info)
	if there != nil {
		if is, err := s.To.Lstat(first.name); err == nil && Attr(is).Ino == Attr(there).Ino {
			return nil
		}
	}
	s.Linked.Add(1)
	return s.act("link", dst, func() error {
		if there != nil {
			if err := s.To.Remove(dst); err != nil {
				return err
			}
		}
		return s.To.Link(first.name, dst)
	})
}

// keep counts a file whose content need not travel.
func (s *Syncer) keep(info fs.FileInfo) {
	s.Bytes.Add(info.Size())
	s.Kept.Add(info.Size())
}

// content copies a file unless its content is there.
func (s *Syncer) content(ctx context.Context, src, dst string, info, there fs.FileInfo) error {
	if there != nil {
		equal, err := s.equal(ctx, src, dst, info, there)
		if err != nil {
			return err
		}
		if equal {
			s.keep(info)
			return s.dress(src, dst, info, there)
		}
	}
	if s.Dry {
		s.Bytes.Add(info.Size())
	}
	err := s.act("copy", dst, func() error {
		// What other names have too, or nobody may write to, is replaced and not written to.
		if there != nil && (Attr(there).Nlink > 1 || there.Mode()&0o200 == 0) {
			if err := s.To.Remove(dst); err != nil {
				return err
			}
		}
		if info.Size() >= partBytes {
			return s.fill(ctx, src, dst, info, s.part(ctx, info))
		}
		return s.fill(ctx, src, dst, info, func(name string, perm fs.FileMode) (Draft, error) {
			d, err := s.To.Create(name, perm)
			return flushed{d}, err
		})
	})
	if err != nil {
		return err
	}
	s.Copied.Add(1)
	return s.dress(src, dst, info, nil)
}

var errDiffers = errors.New("contents differ")

// equal reports whether a file needs no copying.
func (s *Syncer) equal(ctx context.Context, src, dst string, info, there fs.FileInfo) (bool, error) {
	size := info.Size()
	if size != there.Size() || !s.Checksum {
		return size == there.Size() && info.ModTime().Equal(there.ModTime()), nil
	}
	a, err := s.From.Open(src)
	if err != nil {
		return false, err
	}
	defer a.Close()
	b, err := s.To.Open(dst)
	if err != nil {
		return false, err
	}
	defer b.Close()
	g, ctx := errgroup.WithContext(ctx)
	for off := int64(0); off < size && ctx.Err() == nil; off += segment {
		s.Pool.Go(g, func() error { return s.compare(a, b, off, min(segment, size-off)) })
	}
	err = g.Wait()
	if errors.Is(err, errDiffers) {
		return false, nil
	}
	return err == nil, err
}

// compare returns errDiffers unless n bytes at off are the same in a and b.
func (s *Syncer) compare(a, b io.ReaderAt, off, n int64) error {
	p, q := s.buffer(), s.buffer()
	defer s.buffers.Put(p)
	defer s.buffers.Put(q)
	if err := fill(a, p[:n], off); err != nil {
		return err
	}
	if err := fill(b, q[:n], off); err != nil {
		return err
	}
	if !bytes.Equal(p[:n], q[:n]) {
		return errDiffers
	}
	return nil
}

// fill reads all of p, or returns errDiffers when the file was cut meanwhile.
func fill(r io.ReaderAt, p []byte, off int64) error {
	n, err := r.ReadAt(p, off)
	if n == len(p) {
		return nil
	} else if err == io.EOF {
		return errDiffers
	}
	return err
}
