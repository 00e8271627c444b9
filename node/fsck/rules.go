package fsck

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/metadata/state"
)

// replica is a chunk as stored on one target.
type replica struct {
	target placement.TargetID
	chunkmeta.Info
}

// chunkFault is an inconsistency between a file and its chunks.
type chunkFault struct {
	kind, text string
	stale      placement.TargetID // for faultReplica: the target to resync in chain
	chain      command.ChainRef
}

// Kinds of chunkFault. The values appear in the output of 'benchfs fsck'.
const (
	faultOrphan  = "orphan"   // chunks of a file that does not exist
	faultPastEOF = "past-eof" // data past the end of the file or the chunk size
	faultMissing = "missing"  // a loss is recorded, or a non-sparse file lacks data
	faultReplica = "replica"  // a replica is missing or stale
)

// checkFile compares a file with its chunks, which it sorts. f is nil if the inode does not exist.
// Files that are open for writing or unlinked are skipped.
func checkFile(m *placement.Map, f *state.InodeInfo, chunks []replica) []chunkFault {
	switch {
	case f == nil && len(chunks) > 0:
		return []chunkFault{{kind: faultOrphan, text: fmt.Sprintf("%d chunks belong to no file", len(chunks))}}
	case f == nil || !f.Attr.Mode.IsRegular() || f.Attr.Writing || f.Attr.Nlink == 0:
		// A writer's chunks are ahead of the recorded size, and an unlinked file's may be half collected.
		return nil
	}

	// The chunks of a released file must be those of an empty one.
	if f.Attr.Released {
		f = &state.InodeInfo{Layout: f.Layout}
	}

	var faults []chunkFault
	var blocks int64
	slices.SortFunc(chunks, func(a, b replica) int { return a.ID.Compare(b.ID) })
	for len(chunks) > 0 {
		n := 1
		for n < len(chunks) && chunks[n].ID == chunks[0].ID {
			n++
		}
		newest, found := checkChunk(m, f, chunks[:n])
		blocks += newest.Bytes / 512
		faults = append(faults, found...)
		chunks = chunks[n:]
	}

	// A missing chunk looks like a hole. Only if the inode's block count says that the file has no holes does less
	// data prove a loss.
	const sector = chunkmeta.SectorBytes
	denseBlocks := (f.Attr.Size + sector - 1) / sector * (sector / 512)
	if f.Attr.Blocks >= denseBlocks && blocks < denseBlocks {
		text := fmt.Sprintf("%d of %d bytes are missing", min((denseBlocks-blocks)*512, f.Attr.Size), f.Attr.Size)
		faults = append(faults, chunkFault{kind: faultMissing, text: text})
	}
	return faults
}

// checkChunk compares the serving replicas of one chunk and returns the newest.
func checkChunk(m *placement.Map, f *state.InodeInfo, replicas []replica) (newest chunkmeta.Info, faults []chunkFault) {
	id := replicas[0].ID
	chain, _ := m.Locate(f.Layout, id.Ino, id.Index)

	// Only serving members promise to be current. The others are being resynced or removed.
	isExtra := func(h replica) bool { return !slices.Contains(chain.Serving, h.target) }
	replicas = slices.DeleteFunc(slices.Clone(replicas), isExtra)
	if len(replicas) == 0 {
		return newest, nil // left over from a migration; about to be deleted
	}
	newest = slices.MaxFunc(replicas, func(a, b replica) int { return cmp.Compare(a.Version, b.Version) }).Info

	// Truncation leaves empty chunks, for their request histories. They are not data past the end.
	if newest.Length == 0 {
		return newest, nil
	}
	size := int64(f.Layout.ChunkBytes)
	if end := int64(id.Index)*size + newest.Length; newest.Length > size || end > f.Attr.Size {
		text := fmt.Sprintf("chunk %d ends at byte %d, the file at %d", id.Index, end, f.Attr.Size)
		faults = append(faults, chunkFault{kind: faultPastEOF, text: text})
	}
	for _, t := range chain.Serving {
		i := slices.IndexFunc(replicas, func(h replica) bool { return h.target == t })
		if i >= 0 && replicas[i].Version == newest.Version && replicas[i].Length == newest.Length {
			continue
		}

		// The chain's epoch ties the repair to the membership under which this replica was found stale.
		faults = append(faults, chunkFault{
			kind: faultReplica, text: fmt.Sprintf("target %d has a missing or stale replica of chunk %d", t, id.Index),
			stale: t, chain: command.ChainRef{
				Pool: int(f.Layout.Replicas) - 1, Group: m.Group(f.Layout, id.Ino, id.Index), Epoch: chain.Epoch,
			},
		})
	}
	return newest, faults
}
