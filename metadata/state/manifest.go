package state

import (
	"cmp"
	"slices"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// ManifestChunk describes a chunk at the time of a dump. The manifest lets a restore tell holes from
// data that has disappeared since. A running cluster's state has no manifest.
type ManifestChunk struct {
	Ino     posix.Ino
	Index   uint64
	Version uint64
	Length  int64 // bytes
}

func manifestLess(a, b ManifestChunk) bool {
	return a.Ino < b.Ino || a.Ino == b.Ino && a.Index < b.Index
}

func codeManifestChunk(c *codec.Coder, m *ManifestChunk) {
	codec.Uint(c, &m.Ino)
	codec.Uint(c, &m.Index)
	codec.Uint(c, &m.Version)
	codec.Int(c, &m.Length)
}

// Layout returns the layout of a regular file. ok is false if there is no such file.
func (s *Frozen) Layout(ino posix.Ino) (l placement.Layout, ok bool) {
	if n := reveal(s.hidden).inodes.get(ino); n != nil && n.Mode.IsRegular() {
		l = n.layout()
	}
	return l, l.Valid()
}

// AddToManifest adds a replica to the manifest, which keeps the oldest version of each chunk: newer
// ones may be uncommitted. generation is that of the replica's latest write. The caller must be the only user of s.
func (s *Frozen) AddToManifest(c ManifestChunk, generation uint64) {
	t := reveal(s.hidden)

	// A deferred fence has yet to discard this data, which a restore must neither miss nor count in the file's size.
	if pending, _ := t.fences.Get(fence{ino: c.Ino}); c.Index == 0 && generation < pending.emptiedIn {
		return
	}

	if old, ok := t.manifest.Get(c); !ok || c.Version < old.Version {
		t.manifest.Set(c)
	}
}

// FinishManifest records where the manifest may be incomplete: outside the listed groups, and in
// files that were truncated or deleted between s and after, a frozen state that follows the listing.
func (s *Frozen) FinishManifest(listed placement.PoolGroups, after *Frozen) {
	t := reveal(s.hidden)
	var omitted placement.PoolGroups
	for p := range omitted {
		omitted[p] = placement.AllGroups().Subtract(listed[p])
	}
	for n := range t.inodes.scan {
		if !n.Mode.IsRegular() || !n.layout().Valid() {
			continue
		}
		l := loss{ino: n.Ino, end: min(n.Size, n.dataSpan().End), groups: omitted[n.pool()]}
		now := reveal(after.hidden).inodes.get(n.Ino)
		if now == nil || now.Nlink == 0 || now.Generation != n.Generation {
			l.groups = placement.AllGroups()
		}
		if _, found := l.findFirst(n); found {
			t.unlisted.Set(l)
		}
	}
}

// FoundChunk describes the replica of a chunk that will be authoritative after a restore.
type FoundChunk struct {
	Index    uint64
	Version  uint64
	Length   int64 // bytes
	Served   bool  // a target that served the chunk at the time of the dump has this version
	Detached bool  // all targets that served the chunk at that time are missing
	Corrupt  bool  // the replica is incomplete, or a newer one could not be read
}

// VerifyManifest compares the manifest of s, a state loaded from a dump, with the chunks found for
// each file, and records everything that is missing or possibly stale as lost.
func (s *State) VerifyManifest(found map[posix.Ino][]FoundChunk) {
	t := writeLock(s)
	defer s.mu.Unlock()
	var inos []posix.Ino
	for n := range t.inodes.scan {
		if n.Mode.IsRegular() && n.layout().Valid() {
			inos = append(inos, n.Ino)
		}
	}
	c := &applier{State: s, tables: t, Header: &command.Header{}}
	for _, ino := range inos {
		n := t.inodes.edit(ino)
		chunks := slices.DeleteFunc(found[ino], func(f FoundChunk) bool { return !n.canHaveChunk(f.Index) })
		if n.Released {
			c.discardFound(n, chunks)
			continue
		}
		c.verifyUnlisted(n, chunks)
		c.verifyListed(n, chunks)
	}
}

// discardFound removes what has been written to a released file since the dump. It could otherwise show through the
// holes of later contents.
func (c *applier) discardFound(n *inode, found []FoundChunk) {
	for _, f := range found {
		c.markHasData(n, n.chunkLoss(f.Index, 0, n.chunkBytes()).end)
	}
	if slices.ContainsFunc(found, func(f FoundChunk) bool { return f.Length > 0 }) {
		c.discardChunks(n)
	}
}

func (n *inode) canHaveChunk(index uint64) bool {
	return index <= uint64(posix.FileSizeMax/n.chunkBytes())
}

// chunkLoss returns the record for bytes [lo, hi) of a chunk of n.
func (n *inode) chunkLoss(index uint64, lo, hi int64) loss {
	start := int64(index) * n.chunkBytes()
	room := min(n.chunkBytes(), posix.FileSizeMax-start)
	return loss{ino: n.Ino, off: start + min(lo, room), end: start + min(hi, room), groups: placement.AllGroups()}
}

// verifyUnlisted handles the ranges that the manifest does not describe. There, any byte without an
// up-to-date replica is lost, because it cannot be told from a hole.
func (c *applier) verifyUnlisted(n *inode, found []FoundChunk) {
	l, ok := c.unlisted.Get(loss{ino: n.Ino})
	if !ok {
		return
	}
	slices.SortFunc(found, func(a, b FoundChunk) int { return cmp.Compare(a.Index, b.Index) })
	for _, f := range found {
		if f.Served {
			intact := n.chunkLoss(f.Index, 0, f.Length)
			c.addLoss(n, l.clip(0, intact.off))
			l.off = intact.end
		}
	}
	c.addLoss(n, l)
}

// verifyListed records as lost what the manifest lists for n, but the targets no longer have.
func (c *applier) verifyListed(n *inode, found []FoundChunk) {
	byIndex := make(map[uint64]FoundChunk, len(found))

	// The indexes were listed by targets. One beyond the largest file would overflow when converted to an offset.
	isOwn := func(m ManifestChunk) bool { return m.Ino == n.Ino && n.canHaveChunk(m.Index) }
	listed := listWhile(c.manifest, ManifestChunk{Ino: n.Ino}, isOwn)
	maxSize := c.findMaxSize(n)

	// A writer may not have reported its size by the time of the dump. The file must cover what it had written, or
	// the loss of that data would pass for a shorter file.
	for _, m := range listed {
		if m.Length > 0 {
			end := min(n.chunkLoss(m.Index, 0, m.Length).end, maxSize)
			c.setSize(n, max(n.Size, end))
			c.markHasData(n, end)
		}
	}

	// A chunk that is older than in the manifest lacks writes at unknown offsets, so all of it is in doubt. A newer
	// one has normally just been written since.
	for _, f := range found {
		byIndex[f.Index] = f
		whole := n.chunkLoss(f.Index, 0, n.chunkBytes())

		// Garbage collection must find this chunk even if it was written after the dump. The manifest then lacks
		// it, and m is zero.
		c.markHasData(n, whole.end)
		m, _ := c.manifest.Get(ManifestChunk{Ino: n.Ino, Index: f.Index})

		// If the targets that served the chunk are gone, even a newer version is in doubt. The chunk may have been
		// lost with them, and then been partly rewritten elsewhere.
		if f.Corrupt || f.Version < m.Version || f.Detached && f.Version != m.Version {
			c.addLoss(n, whole.clip(0, maxSize))
		}
	}

	// What is missing from a chunk's end, or a whole missing chunk, would otherwise read as a hole.
	for _, m := range listed {
		c.addLoss(n, n.chunkLoss(m.Index, byIndex[m.Index].Length, m.Length).clip(0, n.Size))
	}
}
