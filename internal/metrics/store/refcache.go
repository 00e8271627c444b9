package store

import (
	"hash/maphash"
	"sync"

	"github.com/prometheus/prometheus/storage"

	"github.com/benchfs/benchfs/internal/stats/remotewrite"
)

// refCache maps encoded labels to TSDB series references, so that labels are decoded, validated and
// looked up only once.
//
// The key is a pair of randomly seeded hashes. Two series collide with probability 2^-128, and a
// client able to force a collision could write to either series anyway.
//
// Eviction uses two generations: hits are promoted to the young one, and the old one is dropped
// when the young one is full.
type refCache struct {
	seeds      [2]maphash.Seed
	mu         sync.RWMutex
	young, old map[refKey]storage.SeriesRef
	max        int // entries per generation
}

type refKey [2]uint64

func newRefCache(max int) *refCache {
	return &refCache{
		seeds: [2]maphash.Seed{maphash.MakeSeed(), maphash.MakeSeed()},
		young: map[refKey]storage.SeriesRef{}, old: map[refKey]storage.SeriesRef{}, max: max,
	}
}

func (r *refCache) key(encoded []byte) refKey {
	return refKey{maphash.Bytes(r.seeds[0], encoded), maphash.Bytes(r.seeds[1], encoded)}
}

// refEntry is the cache lookup result for one series of a request.
type refEntry struct {
	key   refKey
	ref   storage.SeriesRef // 0 means unknown
	fresh bool              // not yet in the young generation with this reference
}

// clear removes all entries.
func (r *refCache) clear() {
	r.mu.Lock()
	defer r.mu.Unlock()
	clear(r.young)
	r.old = nil
}

// lookup fills in the cached references.
func (r *refCache) lookup(all []refEntry) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for i := range all {
		k := &all[i]
		k.ref = r.young[k.key]
		if k.ref == 0 {
			k.ref = r.old[k.key]
			k.fresh = true
		}
	}
}

// update adds the fresh entries to the young generation.
func (r *refCache) update(all []refEntry) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, k := range all {
		if !k.fresh || k.ref == 0 {
			continue
		}
		if len(r.young) >= r.max {
			r.old = r.young
			r.young = make(map[refKey]storage.SeriesRef, r.max)
		}
		r.young[k.key] = k.ref
	}
}

// hashSeries computes the reference cache key of each series in b. It gives up and returns false once their labels
// and metadata exceed limit bytes. Even a small request can do so, because many series may refer to one long
// symbol.
func (r *refCache) hashSeries(b *writeBuffer, limit int64) bool {
	b.series = b.series[:0]
	for i := range b.request.Series {
		identity := b.request.Identity(&b.request.Series[i])
		limit -= int64(len(identity))
		if identity == nil {
			// The series is invalid, but up to MaxSeriesBytes may have been expanded before that was noticed.
			// Charging a fraction bounds that work, without failing a request for a few malformed series.
			limit -= remotewrite.MaxSeriesBytes / 64
		}
		if limit < 0 {
			return false
		}
		b.series = append(b.series, refEntry{key: r.key(identity)})
	}
	return true
}
