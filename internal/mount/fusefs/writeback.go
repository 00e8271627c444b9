package fusefs

import (
	"bytes"
	"context"
	"fmt"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
)

var errPageConflict = fmt.Errorf("%w: another client modified a mapped page, and there was no room for the clean "+
	"copy that a merge needs", syscall.EIO)

// recordPageRead records the response to a read that fills the page cache.
func (f *FS) recordPageRead(in *fuse.ReadIn, data []byte) {
	ino, off := posix.Ino(in.NodeId), int64(in.Offset)
	if len(data) < int(in.Size) {
		f.editInode(ino, func(n *kernelInode) { n.minSize = min(n.minSize, off+int64(len(data))) })
	}
	f.twins.record(ino, off, int64(in.Size), data, maxTwinBytes)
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
	clip := f.takeClip(ino, off, n) - off
	results := make([]mergeResult, (n+pageSize-1)/pageSize)
	err := f.handle(in.Fh).Update(ctx, off, len(data), func(current []byte) {
		if clip > 0 && clip < n && clip%pageSize != 0 { // the rest of that page was past the end of the file
			copy(pageAt(data, clip-clip%pageSize)[clip%pageSize:], current[clip:])
		}
		clean := make([]byte, pageSize)
		for i := range results {
			at := int64(i) * pageSize
			results[i] = f.twins.find(ino, off+at).merge(pageAt(current, at), pageAt(data, at), clean)
		}
	})
	if err != nil {
		return 0, err
	}
	for i, result := range results {
		switch at := int64(i) * pageSize; result {
		case pageReplaced:
			f.twins.record(ino, off+at, 1, pageAt(data, at), maxTwinBytes/2) // leave room for pages not written yet
		case pageMerged:
			f.twins.record(ino, off+at, 1, pageAt(data, at), maxTwinBytes)
			f.warnOnce(ino, "mapped page was also modified by another client; writing back only the bytes that changed")
		case pageRefused:
			err = errPageConflict
		}
	}
	return len(data), err
}

type mergeResult uint8

const (
	pageReplaced mergeResult = iota // no other client had modified it
	pageMerged
	pageRefused
)

// merge applies to stored the changes that led from t to dirty. clean is a page of scratch space.
func (t twin) merge(stored, dirty, clean []byte) mergeResult {
	if t.sum != 0 {
		if sumPage(stored) != t.sum && !bytes.Equal(stored, dirty) {
			return pageRefused
		}
		copy(stored, dirty)
		return pageReplaced
	}
	if clear(clean[copy(clean, t.data):]); bytes.HasPrefix(clean, stored) {
		copy(stored, dirty)
		return pageReplaced
	}
	for i, b := range dirty {
		if b != clean[i] {
			stored[i] = b
		}
	}
	return pageMerged
}

// restoreTwin must precede a truncation to size. The kernel then writes back only a part of the last
// page, which a checksum of all of it could not verify.
func (f *FS) restoreTwin(ctx context.Context, caller *posix.Cred, ino posix.Ino, size int64) error {
	sum := f.twins.find(ino, size).sum
	if sum == 0 || size%pageSize == 0 {
		return nil
	}
	v := f.cfg.Volume
	h, err := v.Open(ctx, v.OnBehalfOf(caller), at(uint64(ino), ""), syscall.O_RDONLY|syscall.O_NOATIME, 0, 0)
	if err != nil {
		return err
	}
	defer h.Close()
	page, off := make([]byte, pageSize), size-size%pageSize
	if _, err = h.ReadAt(ctx, page, off); sumPage(page) == sum {
		f.twins.record(ino, off, 1, page, 2*maxTwinBytes)
	}
	return ignoreEOF(err)
}

// maxPatchedTwinBytes limits the copies that writes add. Most files that are written through O_RDWR are never mapped.
const maxPatchedTwinBytes = maxTwinBytes / 16

// patchTwins must precede a write through the page cache. Otherwise writeback would take its bytes for stores, and
// would miss a store that undoes one of them.
func (f *FS) patchTwins(ctx context.Context, in *fuse.WriteIn, data []byte) error {
	ino := posix.Ino(in.NodeId)
	for off := int64(in.Offset); len(data) > 0; {
		skip := off % pageSize
		part := data[:min(pageSize-skip, int64(len(data)))]
		if int64(len(part)) == pageSize {
			f.twins.record(ino, off, 1, part, maxPatchedTwinBytes)
		} else if err := f.patchTwin(ctx, f.handle(in.Fh), off-skip, skip, part); err != nil {
			return err
		}
		off, data = off+int64(len(part)), data[len(part):]
	}
	return nil
}

// patchTwin copies part to offset skip in the twin of the page at off.
func (f *FS) patchTwin(ctx context.Context, h *volume.Handle, off, skip int64, part []byte) error {
	t := f.twins.find(h.Ino(), off)
	if !t.recorded { // the kernel does not keep a page that it has only a part of
		return nil
	}
	page := make([]byte, pageSize)
	if copy(page, t.data); t.sum != 0 {
		// If another client has modified the page, the old checksum stays and refuses its writeback.
		if _, err := h.ReadAt(ctx, page, off); ignoreEOF(err) != nil || sumPage(page) != t.sum {
			return ignoreEOF(err)
		}
	}
	copy(page[skip:], part)
	f.twins.record(h.Ino(), off, 1, page, maxTwinBytes)
	return nil
}
