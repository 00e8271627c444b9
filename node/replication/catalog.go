package replication

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"math"
	"slices"
	"unique"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// groupID identifies a placement group of the pool for a replication factor.
type groupID struct {
	replicas uint8
	group    int
}

var (
	unknownGroup = groupID{}         // holds the chunks whose layout has yet to be looked up
	noGroup      = groupID{group: 1} // holds the chunks of files that do not exist

	maxChunkID = chunkmeta.ID{Ino: math.MaxUint64, Index: math.MaxUint64}
)

// knownLayout is the part of a layout that determines placement. The zero value means unknown.
type knownLayout = unique.Handle[placement.Layout]

func internLayout(l placement.Layout) knownLayout {
	return unique.Make(placement.Layout{Replicas: l.Replicas, Pinned: l.Pinned})
}

func locateGroup(m *placement.Map, l placement.Layout, id chunkmeta.ID) groupID {
	if l.Replicas == 0 {
		return noGroup
	}
	return groupID{l.Replicas, m.Group(l, id.Ino, id.Index)}
}

// catalog indexes the versions of a target's chunks by placement group, which the store does not
// know. It is derived from the store and from the layouts of the files. Access it through
// [Target.withCatalog]. See docs/decisions/0032-catch-up-by-digests.md.
type catalog struct {
	m      *placement.Map                               // defines the groups; nil if they must be rebuilt
	since  placement.Epoch                              // maps from this one to m define the same groups
	groups map[groupID]*sortedMap[chunkmeta.ID, uint64] // chunk versions

	layoutEpoch placement.Epoch // the map's LayoutEpoch for which files is valid
	files       sortedMap[posix.Ino, catalogFile]
	suspects    sortedMap[posix.Ino, struct{}] // files whose chunks garbage collection may miss
	disputed    sortedMap[posix.Ino, struct{}] // files whose known layout needs a lookup
	checked     checkStamp                     // when all files were last looked up
	unsaved     bool                           // files or checked differ from [Config].LayoutsFile
}

type catalogFile struct {
	layout knownLayout
	chunks int
}

func newCatalog(layoutEpoch placement.Epoch) *catalog {
	return &catalog{
		layoutEpoch: layoutEpoch, files: newFileMap[catalogFile](), suspects: newFileMap[struct{}](),
		disputed: newFileMap[struct{}](),
	}
}

func newFileMap[V any]() sortedMap[posix.Ino, V] {
	return sortedMap[posix.Ino, V]{compare: cmp.Compare[posix.Ino]}
}

// withCatalog calls fn with exclusive access to the catalog, which then reflects every mutation that
// had finished before the call. Reads and writes of chunks never wait for fn.
func (t *Target) withCatalog(ctx context.Context, fn func(*catalog) error) error {
	if err := acquireParked(ctx, t.catalogLock, 1); err != nil {
		return err
	}
	defer t.catalogLock.Release(1)
	m := t.cfg.Cluster.Map()
	if t.catalog == nil {
		t.catalog = t.loadCatalog(m)
	}

	// The update ignores cancellation. It needs no I/O, and the changes that it has taken would be lost, which
	// after any error forces a rebuild.
	if err := t.catalog.update(context.WithoutCancel(ctx), m, t.cfg.Store, t.changed.take()); err != nil {
		t.catalog.m = nil
		return err
	}
	return fn(t.catalog)
}

