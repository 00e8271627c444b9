package replication

import (
	"context"
	"fmt"
	"slices"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// MaxLookupFiles is the most inodes that one call of [Config].LookupFiles asks for.
const MaxLookupFiles = 4096

// File is what the metadata knows about the owner of a chunk. The zero value describes an inode that
// does not exist, but whose chunks must be kept because a dump may contain it.
type File struct {
	Layout   placement.Layout // zero unless the inode exists and is a regular file
	Unlinked bool             // it exists without links, so garbage collection may be under way
	Pending  bool             // it may yet be created: data can arrive before its metadata
	Deleted  bool             // only a restore or a forced quorum can bring it back
}

// lookupFiles returns the files with the given inode numbers, which may repeat. It can take an RPC,
// so no chunk lock may be held.
func (t *Target) lookupFiles(ctx context.Context, inos []posix.Ino) (map[posix.Ino]File, error) {
	files := map[posix.Ino]File{}
	for batch := range slices.Chunk(slices.Compact(slices.Sorted(slices.Values(inos))), MaxLookupFiles) {
		t.lookups.Add(float64(len(batch)))
		found, err := t.cfg.LookupFiles(ctx, batch)
		if err != nil {
			return nil, fmt.Errorf("look up files: %w", err)
		}
		if len(found) != len(batch) {
			return nil, fmt.Errorf("look up files: %d results for %d inodes", len(found), len(batch))
		}
		for i, ino := range batch {
			files[ino] = found[i]
		}
	}
	return files, nil
}

// listOwners returns the inode of each chunk.
func listOwners(ids []chunkmeta.ID) []posix.Ino {
	inos := make([]posix.Ino, len(ids))
	for i, id := range ids {
		inos[i] = id.Ino
	}
	return inos
}
