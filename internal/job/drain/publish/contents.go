package publish

import (
	"context"
	"errors"
	"sync"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
)

// maxComparisons bounds the memory of a [comparer]. A forgotten result only costs another read.
const maxComparisons = 4096

// comparer compares files with checksums. It remembers the results, because one round can ask about the same file
// several times, and each answer takes a read of all of it.
type comparer struct {
	opener access.Opener

	mu      sync.Mutex
	isEqual map[Name]bool // by the version that was read, and the sums that were expected
}

// isExpected reports whether found, which may be nil, is the file that name describes. A touch, or a copy of an object
// onto itself, changes the version but no byte. So if the versions differ, the contents decide.
func (d *Dest) isExpected(ctx context.Context, found *entry, name Name) (bool, error) {
	if found.hasVersion(name.Version) {
		return true, nil
	}
	if found == nil || !found.Mode.IsRegular() || found.Size != name.Sums.Size() {
		return false, nil
	}

	c := &d.comparer
	key := Name{Path: name.Path, Version: found.version, Sums: name.Sums}
	c.mu.Lock()
	isEqual, isKnown := c.isEqual[key]
	c.mu.Unlock()
	if isKnown {
		return isEqual, nil
	}

	dst, err := c.opener.Open(d.location, store.Options{StableVersions: true})
	if err != nil {
		return false, err
	}
	defer dst.Close()

	// The read fails unless the file has this version to the end, so the result is about the very file that the caller
	// has found, and may then delete.
	file := store.Entry{Path: name.Path, Size: found.Size, Version: found.version, Sparse: found.Sparse}
	err = (&store.SummingSource{Source: dst, Sums: name.Sums}).ReadFile(ctx, file)
	if store.IsStale(err) || store.IsDenied(err) {
		return false, nil // a file that cannot be compared counts as edited, and so is never deleted
	}
	if err != nil && !errors.Is(err, store.ErrCorrupt) {
		return false, err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isEqual == nil || len(c.isEqual) >= maxComparisons {
		c.isEqual = map[Name]bool{}
	}
	c.isEqual[key] = err == nil
	return err == nil, nil
}
