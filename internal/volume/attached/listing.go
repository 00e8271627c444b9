package attached

import (
	"context"
	"iter"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/rpc/wire"
)

// These are first guesses of the size of a blob. A larger one costs a second request.
const (
	listingBytes = 1 << 20
	entryBytes   = 4096
)

// ReadListing returns a blob of any kind but file data.
func (t *Tree) ReadListing(ctx context.Context, b wire.Blob) (*wire.SourceListing, error) {
	guess := listingBytes
	if b.Kind == wire.BlobEntry {
		guess = entryBytes
	}
	buf := bufpool.Get(guess)
	defer buf.Release()
	for p := buf.B; ; {
		size, err := t.read(ctx, b, p, 0)
		if err != nil {
			return nil, err
		} else if size <= len(p) {
			l := &wire.SourceListing{}
			return l, codec.Decode(p[:size], l)
		}

		// A buffer of this size is rarely needed, and the pool would keep it forever.
		p = make([]byte, size)
	}
}

// FindPage returns the blob of page i of a directory's listing l.
func FindPage(dir string, l *wire.SourceListing, i int) wire.Blob {
	b := wire.Blob{Kind: wire.BlobPage, Path: dir, Lister: l.Lister, From: l.Pages[i]}
	if i+1 < len(l.Pages) {
		b.To = l.Pages[i+1]
	}
	return b
}

// Entries yields the entries of a directory in the order of their names, and holds one page at a time. It ends after
// an error.
func (t *Tree) Entries(ctx context.Context, dir string) iter.Seq2[*wire.SourceEntry, error] {
	return func(yield func(*wire.SourceEntry, error) bool) {
		top, err := t.ReadListing(ctx, wire.Blob{Kind: wire.BlobListing, Path: dir})
		page := top
		for next := 0; err == nil; next++ {
			for i := range page.Entries {
				if !yield(&page.Entries[i], nil) {
					return
				}
			}
			if next == len(top.Pages) {
				return
			}
			page, err = t.ReadListing(ctx, FindPage(dir, top, next))
		}
		yield(nil, err)
	}
}

// Find returns one entry without listing its directory, or nil if it does not exist.
func (t *Tree) Find(ctx context.Context, name string) (*wire.SourceEntry, error) {
	found, err := t.ReadListing(ctx, wire.Blob{Kind: wire.BlobEntry, Path: name})
	if err != nil || len(found.Entries) == 0 {
		return nil, err
	}
	return &found.Entries[0], nil
}
