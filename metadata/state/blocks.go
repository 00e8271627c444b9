package state

import (
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// denseBlocks returns the number of 512-byte blocks of a file without holes, allocated in 4 KiB
// units.
func denseBlocks(size int64) int64 { return (size/4096 + min(size%4096, 1)) * 8 }

// isDense reports whether n is known to have no holes.
func (n *inode) isDense() bool { return n.flags&blocksStale == 0 && n.Blocks == denseBlocks(n.Size) }

func (n *inode) span(off, end int64) placement.Span {
	return placement.Span{Ino: n.Ino, Layout: n.layout(), Off: off, End: end}
}

// dataSpan returns the range in which n may have chunks, not counting unreported writes.
func (n *inode) dataSpan() placement.Span { return n.span(0, n.endOfChunks(int64(n.chunks))) }

// countChunks returns the number of chunks in the first end bytes, at most anyChunks.
func (n *inode) countChunks(end int64) int64 {
	if end <= 0 {
		return 0
	}
	return min((end-1)/max(n.chunkBytes(), 1)+1, anyChunks)
}

// endOfChunks is the inverse of countChunks.
func (n *inode) endOfChunks(chunks int64) int64 {
	if chunks >= anyChunks {
		return posix.FileSizeMax
	}
	return chunks * n.chunkBytes()
}

// markHasData records that n may have chunks in its first end bytes.
func (c *applier) markHasData(n *inode, end int64) {
	if n.chunks == 0 && end > 0 {
		c.poolInodes[n.pool()]++
	}
	n.chunks = max(n.chunks, uint8(n.countChunks(end)))
}

func (c *applier) setBlocksStale(n *inode, stale bool) {
	if stale {
		n.flags |= blocksStale
		c.staleBlocks.Set(n.Ino)
	} else if n.flags&blocksStale != 0 {
		n.flags &^= blocksStale
		c.staleBlocks.Delete(n.Ino)
	}
}

// UncountedFiles returns up to 10,000 idle files whose blocks the leader must count on the targets.
func (s *State) UncountedFiles() (files []FileStatus) {
	t := readLock(s)
	defer s.mu.RUnlock()
	t.staleBlocks.Scan(func(ino posix.Ino) bool {
		f := t.fileStatus(t.inodes.get(ino))
		if len(f.Holders) == 0 && f.Fence == nil && t.cluster.Available(f.Data) {
			files = append(files, f)
		}
		return len(files) < maxWorkItems
	})
	return files
}

func (c *applier) setBlocks(m *command.SetBlocks) command.Result {
	for _, f := range m.Files {
		// If the file has changed during the count, it stays marked and is counted again.
		if n := c.inodes.edit(f.Ino); n != nil && n.Mode.IsRegular() && n.Version == f.Version {
			n.Blocks = max(f.Blocks, 0)
			c.setBlocksStale(n, false)
			c.bumpVersion(n)
			c.updateWriting(n)
		}
	}
	return command.Result{}
}
