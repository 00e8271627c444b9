package fusefs

import (
	"context"
	"errors"
	"sync"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
	"github.com/benchfs/benchfs/internal/mount/names"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
)

// dotEntries is the offset of the first real entry: "." is at offset 0 and ".." at 1.
const dotEntries = 2

// dirStream is an open directory. The kernel reads it by offset, whereas the metadata service
// paginates by name. Recording both for each page allows seeking backwards.
type dirStream struct {
	ino    posix.Ino
	handle *volume.Handle // nil if OpenDir has opened the root without an RPC, or a deleted directory

	mu      sync.Mutex
	pages   []pageCursor       // sorted by offset
	current *wire.ReadDirReply // the page last fetched, or nil
	first   uint64             // offset of the first entry of current
}

// pageCursor pairs a page's first offset with the name after which the page starts.
type pageCursor struct {
	first uint64
	after string
}

// OpenDir implements fuse.RawFileSystem. Unless credentials are squashed or restricted, opening the root
// needs no RPC: it always exists, and the kernel has checked permissions. df opens it and must not hang on
// an unreachable cluster.
func (f *FS) OpenDir(cancel <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpOpenDir, in.NodeId).End(&status)
	ctx, done := f.callers.accountedContext(cancel, &in.InHeader, interruptGrace)
	defer done()
	d := &dirStream{ino: f.ino(in.NodeId)}
	if !f.isRoot(in.NodeId) || f.cfg.Squash != SquashNone || f.cfg.Volume.Identity().IsRestricted() {
		var err error
		d.handle, err = f.open(ctx, &in.InHeader, syscall.O_RDONLY)
		if err != nil && !f.isDeleted(ctx, err, in.NodeId) {
			return f.toStatus("opendir", in.NodeId, err)
		}
		if err == nil && d.handle.OpenAttr().Released {
			if err := f.importDir(ctx, &in.InHeader); err != nil {
				return f.toStatus("opendir", in.NodeId, errors.Join(err, d.handle.Close()))
			}
		}
	}
	out.Fh = addHandle(f.handles, f.handles.dirs, d)
	return fuse.OK
}

// importDir makes the leader import a released directory that is being opened, and updates its size. If that grew
// during the listing instead, tar would fail with "file changed as we read it".
func (f *FS) importDir(ctx context.Context, h *fuse.InHeader) error {
	v := f.cfg.Volume
	cred := *v.OnBehalfOf(f.callers.cred(h))
	if _, err := v.ReadDir(ctx, &wire.ReadDirRequest{Dir: f.ino(h.NodeId), Cred: cred, Limit: 1}); err != nil {
		return err
	}

	// An import does not wait for its revocations, so ours may still be on its way.
	_, err := v.FetchEntry(ctx, &wire.LookupRequest{At: f.at(h.NodeId, ""), Cred: cred})
	f.inodes.find(h.NodeId).InvalidateFor(h.Pid)
	return err
}

// ReleaseDir implements fuse.RawFileSystem.
func (f *FS) ReleaseDir(in *fuse.ReleaseIn) {
	if d := removeHandle(f.handles, f.handles.dirs, in.Fh); d.handle != nil {
		_ = f.toStatus("closedir", in.NodeId, d.handle.Close()) // RELEASEDIR cannot return an error
	}
}

// FsyncDir implements fuse.RawFileSystem. It waits until the acknowledged mutations are committed.
func (f *FS) FsyncDir(cancel <-chan struct{}, in *fuse.FsyncIn) (status fuse.Status) {
	defer f.cfg.Profile.BeginSync(ioprofile.OpFsyncDir, in.NodeId, 0).End(&status)
	ctx, done := f.callers.context(cancel, &in.InHeader, interruptGrace)
	defer done()
	return f.toStatus("fsyncdir", in.NodeId, f.cfg.Volume.FlushOps(ctx, f.ino(in.NodeId)))
}

// ReadDir implements fuse.RawFileSystem.
func (f *FS) ReadDir(cancel <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	return f.listDir(cancel, in, func(e fuse.DirEntry, _ *posix.Attr) bool { return out.AddDirEntry(e) })
}

// ReadDirPlus implements fuse.RawFileSystem.
func (f *FS) ReadDirPlus(cancel <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	r := f.conn.Begin(in.Pid)
	return f.listDir(cancel, in, func(e fuse.DirEntry, fresh *posix.Attr) bool {
		entry := out.AddDirLookupEntry(e)
		if entry == nil {
			return false
		}

		// A cached entry comes with a lease, but the name may have been rebound since the page was listed. An entry
		// that stays empty is only a name, which the kernel looks up when it needs to.
		found, ok := f.cfg.Volume.CachedEntry(f.at(in.NodeId, e.Name))
		if !ok || uint64(found.Attr.Ino) != e.Ino {
			if fresh == nil {
				return true
			}
			found = volume.Entry{Attr: *fresh}
		}

		// A file that the kernel knows under another name may need more requests, which are left to a lookup too.
		name := names.Dentry{Dir: in.NodeId, Name: e.Name}
		if len(f.inodes.listUnconfirmedNames(name, &found.Attr)) == 0 {
			f.fillEntry(entry, r, name, &found, 0)
		}
		return true
	})
}

