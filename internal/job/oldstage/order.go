package oldstage

import (
	"cmp"
	"path"
	"regexp"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// history is what an inode in BenchFS tells about how it came about. Times are from the clock of the host that made
// the change; versions are positions in the Raft log, which write-back reaches a little later.
type history struct {
	written     posix.Time // of the last write, or else the creation
	renamed     posix.Time // see [posix.Attr.RenameTime]
	dataVersion uint64
	committed   uint64 // version that goes with written
}

// newHistory avoids the ctime where it can, since a chmod or a new link would move a shard behind its marker.
func newHistory(a posix.Attr) history {
	h := history{written: a.Btime, renamed: a.RenameTime()}
	if a.Mode.IsDir() {
		return h
	}
	h.dataVersion, h.committed = a.DataVersion, cmp.Or(a.DataVersion, a.Version)
	if a.Btime <= a.Mtime && a.Mtime <= a.Ctime {
		h.written = a.Mtime
	} else if a.Generation != 0 { // overwritten and then given another file's mtime, as by cp -p
		h.written = a.Ctime
	}
	return h
}

// maxLinkedMarkerBytes is the size up to which a hard link is taken for a marker rather than for a shard.
const maxLinkedMarkerBytes = 4096

// findCompletion returns when e had both its contents and its name in dir. The links of a file share their times, so
// this errs on the safe side: early for a shard, and late for a marker.
func findCompletion(e, dir entry) posix.Time {
	switch h := e.history; {
	case !e.linked || e.Mode.IsDir():
		return max(h.written, h.renamed)
	case e.Size > maxLinkedMarkerBytes:
		return h.written
	default:
		return max(h.written, min(e.ctime, dir.Mtime))
	}
}

// sortItems puts items in the order of their publication, and sets their index and needs.
func sortItems(items []*item) {
	hoistItems(items)
	byTime := func(a, b *item) int {
		return cmp.Or(cmp.Compare(a.visible, b.visible), cmp.Compare(a.completed, b.completed),
			cmp.Compare(a.history.written, b.history.written), cmp.Compare(a.Path, b.Path))
	}
	slices.SortFunc(items, byTime)
	placeNumbered(items)
	slices.SortFunc(items, byTime)
	for i, it := range slices.Backward(items) { // what one rename has revealed is published in one go
		if it.index, it.needs = i, i; i+1 < len(items) && items[i+1].visible == it.visible {
			it.needs = items[i+1].needs
		}
	}
	// Clocks may disagree, so a name also waits for the copies of all files that were committed before it.
	byCommit := slices.Clone(items)
	slices.SortStableFunc(byCommit, func(a, b *item) int {
		return cmp.Compare(a.history.committed, b.history.committed)
	})
	last := 0
	for _, it := range byCommit {
		if it.history.committed != 0 && it.visible == it.history.written {
			last = max(last, it.index)
		}
		it.needs = max(it.needs, last)
	}
}

var numberPattern = regexp.MustCompile(`[0-9a-f]{8,}|[0-9]+`)

// findSeries returns what a path shares with the others in its directory that differ only in numbers or hashes. One
// such file is not the marker of another.
func findSeries(name string) string {
	dir, base := path.Split(name)
	return dir + numberPattern.ReplaceAllLiteralString(base, "\x00")
}

// sortNewestFirst puts markers before their shards. Where times are too coarse, those are larger.
func sortNewestFirst(files []entry) {
	slices.SortFunc(files, func(a, b entry) int {
		return cmp.Or(cmp.Compare(b.Mtime, a.Mtime), cmp.Compare(a.Size, b.Size))
	})
}

// visitInOrder calls f for one file after another, except that those of a series go together.
func visitInOrder(files []entry, f func(entry) error) error {
	var g errgroup.Group
	g.SetLimit(concurrentHeads)
	for i, e := range files {
		if i > 0 && findSeries(e.path()) != findSeries(files[i-1].path()) && g.Wait() != nil {
			break
		}
		g.Go(func() error { return f(e) })
	}
	return g.Wait()
}
