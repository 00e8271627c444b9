package plan

import (
	"cmp"
	"slices"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

// Range is a part of a file, in bytes.
type Range struct{ Off, Len int64 }

// IsLarge reports whether n is a file of several chunks, so that patches can be cheaper than a copy.
func IsLarge(n *Node) bool {
	return n.Attr.Mode.IsRegular() && n.Attr.Size > int64(n.Layout.ChunkBytes)
}

// UseFetched may precede [File.FindPatches]. It takes the chunks that a fetch has given the file when that had the
// attributes a. They describe a copy of the same data better than any that were listed before its release.
func (f *File) UseFetched(a *posix.Attr, chunks []snapmeta.ChunkVersion) {
	candidates := f.Names
	if f.earlier != nil {
		candidates = []Name{*f.earlier}
	}

	for _, name := range candidates {
		c := name.Old
		if c == nil || c.Version == "" || c.isDistrusted || a.Ino != f.Node.Attr.Ino {
			continue
		}

		// A successor knows only the state of a copy whose original has changed.
		if c.ino == a.Ino && c.hasDataOf(a) || c.State == manifest.HashState(a) {
			f.earlier = &Name{name.Path, new(*c)}
			f.earlier.Old.Chunks = &manifest.Chunks{Ino: a.Ino, Versions: chunks}
			return
		}
	}
}

// FindPatches takes the versions of the chunks of a large file that has no Base. If the destination has an earlier copy
// that is worth patching, it sets Base and Patches. Those start and end at multiples of align, or at the end of the
// file. If align is 1, the destination is assumed to fill a file with zeros when it grows.
func (f *File) FindPatches(chunks []snapmeta.ChunkVersion, align int64) {
	f.Chunks = &manifest.Chunks{Ino: f.Node.Attr.Ino, Versions: chunks}

	// S3 cannot copy a range of an object that is smaller than a part, as a truncation would require.
	if f.earlier == nil || f.earlier.Old.Chunks == nil || f.earlier.Old.Size < align {
		return
	}

	old := f.earlier.Old
	size := f.Node.Attr.Size
	changed := listChangedRanges(old.Chunks.Versions, chunks, old.Size, int64(f.Node.Layout.ChunkBytes))
	if align > 1 {
		changed = append(changed, Range{old.Size, size - old.Size})
	}
	patches := alignRanges(changed, align, size)

	// A patch is written twice, the second time while the destination is between two states. From half of the file
	// on, a copy costs less, and is published by one rename.
	var total int64
	for _, p := range patches {
		total += p.Len
	}
	if total <= size/2 {
		f.Base = f.earlier
		f.Patches = patches
	}
}

// listChangedRanges returns where a file may differ from its old version, followed by zeros. Ranges may be empty or
// reach beyond the file. The cost depends on the chunks that exist, not on the size.
func listChangedRanges(old, now []snapmeta.ChunkVersion, oldSize, chunkBytes int64) (changed []Range) {
	versions := make(map[uint64]uint64, len(old))
	for _, c := range old {
		versions[c.Index] = c.Version
	}

	for _, c := range now {
		start := int64(c.Index) * chunkBytes
		end := start + chunkBytes
		if c.Version != 0 && c.Version == versions[c.Index] {
			start = max(start, oldSize) // a version vouches only for the bytes below both sizes
		}
		if start < end {
			changed = append(changed, Range{start, end - start})
		}
		delete(versions, c.Index)
	}

	// The remaining chunks have become holes.
	for index := range versions {
		changed = append(changed, Range{int64(index) * chunkBytes, chunkBytes})
	}
	return changed
}

// alignRanges widens ranges to multiples of align, cuts them off at size, sorts them and joins those that touch.
func alignRanges(ranges []Range, align, size int64) (aligned []Range) {
	slices.SortFunc(ranges, func(a, b Range) int { return cmp.Compare(a.Off, b.Off) })
	for _, r := range ranges {
		if r.Len <= 0 || r.Off >= size {
			continue
		}

		start := r.Off / align * align
		end := min((r.Off+r.Len+align-1)/align*align, size)
		if n := len(aligned) - 1; n >= 0 && start <= aligned[n].Off+aligned[n].Len {
			aligned[n].Len = max(aligned[n].Len, end-aligned[n].Off)
		} else {
			aligned = append(aligned, Range{start, end - start})
		}
	}
	return aligned
}
