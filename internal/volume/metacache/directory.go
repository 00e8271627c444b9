package metacache

import (
	"maps"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// directory holds the known entries of a directory.
type directory struct {
	entries  map[string]entry
	unknown  int            // entries that are unknownEntry
	complete bool           // names that are not in entries do not exist
	listedTo string         // if not complete, the same holds for the names that sort up to this one
	parent   posix.Ino      // 0 if it is not known
	sorted   []posix.Dirent // immutable copy of entries, or nil
	misses   int            // lookups sent to the leader since the last listing
	listings int            // how often misses has reached the limit of CountMiss
	changed  time.Duration  // when an entry last changed, as far as is known

	// These only guide [Cache.ListAhead].
	above posix.Ino // where it was last seen; unlike parent, this may be out of date
	used  bool      // a program has looked into it
	walk  walk
}

// entry is a dentry. The zero value means that the name does not exist.
type entry struct {
	ino   posix.Ino
	kind  posix.Mode
	named bool // the session has CapName on ino; other entries depend on the directory's CapRead
}

// unknownEntry marks a name that may have changed.
var unknownEntry = entry{ino: ^posix.Ino(0)}

// findEntry returns the entry of a name. n may be nil.
func (n *node) findEntry(name string) (_ entry, known bool) {
	// These names are never among the entries, so a complete listing would make them look absent. The leader
	// resolves "." and "..", and returns ENAMETOOLONG for a long name.
	if n == nil || n.dir == nil || len(name) > posix.NameMax || name == "." || name == ".." {
		return entry{}, false
	}
	e, ok := n.dir.entries[name]
	return e, e != unknownEntry && (ok || n.dir.isListed(name))
}

// isListed reports whether a listing covers name, so that it does not exist unless it is in d.entries.
func (d *directory) isListed(name string) bool { return d.complete || name <= d.listedTo }

// setEntry records what is known of a name: its inode, that it is absent (the zero entry), or nothing
// (unknownEntry). It maintains d.unknown, which tells whether a listing can be served, and c.names, which drives
// eviction.
func (c *Cache) setEntry(d *directory, name string, e entry) {
	old, existed := d.entries[name]

	// An entry that is only confirmed must not cost the directory its sorted list.
	if existed && old == e {
		return
	}
	c.markUpdated(d, name)
	if old == unknownEntry {
		d.unknown--
	}
	c.names -= len(d.entries)

	// A name that is not in the map is absent within the listed range, and unknown outside it. Entries that would
	// say the same are not stored, so that removals and revocations do not grow the map.
	if listed := d.isListed(name); listed && e == (entry{}) || !listed && e == unknownEntry {
		delete(d.entries, name)
	} else {
		if d.entries == nil {
			d.entries = map[string]entry{}
		}

		// The name may be part of a larger buffer, such as a request or a page of a listing, which the cache must
		// not retain.
		d.entries[strings.Clone(name)] = e
		if e == unknownEntry {
			d.unknown++
		}
	}
	c.names += len(d.entries)

	// Callers of List may still be reading the sorted list, so it is dropped and never edited.
	d.sorted = nil
}

// dropListing discards all that depends on a directory's CapRead.
func (c *Cache) dropListing(d *directory) {
	c.names -= len(d.entries)
	maps.DeleteFunc(d.entries, func(_ string, e entry) bool { return !e.named })
	*d = directory{entries: d.entries, changed: c.now()}
	c.names += len(d.entries)
}

// List returns the entries of a directory whose names sort after the given one, without attributes. It
// returns nil on a miss, or if a new listing would save many lookups. The result is read-only.
func (c *Cache) List(dir posix.Ino, after string) *wire.ReadDirReply {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := c.now()
	n := c.find(dir, now)

	// The parent is part of the reply, for the entry "..".
	if n == nil || n.dir == nil || !n.dir.complete || n.dir.unknown > 0 || n.dir.parent == 0 {
		return nil
	}

	if c.isEntryChanging(dir, "") {
		return nil
	}

	// A listing is often followed by a stat of each entry. If many attributes are missing, one listing from the
	// leader brings them all, where a cached one would leave a lookup for each.
	d := n.dir
	uncached := 0
	for _, e := range d.entries {
		if e.ino != 0 && c.findAttr(e.ino, now) == nil {
			uncached++
			if uncached >= d.missLimit() {
				return nil
			}
		}
	}
	c.recordUse(d)
	c.sortEntries(d)
	first := sort.Search(len(d.sorted), func(i int) bool { return d.sorted[i].Name > after })
	return &wire.ReadDirReply{Entries: d.sorted[first:], Parent: d.parent, End: true}
}

func (c *Cache) sortEntries(d *directory) {
	if d.sorted != nil {
		return
	}
	for name, e := range d.entries {
		if e.ino != 0 && e != unknownEntry {
			d.sorted = append(d.sorted, posix.Dirent{Name: name, Ino: e.ino, Type: e.kind})
		}
	}
	slices.SortFunc(d.sorted, func(a, b posix.Dirent) int { return strings.Compare(a.Name, b.Name) })
	for i, e := range d.sorted {
		if n := c.nodes[e.Ino]; n != nil {
			n.index = int32(i)
		}
	}
}

// entriesPerLookup is how many listed entries cost as much as one lookup. BenchmarkLeaderCosts measures 28 in the
// leader's CPU time, and 42 in the time that a caller waits on loopback.
const entriesPerLookup = 32

// settleTime is how long after its last known change, and after ours under any share, a contended directory may be
// listed. Until then, the lookups probably belong to mutations, and a listing would only recall the shares. It is a
// little more than the longest delay between two commits of another mount's queue.
const settleTime = 100 * time.Millisecond

// missLimit returns about how many lookups cost more than a new listing of d. Even the shortest listing costs as
// much as one.
func (d *directory) missLimit() int { return 2 + len(d.entries)/entriesPerLookup }

// CountMiss records a lookup in dir that a listing would have saved. It reports whether such lookups have by now
// cost as much as a listing, and whether the listing should include attributes. Each further listing takes twice as
// many lookups, because a listing does not help with files that keep changing.
func (c *Cache) CountMiss(dir posix.Ino) (list, attrs bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n := c.findMode(dir, c.now())
	if n == nil || n.dir == nil || n.contended && c.now()-max(n.dir.changed, c.shareUsedAt) < settleTime {
		return false, false
	}
	n.dir.misses++

	// A directory's size is the number of its entries. One or two lookups are no sign of a scan, and the doubling stops
	// after 8 listings so that another always remains within reach.
	if int64(n.dir.misses) < (3+n.Attr.Size/entriesPerLookup)<<min(n.dir.listings, 8) {
		return false, false
	}
	n.dir.misses = 0
	n.dir.listings++

	// A listing that fills most of the cache would evict itself. Names alone are smaller, but help only under a
	// delegation, where knowing that a name is absent lets a create proceed without a lookup.
	attrs = n.Attr.Size <= int64(c.maxInodes/2)
	return attrs || c.isExclusive(dir) && !n.dir.complete && n.Attr.Size <= int64(c.maxNames/2), attrs
}
