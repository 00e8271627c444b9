package kcache

import (
	"bytes"
	"context"
	"fmt"
	"syscall"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/bufpool"
)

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
func (n *Inode) RevalidateMapping(ctx context.Context, r Request, version uint64) error {
	if version != 0 && version == n.copyPages().contents.lockVersion {
		return nil
	}
	if err := n.EvictMapped(ctx, r, 0, 0); err != nil {
		return err
	}
	n.editPages(func(p *pageState, _ instant) { p.contents.lockVersion = version })
	return nil
}

// RecordWriteLock must precede the response that grants an exclusive lock on the file.
func (n *Inode) RecordWriteLock() {
	n.editPages(func(p *pageState, _ instant) { p.wasWriteLocked = true })
}

// MayHaveLockedStores reports whether mapped pages may have been modified under an exclusive lock.
func (n *Inode) MayHaveLockedStores() bool { return n.copyPages().wasWriteLocked && n.HasTwins() }

// FlushLockedStores writes back the mapped pages that may have been modified under an exclusive lock. The kernel does
// that before a close, but not before an unlock.
func (n *Inode) FlushLockedStores(ctx context.Context, r Request) error {
	// FUSE can start writeback only by an eviction. Programs that take only shared locks keep their cached pages.
	if !n.MayHaveLockedStores() {
		return nil
	}
	if err := n.evict(ctx, r, 0, 0); err != nil {
		return err
	}

	// On older kernels, an eviction does not wait for the pages whose writeback was already queued.
	return n.AwaitWriteback(ctx)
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
	var isShared bool
	var twinErr error
	refused := make([]bool, (length+PageSize-1)/PageSize)
	err := update(func(current []byte) {
		// These pages may have been queued before an uncached write that is already stored, and must not undo it.
		restoreBypassed := n.keepBypassed(off, current)
		defer restoreBypassed()

		// The rest of this page was past the end of the file when the program could store to it. POSIX says that
		// such bytes are never written, and the file may have appended data there by now.
		if clip > 0 && clip < length && clip%PageSize != 0 {
			copy(pageAt(data, clip-clip%PageSize)[clip%PageSize:], current[clip:])
		}

		twinErr = nil // only the last attempt counts
		clean := make([]byte, PageSize)
		for i := range refused {
			at := int64(i) * PageSize
			stored := pageAt(current, at)
			err := n.loadTwin(off+at, clean)

			// A page that already equals the file needs no twin. Its checksum would not match if an earlier attempt of
			// this update had stored it.
			if err == errNoTwin && (bytes.Equal(stored, pageAt(data, at)) || n.matchesSum(off+at, stored)) {
				copy(clean, stored)
				err = nil
			}

			// Without its twin, any byte of a page could undo another client's write, so none is stored.
			refused[i] = err != nil
			if err != nil {
				twinErr = err
			} else if mergePage(stored, pageAt(data, at), clean) {
				isShared = true
			}
		}
	})
	if err != nil {
		return err
	}
	n.conn.writtenBackAt.Store(int64(n.conn.now()))

	// The twins change only once the data is stored. If update repeats the edit or fails, the stores must still
	// show as differences. A twin becomes the kernel's page and not the merged one, or the next writeback would
	// take the other client's bytes, which the kernel lacks, for stores that revert them.
	if twinErr != nil {
		for i := range refused {
			if !refused[i] {
				at := int64(i) * PageSize
				n.recordTwins(off+at, PageSize, pageAt(data, at), fromWriteback)
			}
		}
		return fmt.Errorf("%w: find the clean copy of a mapped page: %v; %s must be writable and have free space",
			syscall.EIO, twinErr, n.conn.twins.spill.dir)
	}
	n.recordTwins(off, length, data, fromWriteback)
	if isShared {
		n.warnOfMerge.Do(func() {
			n.conn.log.Warn("mapped page was also modified by another client; writing back only the bytes that changed",
				zap.Uint64("ino", uint64(n.Ino())))
		})
	}
	return nil
}

// mergePage applies to stored the changes that led from clean to dirty. It reports whether another client had modified
// the page too.
func mergePage(stored, dirty, clean []byte) (isShared bool) {
	// The last page of a file can be short, hence the comparison of a prefix.
	if bytes.HasPrefix(clean, stored) {
		copy(stored, dirty)
		return false
	}
	for i, b := range dirty {
		if b != clean[i] {
			stored[i] = b
		}
	}
	return true
}

// patchTwins must precede a write through the page cache. Otherwise writeback would take its bytes for stores, and
// would miss a store that undoes one of them.
func (n *Inode) patchTwins(off int64, data []byte) error {
	for len(data) > 0 {
		size := min(PageSize-off%PageSize, int64(len(data)))
		if size == PageSize {
			size = int64(len(data)) / PageSize * PageSize
			n.recordTwins(off, size, data[:size], fromWrite)
		} else if err := n.patchTwin(off, data[:size]); err != nil {
			return err
		}
		off += size
		data = data[size:]
	}
	return nil
}

// patchTwin copies part, which lies within one page, to offset off of the twins.
func (n *Inode) patchTwin(off int64, part []byte) error {
	page := bufpool.Get(int(PageSize))
	defer page.Release()
	err := n.loadTwin(off, page.B)

	// A write of a part of a page does not bring it into the cache. A checksum cannot be patched, and must not
	// stay: it would match again if another client undid this write, which writeback would then repeat.
	if err == errNoTwin {
		n.withSum(off, func(sum *uint64) { *sum = 0 })
		return nil
	}
	if err != nil {
		return fmt.Errorf("%w: load the clean copy of a cached page: %v", syscall.EIO, err)
	}
	copy(page.B[off%PageSize:], part)
	n.recordTwins(off-off%PageSize, PageSize, page.B, fromWrite)
	return nil
}
