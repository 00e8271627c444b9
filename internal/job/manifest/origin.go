package manifest

import (
	"encoding/binary"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
)

// Origin says which inode of a job's cluster an entry equals. A process that takes over that job's drain continues from
// it. It means nothing to any other job.
type Origin struct {
	Job        uint64    // identifies the job and its drained directory; 0 if no drain has made the entry
	Ino        posix.Ino // of a regular file, or 0
	State      State     // of the inode when the entry was made
	Chunks     *Chunks   // nil if they were not listed
	IsRestored bool      // the job has found it at the destination, so it is none of its results
}

// State identifies an inode of BenchFS with its contents, mode and mtime. Unlike the ctime, it is not affected by
// renames and hard links. The zero value is an unknown state.
type State uint64

// HashState returns the state of the inode that has the attributes a.
func HashState(a *posix.Attr) State {
	fields := [...]uint64{uint64(a.Ino), uint64(a.Mode), uint64(a.Mtime), 0, 0}
	if a.Mode.IsRegular() {
		fields[3] = a.DataVersion
		fields[4] = uint64(a.Size)
	}

	var encoded [8 * len(fields)]byte
	for i, field := range fields {
		binary.LittleEndian.PutUint64(encoded[8*i:], field)
	}
	return State(xxhash.Sum64(encoded[:]))
}

// Chunks tells which data the copy of a large file has. It is immutable.
type Chunks struct {
	Ino      posix.Ino               // of the original
	Versions []snapmeta.ChunkVersion // in ascending order
}
