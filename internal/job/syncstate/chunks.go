package syncstate

import (
	"encoding/binary"
	"maps"
	"slices"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

// maxChunks bounds the chunks that an intent log lists, at 1 TiB of the default size. Their rows take 8 MiB, and three
// times that during a compaction. More could use up a user's 64 MiB of attributes, which the rows of the names need.
const maxChunks = 1 << 18

// Chunks is [manifest.Chunks].
type Chunks = manifest.Chunks

// encodeListEnd returns the kind of the row that completes a list, whose upper bits hold a checksum.
func encodeListEnd(versions []snapmeta.ChunkVersion) uint64 {
	var encoded []byte
	for _, c := range versions {
		encoded = binary.LittleEndian.AppendUint64(encoded, c.Index)
		encoded = binary.LittleEndian.AppendUint64(encoded, c.Version)
	}
	return xxhash.Sum64(encoded)<<8 | kindListEnd
}

// addChunks records how the chunks of e differ from those that were last recorded for its path.
func (l *IntentLog) addChunks(e Entry) {
	old, isListed := l.lists[e.Path]
	l.forgetChunks(e.Path)
	if e.Chunks == nil || l.chunks+len(e.Chunks.Versions) > maxChunks {
		return
	}
	l.lists[e.Path] = e.Chunks.Versions
	l.chunks += len(e.Chunks.Versions)

	if !isListed {
		l.add(e.Path, kindNewList, 0, 0)
	}
	remaining := make(map[uint64]uint64, len(old))
	for _, c := range old {
		remaining[c.Index] = c.Version
	}
	for _, c := range e.Chunks.Versions {
		if version, ok := remaining[c.Index]; !ok || version != c.Version {
			l.add(e.Path, kindChunk, c.Index, c.Version)
		}
		delete(remaining, c.Index)
	}
	for index := range remaining {
		l.add(e.Path, kindHole, index, 0)
	}
	l.add(e.Path, encodeListEnd(e.Chunks.Versions), uint64(e.Chunks.Ino), uint64(e.State))
}

func (l *IntentLog) forgetChunks(path string) {
	l.chunks -= len(l.lists[path])
	delete(l.lists, path)
}

// replayChunks returns the list that the rows of one path give for a state, or nil. That need not be their last list,
// since an intent may not have been carried out.
func replayChunks(rows []row, state State) *Chunks {
	end := len(rows) - 1
	for end >= 0 && (uint8(rows[end][1]) != kindListEnd || State(rows[end][3]) != state) {
		end--
	}
	if end < 0 {
		return nil
	}

	versions := map[uint64]uint64{}
	for _, r := range rows[:end] {
		switch r[1] {
		case kindNewList:
			clear(versions)
		case kindChunk:
			versions[r[2]] = r[3]
		case kindHole:
			delete(versions, r[2])
		}
	}
	c := &Chunks{Ino: posix.Ino(rows[end][2])}
	for _, index := range slices.Sorted(maps.Keys(versions)) {
		c.Versions = append(c.Versions, snapmeta.ChunkVersion{Index: index, Version: versions[index]})
	}

	// A predecessor that has not noticed its replacement can put rows between those of its successor. With a wrong
	// list, a changed chunk might never be copied.
	if rows[end][1] != encodeListEnd(c.Versions) {
		return nil
	}
	return c
}