func (c *catalog) update(
	ctx context.Context, m *placement.Map, s chunkstore.Store, changes map[chunkmeta.ID]change,
) error {
	if c.layoutEpoch != m.LayoutEpoch {
		// A restore or forced quorum can bring deleted files back, so all layouts are looked up again.
		c.m = nil
		c.layoutEpoch = m.LayoutEpoch
		c.files = newFileMap[catalogFile]()
		c.unsaved = true
	}

	// When a pool's groups split, any chunk may belong to another one.
	sameSize := func(a, b []placement.Chain) bool { return len(a) == len(b) }
	if c.m == nil || !slices.EqualFunc(c.m.Pools[:], m.Pools[:], sameSize) {
		// The changes can be dropped, since the store already has them. The layouts that they carry are looked up
		// later instead.
		return c.rebuild(ctx, m, s)
	}
	c.m = m

	// The change set says only where to look. Mutations can fail, and enter the set out of order, so the store has
	// the truth.
	for id, change := range changes {
		switch info, err := s.Stat(ctx, id); {
		case errors.Is(err, chunkstore.ErrNotFound):
			c.remove(id)
		case err != nil:
			return err
		default:
			// The layout comes first, because put chooses the group by it.
			c.learnLayout(id, change)
			c.put(wire.ChunkVersion{ID: id, Version: info.Version})
		}
	}
	return nil
}

// rebuild indexes all chunks of s by the groups of m. It keeps the known layouts.
func (c *catalog) rebuild(ctx context.Context, m *placement.Map, s chunkstore.Store) error {
	known := c.files
	c.m = m
	c.since = m.Epoch
	c.groups = map[groupID]*sortedMap[chunkmeta.ID, uint64]{}
	c.files = newFileMap[catalogFile]()
	err := s.Walk(ctx, chunkmeta.ID{}, func(i chunkmeta.Info) error {
		if !c.files.has(i.ID.Ino) {
			f, _ := known.get(i.ID.Ino)
			c.files.set(i.ID.Ino, catalogFile{layout: f.layout})
		}
		c.put(wire.ChunkVersion{ID: i.ID, Version: i.Version})
		return nil
	})
	for _, ino := range slices.Concat(c.suspects.listKeys(), c.disputed.listKeys()) {
		if !c.files.has(ino) {
			c.forgetFile(ino)
		}
	}
	return err
}

// learnLayout takes a file's layout from the mutation that has created its first local chunk, which
// saves a lookup. A later chunk that does not confirm the layout causes one, so that a misrouted request
// cannot hide other chunks from their chain. Until then the chunks stay in their groups: a comparison
// that is under way would miss them if they moved to the unknown group.
func (c *catalog) learnLayout(id chunkmeta.ID, change change) {
	var routed knownLayout
	if change.layout.Valid() {
		routed = internLayout(change.layout)
	}
	switch f, exists := c.files.get(id.Ino); {
	case !exists:
		c.files.set(id.Ino, catalogFile{layout: routed})
		c.unsaved = true
	case f.layout != routed && f.layout != (knownLayout{}) && (change.layout.Valid() || !c.contains(id)):
		c.disputed.set(id.Ino, struct{}{})
		c.unsaved = true
	}
	if change.copied { // the copy may have arrived after the file was collected here
		c.suspects.set(id.Ino, struct{}{})
	}
}

func (c *catalog) findGroup(id chunkmeta.ID) groupID {
	f, _ := c.files.get(id.Ino)
	return f.findGroup(c.m, id)
}

func (f catalogFile) findGroup(m *placement.Map, id chunkmeta.ID) groupID {
	if f.layout == (knownLayout{}) {
		return unknownGroup
	}
	return locateGroup(m, f.layout.Value(), id)
}

func (c *catalog) contains(id chunkmeta.ID) bool {
	chunks := c.groups[c.findGroup(id)]
	return chunks != nil && chunks.has(id)
}

func (c *catalog) put(v wire.ChunkVersion) {
	f, _ := c.files.get(v.ID.Ino)
	g := f.findGroup(c.m, v.ID)
	if c.groups[g] == nil {
		c.groups[g] = &sortedMap[chunkmeta.ID, uint64]{compare: chunkmeta.ID.Compare}
	}
	if c.groups[g].set(v.ID, v.Version) {
		c.files.set(v.ID.Ino, catalogFile{f.layout, f.chunks + 1})
	}
}

func (c *catalog) remove(id chunkmeta.ID) {
	if !c.contains(id) {
		return
	}
	c.removeFromGroup(id)
	if f, _ := c.files.get(id.Ino); f.chunks > 1 {
		c.files.set(id.Ino, catalogFile{f.layout, f.chunks - 1})
		return
	}
	c.forgetFile(id.Ino)
}

