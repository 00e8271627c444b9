package filetree

import (
	"context"
	"io"
	"io/fs"
	"os"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/route"
)

// Remote implements [FS] for a cluster. The client must have a umask of 0 to preserve modes.
type Remote struct {
	*client.FS
	ctx context.Context
}

// NewRemote returns a Remote whose operations are bound to ctx.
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
	return remoteFile{f, r.ctx}, nil
}

type remoteFile struct {
	*client.File
	ctx context.Context
}

// ReadPage implements [File]. BenchFS keeps its caches coherent, so there is nothing to refresh.
func (f remoteFile) ReadPage(bool) ([]fs.FileInfo, error) {
	entries, err := f.ReadDir(PageEntries)
	infos := make([]fs.FileInfo, len(entries))
	for i, e := range entries {
		infos[i], _ = e.Info() // fetched with the entry
	}
	return infos, err
}

// Seek adds SEEK_DATA, which the public API lacks.
func (f remoteFile) Seek(off int64, whence int) (int64, error) {
	if whence != unix.SEEK_DATA {
		return f.File.Seek(off, whence)
	}

	data, err := volume.Unwrap(f.File).Seek(f.ctx, off, whence)
	if err != nil {
		return 0, &fs.PathError{Op: "seek", Path: f.Name(), Err: route.ToErrno(err)}
	}
	return f.File.Seek(data, io.SeekStart)
}

// SetAttrs takes one metadata command, where the public API would take two.
func (f remoteFile) SetAttrs(mode fs.FileMode, mtime posix.Time) error {
	c := &command.SetAttr{Mask: command.SetMode | command.SetMtime, Mode: posix.Mode(mode.Perm()), Mtime: mtime}

	// In a POSIX mode these three bits are adjacent, in this order.
	for i, bit := range []fs.FileMode{fs.ModeSticky, fs.ModeSetgid, fs.ModeSetuid} {
		if mode&bit != 0 {
			c.Mode |= unix.S_ISVTX << i
		}
	}
	if _, err := volume.Unwrap(f.File).SetAttr(f.ctx, c); err != nil {
		return &fs.PathError{Op: "chmod", Path: f.Name(), Err: route.ToErrno(err)}
	}
	return nil
}

func (f remoteFile) Attr() (posix.Attr, error) { return volume.Unwrap(f.File).OpenAttr(), nil }
