package attachfs

import (
	"context"
	"sync"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/mount/ioprofile"
	"github.com/benchfs/benchfs/internal/volume/attached"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// dots is the number of entries that precede those of the source: "." and "..".
	dots = 2
	// A position in a listing is the number of a page times pageStride, plus an index in that page. No page is larger,
	// since it fits into a message.
	pageStride = 1 << 32
)

// dirStream is an open directory. It keeps the listing and the page in which its position counts. If those were
// evicted and came back from a source that has changed meanwhile, the reader would skip or repeat other entries.
type dirStream struct {
	mu        sync.Mutex // never contended, since the kernel serializes the reads of a handle
	top, page *wire.SourceListing
	number    int // of page
}

// read returns the rest of a page from the first entry at or after pos, and that entry's position. It returns no
// entries only at the end.
func (s *dirStream) read(ctx context.Context, c *listings, dir dirKey, pos uint64) ([]wire.SourceEntry, uint64, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.top == nil {
		top, err := c.start(dir.topKey()).await(ctx)
		if err != nil {
			return nil, 0, err
		}
		s.top = top
	}
	if pos < uint64(len(s.top.Entries)) {
		return s.top.Entries[pos:], pos, nil
	}

	for number := int(pos / pageStride); number < len(s.top.Pages); number++ {
		if s.page == nil || s.number != number {
			// The next page loads while the program consumes this one.
			if number+1 < len(s.top.Pages) {
				c.start(dir.pageKey(s.top, number+1))
			}
			page, err := c.start(dir.pageKey(s.top, number)).await(ctx)
			if err != nil {
				return nil, 0, err
			}
			s.page = page
			s.number = number
		}
		if i := pos % pageStride; i < uint64(len(s.page.Entries)) {
			return s.page.Entries[i:], pos, nil
		}
		pos = uint64(number+1) * pageStride
	}
	return nil, pos, nil
}

// OpenDir implements fuse.RawFileSystem. The handle marks the requests that belong to this layer even after a detach.
func (f *FS) OpenDir(cancel <-chan struct{}, in *fuse.OpenIn, out *fuse.OpenOut) fuse.Status {
	if !f.Covers(in.NodeId) {
		return f.RawFileSystem.OpenDir(cancel, in, out)
	}
	out.Fh = in.Unique | nodeBit
	f.streams.Store(out.Fh, &dirStream{})
	return fuse.OK
}

// ReleaseDir implements fuse.RawFileSystem.
func (f *FS) ReleaseDir(in *fuse.ReleaseIn) {
	if in.Fh&nodeBit == 0 {
		f.RawFileSystem.ReleaseDir(in)
		return
	}
	f.streams.Delete(in.Fh)
}

// ReadDir implements fuse.RawFileSystem.
func (f *FS) ReadDir(cancel <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	if in.Fh&nodeBit == 0 {
		return f.RawFileSystem.ReadDir(cancel, in, out)
	}
	return f.listDir(cancel, in, out.AddDirEntry)
}

// ReadDirPlus implements fuse.RawFileSystem. It omits the attributes: each rank of a job lists the whole dataset
// before its first batch, and creating the inodes would take most of that time.
func (f *FS) ReadDirPlus(cancel <-chan struct{}, in *fuse.ReadIn, out *fuse.DirEntryList) fuse.Status {
	if in.Fh&nodeBit == 0 {
		return f.RawFileSystem.ReadDirPlus(cancel, in, out)
	}
	return f.listDir(cancel, in, func(e fuse.DirEntry) bool { return out.AddDirLookupEntry(e) != nil })
}

func (f *FS) listDir(cancel <-chan struct{}, in *fuse.ReadIn, add func(fuse.DirEntry) bool) (status fuse.Status) {
	defer f.cfg.Profile.Begin(ioprofile.OpReadDir, in.NodeId).End(&status)
	dir := f.nodes.find(in.NodeId)
	if dir == nil {
		return fuse.Status(syscall.ESTALE) // detached since the open
	}
	stream, _ := f.streams.Load(in.Fh)
	return f.serve(cancel, &in.InHeader, "readdir", dir, func(ctx context.Context, tree *attached.Tree) error {
		// A response stays within one page, because the kernel asks again for what the program has no space for.
		from := max(in.Offset, dots) - dots
		entries, pos, err := stream.(*dirStream).read(ctx, f.listings, dirKey{tree, dir.path}, from)
		if err != nil {
			return err
		}

		// These two always fit. The kernel takes no reference for any entry, so none is added to the table.
		if in.Offset < 1 {
			add(fuse.DirEntry{Name: ".", Ino: in.NodeId, Mode: syscall.S_IFDIR, Off: 1})
		}
		if in.Offset < dots {
			add(fuse.DirEntry{Name: "..", Ino: dir.parent, Mode: syscall.S_IFDIR, Off: dots})
		}
		for i := range entries {
			e := &entries[i]
			ino := hashEntry(dir.root, dir.path, e)
			pos++
			if !add(fuse.DirEntry{Name: e.Name, Ino: ino, Mode: uint32(e.Mode), Off: dots + pos}) {
				break
			}
		}
		return nil
	})
}
