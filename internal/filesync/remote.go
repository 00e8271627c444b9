package filesync

import (
	"context"
	"crypto/rand"
	"errors"
	"io/fs"
	"os"
	"path"
	"time"

	"github.com/benchfs/benchfs/client"
)

// Remote is the file system of a cluster. It is to be dialled with an umask of 0, so that copies keep their modes.
type Remote struct {
	*client.FS
	ctx context.Context
}

// NewRemote returns the files of c, whose calls end when ctx does.
func NewRemote(ctx context.Context, c *client.FS) Remote { return Remote{c.WithContext(ctx), ctx} }

// WithContext implements [FS].
func (r Remote) WithContext(ctx context.Context) FS { return NewRemote(ctx, r.FS) }

// Open implements [FS].
func (r Remote) Open(name string) (File, error) { return r.OpenFile(name, os.O_RDONLY, 0) }

// OpenFile implements [FS].
func (r Remote) OpenFile(name string, flag int, perm fs.FileMode) (File, error) {
	f, err := r.FS.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return f, nil
}

// Create implements [FS]. A new file is written in its place, since a second name would cost every small file a round trip. One that
// exists is kept until the new content is whole, where that can be.
func (r Remote) Create(name string, perm fs.FileMode) (Draft, error) {
	if err := mayBeFile(name); err != nil {
		return nil, err
	}
	f, err := r.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_EXCL, perm)
	if err == nil {
		return &inPlace{File: f, fsys: r, name: name, made: true}, nil
	} else if !errors.Is(err, fs.ErrExist) {
		return nil, err
	}
	old, err := r.OpenFile(name, os.O_WRONLY, 0) // whoever may not write to it may not replace it either
	if err != nil {
		return nil, err
	}
	if next := r.beside(name); next != nil {
		return next, old.Close()
	}
	if err := old.Truncate(0); err != nil {
		_ = old.Close()
		return nil, err
	}
	return &inPlace{File: old, fsys: r, name: name}, nil
}

// beside begins a file that is to take the place of name, or returns nil when it cannot.
func (r Remote) beside(name string) Draft {
	info, err := r.Lstat(name)
	if err != nil || !replaceable(r, name, info) {
		return nil
	}
	dir, _ := path.Split(name)
	f, err := r.FS.OpenFile(dir+".benchfs-"+rand.Text(), os.O_WRONLY|os.O_CREATE|os.O_EXCL, info.Mode()&modeBits)
	if err != nil {
		return nil // the directory may be another user's
	}
	return &substitute{f, r, name}
}

// substitute is a file that takes another's place when it is whole.
type substitute struct {
	*client.File
	fsys Remote
	name string
}

// Commit implements [Draft]. The content would survive a loss of power before the old one is gone.
func (s *substitute) Commit(mode fs.FileMode, mtime time.Time) error {
	err := s.Sync()
	if err == nil {
		err = s.Close()
	}
	if err == nil && !mtime.IsZero() {
		err = dress(s.fsys, s.Name(), mode, mtime)
	}
	if err == nil {
		err = s.fsys.Rename(s.Name(), s.name)
	}
	if err != nil {
		s.Discard()
	}
	return err
}

// Discard implements [Draft].
func (s *substitute) Discard() {
	_ = s.Close()
	discard(s.fsys, s.Name())
}
