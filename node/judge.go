package node

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
)

// held is a chunk as one target has it.
type held struct {
	target placement.TargetID
	chunkstore.Info
}

// chunkFault is a way in which a file and its chunks do not agree.
type chunkFault struct {
	kind, text string
	lacks      placement.TargetID // kind copy: who is to sync again, and which chain
	duty       command.Duty
}

// The kinds of such faults.
const (
	faultOrphan  = "orphan"  // chunks of a file that does not exist
	faultBehind  = "behind"  // data behind the file's end, or more of it than a chunk holds
	faultMissing = "missing" // a file without holes lacks data
	faultCopy    = "copy"    // a target lacks a chunk that others of its chain have, or has another version
)

// judge compares a file with what the targets hold of it. f is nil when there is no such file. Of a file that is being written
// nothing can be said.
func judge(m *placement.Map, f *state.Found, chunks []held) []chunkFault {
	switch {
	case f == nil && len(chunks) > 0:
		return []chunkFault{{kind: faultOrphan, text: fmt.Sprintf("%d chunks belong to no file", len(chunks))}}
	case f == nil || !f.Attr.Mode.IsRegular() || f.Attr.Writing || f.Attr.Nlink == 0:
		return nil
	}
	var faults []chunkFault
	var blocks int64
	slices.SortFunc(chunks, func(a, b held) int { return a.ID.Compare(b.ID) })
	for len(chunks) > 0 {
		n := 1
		for n < len(chunks) && chunks[n].ID == chunks[0].ID {
			n++
		}
		best, wrong := judgeChunk(m, f, chunks[:n])
		blocks += best.Bytes / 512
		faults = append(faults, wrong...)
		chunks = chunks[n:]
	}
	const sector = chunkstore.SectorBytes
	whole := (f.Attr.Size + sector - 1) / sector * (sector / 512)
	if f.Attr.Blocks >= whole && blocks < whole {
		faults = append(faults, chunkFault{kind: faultMissing, text: fmt.Sprintf("%d of %d bytes are gone", min((whole-blocks)*512, f.Attr.Size), f.Attr.Size)})
	}
	return faults
}

// judgeChunk compares the copies of one chunk, and returns the newest.
func judgeChunk(m *placement.Map, f *state.Found, copies []held) (best chunkstore.Info, faults []chunkFault) {
	id := copies[0].ID
	chain, _ := m.Locate(f.Layout, id.Ino, id.Index)
	copies = slices.DeleteFunc(slices.Clone(copies), func(h held) bool { return !slices.Contains(chain.Serving, h.target) })
	if len(copies) == 0 {
		return best, nil // it is about to be removed from where it was
	}
	best = slices.MaxFunc(copies, func(a, b held) int { return cmp.Compare(a.Version, b.Version) }).Info
	if best.Length == 0 {
		return best, nil
	}
	size := int64(f.Layout.ChunkBytes)
	if end := int64(id.Index)*size + best.Length; best.Length > size || end > f.Attr.Size {
		faults = append(faults, chunkFault{kind: faultBehind, text: fmt.Sprintf("chunk %d ends at byte %d, the file at %d", id.Index, end, f.Attr.Size)})
	}
	for _, t := range chain.Serving {
		i := slices.IndexFunc(copies, func(h held) bool { return h.target == t })
		if i >= 0 && copies[i].Version == best.Version && copies[i].Length == best.Length {
			continue
		}
		faults = append(faults, chunkFault{
			kind: faultCopy, text: fmt.Sprintf("target %d lacks chunk %d as others have it", t, id.Index),
			lacks: t, duty: command.Duty{Pool: int(f.Layout.Replicas) - 1, Group: placement.Group(id.Ino, id.Index), Epoch: chain.Epoch},
		})
	}
	return best, faults
}
