package kcache

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"syscall"

	"go.uber.org/zap"
)

var errPageConflict = fmt.Errorf("%w: another client modified a mapped page, and there was no room for the clean "+
	"copy that a merge needs", syscall.EIO)

// EvictMapped writes back and drops the pages of length bytes at off, or all from there on if length is 0, if
// they may be mapped writable.
func (n *Inode) EvictMapped(ctx context.Context, r Request, off, length int64) error {
	if !n.HasTwins() {
		return nil
	}
	return n.evict(ctx, r, off, length)
}

// RevalidateMapping evicts the pages of a newly locked file that may be mapped writable, unless its version is the
// same as at the last such eviction. A version of 0 is unknown.
//
// Stale pages would not only show old data. If the program stored the value that a stale byte already has,
// writeback would see no change, and the store would be lost.
func (n *Inode) RevalidateMapping(ctx context.Context, r Request, version uint64) {
	if version != 0 && version == n.copyPages().contents.lockVersion {
		return
	}
	if n.EvictMapped(ctx, r, 0, 0) == nil {
		n.editPages(func(p *pageState, _ instant) { p.contents.lockVersion = version })
	}
}

// WriteBack writes the modified bytes of the mapped pages in data, which start at off. update must read that
// range, pass it to edit and write it back, atomically.
func (n *Inode) WriteBack(off int64, data []byte, update func(edit func([]byte)) error) error {
	length := int64(len(data))
	clip := int64(0)

	// The mark is taken once, outside the edit, which update may repeat.
	n.editPages(func(p *pageState, _ instant) { clip = p.takeClip(off, length) - off })

	// The kernel sends whole pages. Storing them as they are would undo what other clients have written to those
	// pages since they were read, so merge them into the current contents.
	results := make([]mergeResult, (length+PageSize-1)/PageSize)
	err := update(func(current []byte) {
		// These pages may have been queued before an uncached write that is already stored, and must not undo it.
		restoreBypassed := n.keepBypassed(off, current)
		defer restoreBypassed()

		// The rest of this page was past the end of the file when the program could store to it. POSIX says that
		// such bytes are never written, and the file may have appended data there by now.
		if clip > 0 && clip < length && clip%PageSize != 0 {
			copy(pageAt(data, clip-clip%PageSize)[clip%PageSize:], current[clip:])
		}

		clean := make([]byte, PageSize)
		for i := range results {
			at := int64(i) * PageSize
			results[i] = n.findTwin(off+at).merge(n.conn, pageAt(current, at), pageAt(data, at), clean)
		}
	})
	if err != nil {
		return err
	}

	// The twins change only once the data is stored. If update repeats the edit or fails, the stores must still
	// show as differences. A twin becomes the kernel's page and not the merged one, or the next writeback would
	// take the other client's bytes, which the kernel lacks, for stores that revert them.
	for i, result := range results {
		at := int64(i) * PageSize
		switch result {
		case pageReplaced:
			// No other client seems to use this page. Leave half of the budget to pages that are shared, or have
			// not been written yet.
			n.recordTwins(off+at, 1, pageAt(data, at), maxTwinBytes/2)
		case pageMerged:
			n.recordTwins(off+at, 1, pageAt(data, at), maxTwinBytes)
			n.warnOfMerge.Do(func() {
				n.conn.log.Warn("mapped page was also modified by another client; writing back only the bytes that "+
					"changed", zap.Uint64("ino", n.node))
			})
		case pageRefused:
			// The remaining pages have been stored, and still need their new twins.
			err = errPageConflict
		}
	}
	return err
}

type mergeResult uint8

const (
	pageReplaced mergeResult = iota // no other client had modified it
	pageMerged                      // another client had, and only our changes were applied
	pageRefused                     // another client had, and the twin is only a checksum
)

// merge applies to stored the changes that led from t to dirty. clean is a page of scratch space.
func (t twin) merge(c *Conn, stored, dirty, clean []byte) mergeResult {
	// A checksum cannot tell which bytes are ours. The page can be written only as a whole, which is safe if the
	// stored one is unchanged, or already equal to it.
	if t.sum != 0 {
		if c.sumPage(stored) != t.sum && !bytes.Equal(stored, dirty) {
			return pageRefused
		}
		copy(stored, dirty)
		return pageReplaced
	}

	// The last page of a file can be short, hence the comparison of a prefix.
	clear(clean[copy(clean, t.data):])
	if bytes.HasPrefix(clean, stored) {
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

// RestoreTwin must precede a truncation to size. The kernel then writes back only a part of the last
// page, which a checksum of all of it could not verify.
func (n *Inode) RestoreTwin(ctx context.Context, size int64) error {
	if size%PageSize == 0 || n.findTwin(size).sum == 0 {
		return nil
	}

	// This one page may exceed the budget, which is probably full.
	return n.patchTwin(ctx, size, nil, 2*maxTwinBytes)
}

// patchTwins must precede a write through the page cache. Otherwise writeback would take its bytes for stores, and
// would miss a store that undoes one of them.
func (n *Inode) patchTwins(ctx context.Context, off int64, data []byte) error {
	for len(data) > 0 {
		part := data[:min(PageSize-off%PageSize, int64(len(data)))]
		if int64(len(part)) == PageSize {
			n.recordTwins(off, 1, part, maxPatchedTwinBytes)
		} else if err := n.patchTwin(ctx, off, part, maxTwinBytes); err != nil {
			return err
		}
		off += int64(len(part))
		data = data[len(part):]
	}
	return nil
}

// patchTwin copies part, which lies within one page, to offset off of the twins.
func (n *Inode) patchTwin(ctx context.Context, off int64, part []byte, limit int64) error {
	t := n.findTwin(off)
	start := off - off%PageSize

	// The page is not cached, and a write of a part of it does not make the kernel keep it.
	if !t.recorded {
		return nil
	}
	page := make([]byte, PageSize)
	copy(page, t.data)

	// With only a checksum, the clean page has to come from the file. If that no longer matches, another client has
	// changed it. The old checksum then stays, so that the page's writeback is refused.
	if t.sum != 0 {
		if err := n.peek(ctx, page, start); err != nil && err != io.EOF {
			return err
		}
		if n.conn.sumPage(page) != t.sum {
			return nil
		}
	}
	copy(page[off-start:], part)
	n.recordTwins(start, 1, page, limit)
	return nil
}