func (c *catalog) forgetFile(ino posix.Ino) {
	c.files.delete(ino)
	c.suspects.delete(ino)
	c.disputed.delete(ino)
}

func (c *catalog) removeFromGroup(id chunkmeta.ID) {
	g := c.findGroup(id)
	c.groups[g].delete(id)
	if c.groups[g].len == 0 {
		delete(c.groups, g)
	}
}

// setLayout moves a file's chunks to the groups of layout l.
func (c *catalog) setLayout(ino posix.Ino, l knownLayout) {
	f, exists := c.files.get(ino)
	if !exists || f.layout == l {
		return
	}
	from := chunkmeta.ID{Ino: ino}
	to := chunkmeta.ID{Ino: ino, Index: math.MaxUint64}

	// The chunks of a file without a layout are all in the unknown group. Otherwise they may be in any group, and
	// the search ends once all are found.
	chunks := slices.Collect(c.scan(unknownGroup, from, to))
	for g := range c.groups {
		if f.layout == (knownLayout{}) || len(chunks) == f.chunks {
			break
		}
		chunks = slices.AppendSeq(chunks, c.scan(g, from, to))
	}

	// A chunk's group is computed from the recorded layout, so all must leave before that changes. The file's count
	// restarts at 0, since put counts each chunk again.
	for _, v := range chunks {
		c.removeFromGroup(v.ID)
	}
	c.files.set(ino, catalogFile{layout: l})
	c.unsaved = true
	for _, v := range chunks {
		c.put(v)
	}
}

// scan yields the chunks of group g with IDs in [from, to), in order.
func (c *catalog) scan(g groupID, from, to chunkmeta.ID) iter.Seq[wire.ChunkVersion] {
	return func(yield func(wire.ChunkVersion) bool) {
		if c.groups[g] == nil {
			return
		}
		for id, version := range c.groups[g].ascend(from) {
			if id.Compare(to) >= 0 || !yield(wire.ChunkVersion{ID: id, Version: version}) {
				return
			}
		}
	}
}

// listUnknown returns the files whose layout is unknown or disputed.
func (c *catalog) listUnknown() []posix.Ino {
	inos := c.disputed.listKeys()
	for v := range c.scan(unknownGroup, chunkmeta.ID{}, maxChunkID) {
		if len(inos) == 0 || inos[len(inos)-1] != v.ID.Ino {
			inos = append(inos, v.ID.Ino)
		}
	}
	return inos
}

// refreshFiles is [Target.lookupFiles], but also records the answers in the catalog.
func (t *Target) refreshFiles(ctx context.Context, inos []posix.Ino) (files map[posix.Ino]File, err error) {
	// The catalog stays locked during the lookup, so that the results are at least as recent as its map.
	err = t.withCatalog(ctx, func(c *catalog) error {
		files, err = t.lookupFiles(ctx, inos)
		for ino, f := range files {
			if c.files.has(ino) && (f.Pending || f.Unlinked || f.Deleted) {
				c.suspects.set(ino, struct{}{})
			} else {
				c.suspects.delete(ino)
			}
			if !f.Pending && !f.Deleted {
				c.setLayout(ino, internLayout(f.Layout))
			} else if c.disputed.has(ino) {
				c.setLayout(ino, knownLayout{})
			}
			c.disputed.delete(ino)
		}
		return err
	})
	return files, err
}

// resolveUnknown looks up the files whose layout is unknown. Only pending creates and deleted files
// remain so.
func (t *Target) resolveUnknown(ctx context.Context) error {
	var inos []posix.Ino
	err := t.withCatalog(ctx, func(c *catalog) error {
		inos = c.listUnknown()
		return nil
	})
	for batch := range slices.Chunk(inos, MaxLookupFiles) {
		if _, err := t.refreshFiles(ctx, batch); err != nil {
			return err
		}
	}
	return err
}
