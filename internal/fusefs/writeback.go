package fusefs

import (
	"bytes"
	"context"
	"maps"
	"os"
	"slices"
	"sync"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/volume"
)

const (
	maxTwinBytes = 256 << 20 // per mount
	twinOverhead = 64        // bytes charged for each page in addition to its data
)

var pageSize = int64(os.Getpagesize())

// twinTable holds clean copies, or twins, of the cached pages of files that may be mapped writable.
// The kernel writes back whole pages; a comparison with the twin finds the modified bytes, as in
// TreadMarks (Keleher et al., 1994). A page without a twin counts as modified throughout, so a twin
// must be dropped whenever the kernel changes its page by other means.
type twinTable struct {
	mu    sync.Mutex
	files map[posix.Ino]*fileTwins
	bytes int
}

type fileTwins struct {
	opens int              // handles with O_RDWR
	pages map[int64][]byte // by byte offset; immutable, and without trailing zeros
}

// addOpens adjusts a file's count of O_RDWR handles, and drops its twins with the last one.
func (t *twinTable) addOpens(ino posix.Ino, delta int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	file := t.files[ino]
	if file == nil {
		file = &fileTwins{pages: map[int64][]byte{}}
		t.files[ino] = file
	}
	if file.opens += delta; file.opens == 0 {
		t.dropLocked(file, 0, posix.FileSizeMax)
		delete(t.files, ino)
	}
}

// drop removes the twins of the pages that overlap n bytes at off.
func (t *twinTable) drop(ino posix.Ino, off, n int64) { t.replace(ino, off, n, nil, 0) }

func (t *twinTable) dropLocked(file *fileTwins, off, n int64) {
	off, n = off-off%pageSize, n+off%pageSize
	if n/pageSize > int64(len(file.pages)) {
		maps.DeleteFunc(file.pages, func(at int64, twin []byte) bool {
			inside := at >= off && at-off < n
			if inside {
				t.bytes -= len(twin) + twinOverhead
			}
			return inside
		})
		return
	}
	for i := int64(0); i < n; i += pageSize {
		if twin, ok := file.pages[off+i]; ok {
			t.bytes -= len(twin) + twinOverhead
			delete(file.pages, off+i)
		}
	}
}

// truncate drops the twin of the page that the kernel partly zeroes if the file shrinks to size.
// Later pages are evicted, and get new twins when they are read.
func (t *twinTable) truncate(ino posix.Ino, size int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if file := t.files[ino]; file != nil && int64(len(file.pages[size-size%pageSize])) > size%pageSize {
		t.dropLocked(file, size, 1)
	}
}

// replace drops the twins of n bytes at off and copies new ones from data. It returns false if it
// stopped because the table holds limit bytes.
func (t *twinTable) replace(ino posix.Ino, off, n int64, data []byte, limit int) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	file := t.files[ino]
	if file == nil {
		return true
	}
	t.dropLocked(file, off, n)
	for i := int64(0); i < int64(len(data)) && off%pageSize == 0; i += pageSize {
		if t.bytes >= limit {
			return false
		}
		twin := append([]byte(nil), bytes.TrimRight(pageAt(data, i), "\x00")...)
		file.pages[off+i] = twin
		t.bytes += len(twin) + twinOverhead
	}
	return true
}

// find returns the twins of n bytes at off, keyed by their distance from off.
func (t *twinTable) find(ino posix.Ino, off, n int64) map[int64][]byte {
	t.mu.Lock()
	defer t.mu.Unlock()
	found := map[int64][]byte{}
	for i, file := int64(0), t.files[ino]; file != nil && i < n; i += pageSize {
		if twin, ok := file.pages[off+i]; ok {
			found[i] = twin
		}
	}
	return found
}

// isWritable reports whether a file may be mapped writable.
func (t *twinTable) isWritable(ino posix.Ino) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.files[ino] != nil
}

// listFiles returns the files that may be mapped writable.
func (t *twinTable) listFiles() []posix.Ino {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Collect(maps.Keys(t.files))
}

// hasPages reports whether a file has any twins.
func (t *twinTable) hasPages(ino posix.Ino) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	file := t.files[ino]
	return file != nil && len(file.pages) > 0
}

func pageAt(data []byte, off int64) []byte { return data[off:min(off+pageSize, int64(len(data)))] }

// recordPageRead records the response to a read that fills the page cache.
func (f *FS) recordPageRead(in *fuse.ReadIn, data []byte) {
	ino, off := posix.Ino(in.NodeId), int64(in.Offset)
	if len(data) < int(in.Size) {
		f.lowerMinSize(ino, off+int64(len(data)))
	}
	if !f.twins.replace(ino, off, int64(in.Size), data, maxTwinBytes) {
		f.warnOnce(ino, "too many cached pages to track; mmap writeback may overwrite other clients' changes to the same pages")
	}
}

// revalidateMapping evicts the pages of a newly locked file that may be mapped writable, unless the
// file is unchanged. Writeback would miss a store that leaves a byte of a stale page as it is.
func (f *FS) revalidateMapping(ctx context.Context, h *volume.Handle) {
	if !f.twins.hasPages(h.Ino()) {
		return
	}
	if a, err := h.Stat(ctx); err != nil || a.Version != f.inode(h.Ino()).lockVersion {
		f.server.InodeNotify(uint64(h.Ino()), 0, 0)
		f.editInode(h.Ino(), func(n *kernelInode) { n.lockVersion = a.Version })
	}
}

// writeBack writes the modified bytes of mapped pages.
func (f *FS) writeBack(ctx context.Context, in *fuse.WriteIn, data []byte) (int, error) {
	ino, off, n := posix.Ino(in.NodeId), int64(in.Offset), int64(len(data))
	if at := f.takeClip(ino, off, n) - off; at > 0 && at < n && at%pageSize != 0 {
		clear(pageAt(data, at-at%pageSize)[at%pageSize:]) // stored past the end of the file
	}
	twins := f.twins.find(ino, off, n)
	f.twins.drop(ino, off, n)
	if len(twins) == 0 {
		return f.handle(in.Fh).WriteWithFlags(ctx, 0, data, off)
	}
	err := f.handle(in.Fh).Update(ctx, off, len(data), func(current []byte) {
		clean := make([]byte, pageSize)
		for i := int64(0); i < n; i += pageSize {
			stored, dirty := pageAt(current, i), pageAt(data, i)
			twin, ok := twins[i]
			if clear(clean[copy(clean, twin):]); !ok || bytes.HasPrefix(clean, stored) {
				copy(stored, dirty)
				continue
			}
			f.warnOnce(ino, "mapped page was also modified by another client; writing back only the bytes that changed")
			for j, b := range dirty {
				if b != clean[j] {
					stored[j] = b
				}
			}
		}
	})
	if err != nil {
		return 0, err
	}
	f.twins.replace(ino, off, n, data, maxTwinBytes/2) // leave room for pages not written yet
	return len(data), nil
}
