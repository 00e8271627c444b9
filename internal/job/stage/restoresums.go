package stage

import (
	"cmp"
	"context"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/store"
)

// These limit what one restore reads only for its checksums, since the job waits for that. The manifest keeps the
// results, so the next restore continues with other files.
const (
	maxSummedBytes = 128 << 20
	maxSummedFiles = 1024
)

// addMissingSums computes checksums for files that the user has added or changed. Without them, only the mtime says
// that a file is still the same, and a touch makes it unreadable. In S3, a touch usually keeps the version.
func (r *restorer) addMissingSums(ctx context.Context, dirs []*drainedDir) {
	if r.route.Source.IsS3() {
		return
	}

	var candidates []*store.Entry
	for _, dir := range dirs {
		for i := range dir.files {
			// A large file that has fewer blocks than its size calls for may be on tape, and take minutes to open.
			e := &dir.files[i]
			mayBeOffline := e.Sparse && e.Size > store.SegmentBytes
			if e.Mode.IsRegular() && r.entries[e.Path].Sums == "" && !mayBeOffline {
				candidates = append(candidates, e)
			}
		}
	}

	files := chooseSummed(candidates)
	sources := make([]store.SummingSource, len(files))
	var g errgroup.Group
	g.SetLimit(treeParallelism)
	for i, e := range files {
		sources[i].Source = r.src
		g.Go(func() error { return sources[i].ReadFile(ctx, *e) })
	}
	_ = g.Wait() // a file that is unreadable or being written stays without checksums

	for i, e := range files {
		entry := r.entries[e.Path]
		entry.Sums = sources[i].Sums
		r.entries[e.Path] = entry
	}
}

// chooseSummed prefers the newest files, which a job is most likely to read. It reorders candidates.
func chooseSummed(candidates []*store.Entry) (chosen []*store.Entry) {
	slices.SortFunc(candidates, func(a, b *store.Entry) int { return cmp.Compare(b.Mtime, a.Mtime) })

	left := int64(maxSummedBytes)
	for _, e := range candidates {
		if e.Size <= left && len(chosen) < maxSummedFiles {
			chosen = append(chosen, e)
			left -= e.Size
		}
	}
	return chosen
}
