package publish

import (
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
)

// A drain owns all that is below its destination, so two drains exclude each other if one's is inside the other's. The
// inner one does all the work, since a directory has few ancestors and may have many descendants. It evicts the outer
// drains when it arrives. Any claim that it finds above itself afterwards is a newcomer's, and supersedes it.

// listAncestors returns the locations above l to which this user might drain.
func listAncestors(l store.Location) (ancestors []store.Location) {
	scheme := ""
	name := l.RealPath()
	if l.IsS3() {
		scheme = store.S3Scheme
		name = strings.TrimPrefix(l.String(), scheme)
	}

	for name != "/" && strings.Contains(name, "/") {
		name = path.Dir(name)

		// In a directory such as /home, each lookup of the work area could wake an automounter.
		if l.IsS3() || unix.Access(name, unix.W_OK) == nil {
			ancestors = append(ancestors, store.Location{Path: store.RawString(scheme + name), S3: l.S3})
		}
	}
	return ancestors
}

// isOwnDrainClaim ignores other users, since one of them could otherwise stop all drains below /tmp.
func (it item) isOwnDrainClaim() bool { return it.role == roleClaim && it.job.isDrain() && !it.foreign }

// openAncestors sets d.ancestors, and evicts their drains. A successor is superseded by those instead.
func (d *Dest) openAncestors(ctx context.Context, isSuccessor bool) error {
	for _, location := range listAncestors(d.location) {
		// A job needs no rights outside its destination, so it passes over what it cannot read.
		outer, err := newDest(ctx, location, store.Open)
		if err != nil {
			continue
		}
		items, err := outer.listItems(ctx)
		if err != nil {
			outer.closeBackends()
			continue
		}
		d.ancestors = append(d.ancestors, outer)

		if !slices.ContainsFunc(items, item.isOwnDrainClaim) {
			continue
		}
		if isSuccessor {
			return ErrSuperseded
		}
		if err := evictDrains(ctx, location); err != nil {
			return fmt.Errorf("take over from a drain to an enclosing directory: %w", err)
		}
	}
	return nil
}

func evictDrains(ctx context.Context, location store.Location) error {
	d, items, err := attach(ctx, location)
	if d == nil {
		return err
	}

	err = d.wrap(d.evict(ctx, items, jobID.isDrain))
	return errors.Join(err, d.Close(ctx, false))
}

// checkAncestors returns ErrSuperseded if a drain is known to have claimed a directory above d.
func (d *Dest) checkAncestors(ctx context.Context) error {
	return forEach(ctx, len(d.ancestors), func(i int) error {
		outer := d.ancestors[i]
		items, _ := outer.backend.listItems(ctx) // a fault out there must not stop this drain
		if slices.ContainsFunc(items, item.isOwnDrainClaim) {
			return fmt.Errorf("%w (by draining to %s)", ErrSuperseded, outer.location)
		}
		return nil
	})
}
