package metacache

import (
	"maps"
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// maxLoans bounds the files that are recorded for one directory, and so the notifications for one revocation.
const maxLoans = 1 << 14

// loans are the files of one directory whose attributes the kernel may have cached. When the directory is revoked, the
// mount invalidates those. Waiting for their TTLs instead would keep another mount from getting the directory for
// seconds. The record is kept apart from the nodes, which may be evicted sooner.
type loans struct {
	files map[posix.Ino]time.Duration // the end of each one's last TTL

	// unlistedUntil is the end of the last TTL of a file that may be missing from files.
	unlistedUntil time.Duration
}

func (c *Cache) ensureLoans(dir posix.Ino) *loans {
	if c.loans[dir] == nil {
		c.loans[dir] = &loans{files: map[posix.Ino]time.Duration{}}
	}
	return c.loans[dir]
}

// lend returns how long the kernel may cache what a valid node says, and records that for a revocation.
func (c *Cache) lend(n *node, now time.Duration) time.Duration {
	c.kernelUntil = max(c.kernelUntil, c.validUntil)

	// The mount itself tracks a directory's dentries, and one notification removes the directory's attributes.
	if n.dir == nil {
		l := c.ensureLoans(n.scope)
		if len(l.files) < maxLoans || l.files[n.Attr.Ino] != 0 {
			l.files[n.Attr.Ino] = c.kernelUntil
		} else {
			l.unlistedUntil = c.kernelUntil
		}
	}
	return c.validUntil - now
}

// BeginMove must precede a synchronous rename. The kernel keeps the TTL of the file that moves, and only the leader
// knows which file that is.
func (c *Cache) BeginMove(from, to posix.Ino) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if from != to {
		c.ensureLoans(from).unlistedUntil = c.kernelUntil // for an exchange
		c.ensureLoans(to).unlistedUntil = c.kernelUntil
	}
}

// pruneLoans drops the records whose TTLs have ended, even if they have reached the kernel late.
func (c *Cache) pruneLoans() {
	// Renewals can follow each other closely, and a pass for each would cost more than the loans.
	ended := c.now() - timing.LeaseSlack
	if ended < c.prunedAt {
		return
	}
	c.prunedAt = c.now()
	maps.DeleteFunc(c.loans, func(_ posix.Ino, l *loans) bool {
		maps.DeleteFunc(l.files, func(_ posix.Ino, until time.Duration) bool { return until < ended })
		return len(l.files) == 0 && l.unlistedUntil < ended
	})
}

// ListLentFiles returns files of dir whose attributes the kernel may have cached. [Cache.Revoke] says when the TTLs of
// any others end.
func (c *Cache) ListLentFiles(dir posix.Ino) []posix.Ino {
	c.mu.Lock()
	defer c.mu.Unlock()
	if l := c.loans[dir]; l != nil {
		return slices.Collect(maps.Keys(l.files))
	}
	return nil
}

// KernelExpiry returns the time by which all TTLs have ended.
func (c *Cache) KernelExpiry() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.start.Add(c.kernelUntil)
}
