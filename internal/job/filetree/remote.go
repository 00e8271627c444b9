package filetree

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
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

func (f remoteFile) ReadPage() ([]fs.FileInfo, error) {
	entries, err := f.ReadDir(PageEntries)
	infos := make([]fs.FileInfo, len(entries))
	for i, e := range entries {
		infos[i], _ = e.Info() // fetched with the entry
	}
	return infos, err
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

// RenewMap fetches the leader's cluster map.
func (r Remote) RenewMap() error { return volume.Unwrap(r.FS).RenewMap(r.ctx) }

// IsDegraded reports whether the latest known map has a target that is offline.
func (r Remote) IsDegraded() bool {
	isOffline := func(t placement.Target) bool { return !t.State.Online() }
	return slices.ContainsFunc(volume.Unwrap(r.FS).Cluster.View().Targets, isOffline)
}

// IsOffline reports whether, in the latest known map, part of a regular file has no online replica.
func (r Remote) IsOffline(name string) (bool, error) {
	info, err := r.Stat(name)
	if err != nil {
		return false, err
	}
	a := Attr(info)
	s := placement.Span{Ino: a.Ino, End: a.Size}

	// The writer may have died before it reported the size, so the data just past the known end counts too.
	if a.Writing {
		s.End++
	}
	s.Layout, err = r.Layout(name)
	return err == nil && !volume.Unwrap(r.FS).Cluster.View().Available(s), err
}

// Inode is a regular file that is open for reading, and need not have a name.
type Inode struct {
	handle *volume.Handle
	ctx    context.Context
}

// OpenInode opens a file by its number. One without a name exists only while some client has it open.
func (r Remote) OpenInode(ctx context.Context, ino posix.Ino) (Inode, error) {
	v := volume.Unwrap(r.FS)
	h, err := v.Open(ctx, v.Cred(), command.At{Dir: ino}, os.O_RDONLY, 0, 0)
	return Inode{h, ctx}, err
}

// ReadAt implements [io.ReaderAt].
func (f Inode) ReadAt(p []byte, off int64) (int, error) { return f.handle.ReadAt(f.ctx, p, off) }

// Stat returns the current attributes.
func (f Inode) Stat() (posix.Attr, error) { return f.handle.Stat(f.ctx) }

// Clone copies the first size bytes of a file into a new one that has no name. The nodes copy the data among
// themselves. The caller must close the result.
func (r Remote) Clone(ctx context.Context, f Inode, size int64) (Inode, error) {
	v := volume.Unwrap(r.FS)
	h, err := v.Open(ctx, v.Cred(), command.At{Dir: posix.RootIno}, os.O_RDWR|unix.O_TMPFILE, 0o600, 0)
	if err != nil {
		return Inode{}, err
	}
	for off, n := int64(0), int64(0); off < size && err == nil; off += n {
		n, err = f.handle.CopyTo(ctx, h, off, off, size-off)
		if n == 0 && err == nil {
			err = io.ErrUnexpectedEOF
		}
	}
	if err != nil {
		return Inode{}, errors.Join(err, h.Close())
	}
	return Inode{h, ctx}, nil
}

// Close closes the file.
func (f Inode) Close() error { return f.handle.Close() }
