package transfer

import (
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/links"
	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/store/dir"
)

// Route describes a copy into BenchFS, with all that its workers must agree on. It survives a round trip through JSON,
// and holds no credentials.
type Route struct {
	Source   store.Location
	Dir      store.RawString   // the destination, in BenchFS
	Excluded []store.RawString `json:",omitempty"` // see links.Resolver

	// These are as in store.Options. Drained also keeps all symlinks as they are.
	Only    store.RawString   `json:",omitempty"`
	Omit    []store.RawString `json:",omitempty"`
	Drained bool              `json:",omitempty"`

	Manifest manifest.Manifest `json:"-"` // likewise, but only for the process that lists the source
}

// OpenSource returns the source as it is copied, which need not be closed. For a directory, it also returns the view
// through which the store reads.
func (r *Route) OpenSource() (store.Store, *links.View, error) {
	return r.openSource(new(access.Opener), nil)
}

func (r *Route) openSource(opener *access.Opener, steps *atomic.Int64) (store.Store, *links.View, error) {
	options := store.Options{Only: string(r.Only), Omit: toStrings(r.Omit), Drained: r.Drained, Steps: steps}
	if r.Source.IsS3() {
		// What looks like another program's folder marker in a drained prefix is a file of the job.
		options.FolderMarkers = !r.Drained
		options.Manifest = r.Manifest
		bucket, err := opener.Open(r.Source, options)
		return bucket, nil, err
	}

	options.External = true
	view := &links.View{FS: filetree.Local{}, Resolver: &links.Resolver{
		FS:       filetree.Local{},
		Top:      r.Source.String(),
		Single:   r.Only != "",
		Verbatim: r.Drained,
		Excluded: toStrings(r.Excluded),
	}}
	return dir.NewTree(view, r.Source.String(), options), view, nil
}

func (r *Route) openDestination(fsys filetree.FS, steps *atomic.Int64) *dir.Tree {
	return dir.NewTree(fsys, string(r.Dir), store.Options{FromS3: r.Source.IsS3(), Steps: steps})
}

func toStrings(raw []store.RawString) []string {
	names := make([]string, len(raw))
	for i, name := range raw {
		names[i] = string(name)
	}
	return names
}
