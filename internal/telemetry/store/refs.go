package store

import (
	"hash/maphash"
	"sync"

	"github.com/prometheus/prometheus/storage"
)

// maxRefs bounds each half of the cache: about 50 MB at the most.
const maxRefs = 1 << 20

// refs remembers which series has which encoded labels, so that labels are unpacked, checked and looked up only once.
//
// It keeps two hashes of the labels with secret seeds in place of the labels themselves: two series meet once in 2^128, and
// whoever could force them to may write to either series anyway. It has two halves: what is asked for moves to the young
// one, and when that is full the old one is dropped.
type refs struct {
	seeds      [2]maphash.Seed
	mu         sync.RWMutex
	young, old map[refKey]storage.SeriesRef
	max        int
}

type refKey [2]uint64

func newRefs(max int) *refs {
	return &refs{
		seeds: [2]maphash.Seed{maphash.MakeSeed(), maphash.MakeSeed()},
		young: map[refKey]storage.SeriesRef{}, old: map[refKey]storage.SeriesRef{}, max: max,
	}
}

func (r *refs) key(run []byte) refKey {
	return refKey{maphash.Bytes(r.seeds[0], run), maphash.Bytes(r.seeds[1], run)}
}

// known is a series of a request with what the cache knows of it.
type known struct {
	key   refKey
	ref   storage.SeriesRef // 0 means unknown
	fresh bool              // the cache must be told
}

// find fills in the references of all.
func (r *refs) find(all []known) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	for i := range all {
		k := &all[i]
		if k.ref = r.young[k.key]; k.ref == 0 {
			k.ref = r.old[k.key]
			k.fresh = true
		}
	}
}

// learn takes in the references of those that are fresh.
func (r *refs) learn(all []known) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, k := range all {
		if !k.fresh || k.ref == 0 {
			continue
		}
		if len(r.young) >= r.max {
			r.young, r.old = make(map[refKey]storage.SeriesRef, r.max), r.young
		}
		r.young[k.key] = k.ref
	}
}