// listDir calls add for each entry from in.Offset on, until add reports that the response is full. It passes
// attributes only if it has just fetched them, because the kernel takes them to be that recent.
func (f *FS) listDir(
	cancel <-chan struct{}, in *fuse.ReadIn, add func(fuse.DirEntry, *posix.Attr) bool,
) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpReadDir, in.NodeId).End(&status)
	ctx, done := f.callers.accountedContext(cancel, &in.InHeader, interruptGrace)
	defer done()

	d := f.handles.dir(in.Fh)
	d.mu.Lock()
	defer d.mu.Unlock()

	// A listing takes many requests, but counts as one access.
	if in.Offset == 0 && d.handle != nil && !f.noDirAtime {
		// TouchAtime needs attributes, so a root that was opened without an RPC, and has no handle, goes without.
		f.cfg.Volume.TouchAtime(d.handle.OpenAttr())
	}

	previous := d.current
	for pos := in.Offset; ; pos++ {
		e, a, err := d.entryAt(ctx, f.cfg.Volume, pos)
		if f.isDeleted(ctx, err, in.NodeId) {
			return fuse.ENOENT
		}
		if err != nil || e == nil {
			return f.toStatus("readdir", in.NodeId, err)
		}

		// A page from an earlier request can be of any age, yet its attributes would replace newer ones in the
		// kernel. And the size of a file that is being written is known only to its writer.
		if a != nil && (d.current == previous || a.Writing) {
			a = nil
		}

		// Off is where the kernel continues after this entry, so one that does not fit is requested again.
		if !add(fuse.DirEntry{Name: e.Name, Ino: uint64(e.Ino), Mode: uint32(e.Type), Off: pos + 1}, a) {
			return fuse.OK
		}
	}
}

// entryAt returns the entry at offset pos and its attributes, if known, or nil at the end.
func (d *dirStream) entryAt(ctx context.Context, v *volume.Volume, pos uint64) (*posix.Dirent, *posix.Attr, error) {
	// POSIX requires that rewinddir shows the current contents, so forget the old pages and their offsets.
	if pos == 0 || d.current == nil {
		d.pages = []pageCursor{{first: dotEntries}}
		d.current = nil
	}

	// Each fetch reveals where the next page starts, so a seek far ahead walks through the pages in between. The dot
	// entries are on no page, but any page tells the parent.
	for d.current == nil || pos >= dotEntries && !d.isOnCurrentPage(pos) {
		// The last page proves the end only for a position after it. One before it is a seek backwards.
		if d.current != nil && d.current.End && pos >= d.first {
			return nil, nil, nil
		}
		if err := d.fetchPage(ctx, v, max(pos, dotEntries)); err != nil {
			return nil, nil, err
		}
	}

	switch pos {
	case 0:
		return &posix.Dirent{Name: ".", Ino: d.ino, Type: syscall.S_IFDIR}, nil, nil
	case 1:
		return &posix.Dirent{Name: "..", Ino: d.current.Parent, Type: syscall.S_IFDIR}, nil, nil
	}
	i := pos - d.first

	// A page has attributes for all of its entries or for none.
	if len(d.current.Attrs) == 0 {
		return &d.current.Entries[i], nil, nil
	}
	return &d.current.Entries[i], &d.current.Attrs[i], nil
}

func (d *dirStream) isOnCurrentPage(pos uint64) bool {
	return d.first <= pos && pos < d.first+uint64(len(d.current.Entries))
}

// fetchPage fetches the last known page that starts at or before offset pos.
func (d *dirStream) fetchPage(ctx context.Context, v *volume.Volume, pos uint64) error {
	i := len(d.pages) - 1
	for d.pages[i].first > pos {
		i--
	}
	p := d.pages[i]

	// Read permission was checked at open, so the listing uses the opener's credentials, or root's if there is no
	// handle. It may include attributes, since the kernel withholds those from callers without search permission.
	opener := &posix.Cred{}
	if d.handle != nil {
		opener = d.handle.Cred()
	}
	r, err := v.ListDir(ctx, opener, d.ino, p.after)
	if err != nil {
		return err
	}
	d.current = r
	d.first = p.first

	// The end of the last known page tells where the next one starts.
	if n := len(r.Entries); n > 0 && i == len(d.pages)-1 {
		d.pages = append(d.pages, pageCursor{first: p.first + uint64(n), after: r.Entries[n-1].Name})
	}
	return nil
}
