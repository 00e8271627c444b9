package fusefs

import (
	"context"
	"sync"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Positions in a directory: 0 is its start, 1 lies behind ".", 2 behind "..", and so on.
const dots = 2

// dir is an open directory. The kernel reads it by position; the cluster lists it by name. Each page read is remembered by
// both, so that a program can go back.
type dir struct {
	ino    posix.Ino
	handle *volume.Handle // nil for the root

	mu    sync.Mutex
	pages []page // by position
	now   *wire.ReadDirReply
	lease volume.Lease // on now
	first uint64       // position before now's first entry
}

type page struct {
	first uint64
	after string
}

// OpenDir implements fuse.RawFileSystem. The root is there for ever and the kernel has checked the caller's rights, so nobody is
// asked: df opens it, and must not wait for a cluster that is gone.
func (f *FS) OpenDir(cancel <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	ctx, done := f.about(cancel, &in.InHeader, patience)
	defer done()
	d := &dir{ino: posix.Ino(in.NodeId)}
	if in.NodeId != fuse.FUSE_ROOT_ID || f.cfg.Squash != SquashNone {
		var err error
		if d.handle, err = f.cfg.Volume.Open(ctx, f.cred(&in.InHeader), at(in.NodeId, ""), syscall.O_RDONLY, 0, 0); err != nil {
			return f.status("opendir", in.NodeId, err)
		}
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.next++
	out.Fh = f.next
	f.dirs[out.Fh] = d
	return fuse.OK
}

// ReleaseDir implements fuse.RawFileSystem.
func (f *FS) ReleaseDir(in *fuse.ReleaseIn) {
	f.mu.Lock()
	d := f.dirs[in.Fh]
	delete(f.dirs, in.Fh)
	f.mu.Unlock()
	if d.handle != nil {
		_ = f.status("closedir", in.NodeId, d.handle.Close()) // nobody waits for the answer
	}
}

// FsyncDir implements fuse.RawFileSystem. Changes of the namespace are durable before they are answered, but for files just made.
func (f *FS) FsyncDir(_ <-chan struct{}, in *fuse.FsyncIn) fuse.Status {
	return f.status("fsyncdir", in.NodeId, f.cfg.Volume.AwaitPromises(posix.Ino(in.NodeId)))
}

// ReadDir implements fuse.RawFileSystem.
func (f *FS) ReadDir(cancel <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	return f.list(cancel, in, func(e fuse.DirEntry, _ *posix.Attr, _ volume.Lease) bool { return out.AddDirEntry(e) })
}

// ReadDirPlus implements fuse.RawFileSystem.
func (f *FS) ReadDirPlus(cancel <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	return f.list(cancel, in, func(e fuse.DirEntry, a *posix.Attr, l volume.Lease) bool {
		entry := out.AddDirLookupEntry(e)
		if entry != nil && a != nil {
			f.setEntry(entry, in.NodeId, e.Name, a, l)
		}
		return entry != nil
	})
}

// list adds entries from a position on, with the lease on them, until add has no more room.
func (f *FS) list(cancel <-chan struct{}, in *fuse.ReadIn, add func(fuse.DirEntry, *posix.Attr, volume.Lease) bool) fuse.Status {
	ctx, done := f.about(cancel, &in.InHeader, patience)
	defer done()
	f.mu.Lock()
	d := f.dirs[in.Fh]
	f.mu.Unlock()
	d.mu.Lock()
	defer d.mu.Unlock()
	if in.Offset == 0 && d.handle != nil && !f.noDirAtime {
		f.cfg.Volume.HasRead(d.handle.Opened())
	}
	kept := d.now
	for pos := in.Offset; ; pos++ {
		e, a, lease, err := d.entry(ctx, f.cfg.Volume, pos)
		if err != nil {
			return f.status("readdir", in.NodeId, err)
		}
		if e == nil {
			return fuse.OK
		}
		if a != nil && d.now == kept && (a.Writing || lease.Overtaken() || max(lease.Attr(), f.cfg.AttrTimeout) == 0) {
			a = nil // the kernel takes what it gets for newer than all that was before this request
		}
		if !add(fuse.DirEntry{Name: e.Name, Ino: uint64(e.Ino), Mode: uint32(e.Type), Off: pos + 1}, a, lease) {
			return fuse.OK
		}
	}
}

// entry returns the entry behind position pos with the lease on it, or nil at the end. The dots come without attributes.
func (d *dir) entry(ctx context.Context, v *volume.Volume, pos uint64) (*posix.Dirent, *posix.Attr, volume.Lease, error) {
	if pos == 0 || d.now == nil {
		d.pages, d.now = []page{{first: dots}}, nil // from the start again: the directory as it is now
	}
	for d.now == nil || pos >= dots && (pos < d.first || pos >= d.first+uint64(len(d.now.Entries))) {
		if d.now != nil && d.now.End && pos >= d.first {
			return nil, nil, d.lease, nil
		}
		if err := d.turn(ctx, v, max(pos, dots)); err != nil {
			return nil, nil, d.lease, err
		}
	}
	switch pos {
	case 0:
		return &posix.Dirent{Name: ".", Ino: d.ino, Type: syscall.S_IFDIR}, nil, d.lease, nil
	case 1:
		return &posix.Dirent{Name: "..", Ino: d.now.Parent, Type: syscall.S_IFDIR}, nil, d.lease, nil
	}
	i := pos - d.first
	lease := d.lease
	lease.NameMs, lease.AttrMs = d.now.NameMs, d.now.AttrMs[i]
	return &d.now.Entries[i], &d.now.Attrs[i], lease, nil
}

// turn reads the last known page that begins at or before position pos. The right to do so was checked when the directory was
// opened; attributes are for the kernel, which keeps them from those who may not search the directory.
func (d *dir) turn(ctx context.Context, v *volume.Volume, pos uint64) error {
	i := len(d.pages) - 1
	for d.pages[i].first > pos {
		i--
	}
	p := d.pages[i]
	lease := v.Lease()
	r, err := v.ReadDir(ctx, &wire.ReadDirRequest{Dir: d.ino, After: p.after, Attrs: true, Session: lease.Session})
	if err != nil {
		return err
	}
	d.now, d.lease, d.first = r, lease, p.first
	if n := len(r.Entries); n > 0 && i == len(d.pages)-1 {
		d.pages = append(d.pages, page{first: p.first + uint64(n), after: r.Entries[n-1].Name})
	}
	return nil
}
