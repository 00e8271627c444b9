package cacheserver

import (
	"encoding/binary"
	"math"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/rpc/wire"
)

// chooseFetcher returns the best fetcher for a blob. d.mu must be held, and there must be a fetcher.
func (d *dispatcher) chooseFetcher(b *wire.Blob) (best *fetcher) {
	for _, f := range d.fetchers {
		if best == nil || f.isBetter(best, b) {
			best = f
		}
	}
	return best
}

func (f *fetcher) isBetter(other *fetcher, b *wire.Blob) bool {
	if f.canServe(b) != other.canServe(b) {
		return f.canServe(b)
	}
	if b.Kind == wire.BlobListing || b.Kind == wire.BlobPage {
		return f.scoreDir(b) > other.scoreDir(b)
	}
	if (f.share > 0) != (other.share > 0) {
		return f.share > 0
	}
	return f.load < other.load
}

// hasPage reports whether f can deliver b without the source.
func (f *fetcher) hasPage(b *wire.Blob) bool { return b.Kind == wire.BlobPage && b.Lister == f.lister }

func (f *fetcher) canServe(b *wire.Blob) bool { return f.impairment == "" || f.hasPage(b) }

// scoreDir is for rendezvous hashing. A fetcher must scan a whole directory for any page of it, so all nodes have to
// choose the same one, also after the first has died.
func (f *fetcher) scoreDir(b *wire.Blob) uint64 {
	if f.hasPage(b) {
		return math.MaxUint64
	}
	return xxhash.Sum64(binary.LittleEndian.AppendUint64([]byte(b.Path), f.lister))
}

// sumShares returns how many requests the fetchers may make at a time.
func (d *dispatcher) sumShares() (sum int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, f := range d.fetchers {
		sum += f.share
	}
	return sum
}
