package extent

import (
	"sync"
	"sync/atomic"
)

// deferredFree delays the reuse of replaced sectors until neither an in-flight read nor crash
// recovery can need them. Readers are tracked by epoch-based reclamation; these epochs are
// unrelated to the cluster map's.
type deferredFree struct {
	epoch   atomic.Uint32
	readers [2]atomic.Int64 // active readers, indexed by the parity of their starting epoch
	sectors atomic.Int64    // added, and not yet back in the allocator

	mu       sync.Mutex
	unsealed []span
	batches  []freeBatch // oldest first
}

// freeBatch holds the sectors replaced between two flushes.
type freeBatch struct {
	spans   []span
	epoch   uint32 // only readers from this epoch or earlier can reference them
	flushes int    // flushes since the batch was sealed
}

// beginRead registers a reader. Call it before looking up sector locations, and pass the result to
// endRead when the I/O is done.
func (d *deferredFree) beginRead() (epoch uint32) {
	for {
		e := d.epoch.Load()
		d.readers[e&1].Add(1)

		// The epoch may have advanced between the load and the increment, without seeing this reader. It would then
		// be counted under an epoch that reclaim already takes for finished, so it registers again.
		if d.epoch.Load() == e {
			return e
		}
		d.readers[e&1].Add(-1)
	}
}

func (d *deferredFree) endRead(epoch uint32) { d.readers[epoch&1].Add(-1) }

// advanceEpoch starts a new epoch if no reader of the previous one remains. The mutex must be held.
func (d *deferredFree) advanceEpoch() {
	if e := d.epoch.Load(); d.readers[(e+1)&1].Load() == 0 {
		d.epoch.Store(e + 1)
	}
}

// add queues a run for freeing. It must already be out of the index, and its replacement journaled.
func (d *deferredFree) add(old run) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.unsealed = append(d.unsealed, span{old.disk, int(old.count)})
	d.sectors.Add(int64(old.count))
}

// sealBatch closes the current batch before a flush; later additions wait for the next flush. It
// reports whether any batch is pending.
func (d *deferredFree) sealBatch() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if len(d.unsealed) > 0 {
		d.batches = append(d.batches, freeBatch{spans: d.unsealed, epoch: d.epoch.Load()})
		d.unsealed = nil
	}
	d.advanceEpoch()
	return len(d.batches) > 0
}

// reclaim is called after a flush has appended its mark. It returns the sectors that can be reused:
// the record replacing them and a mark covering it are durable, and their readers have finished.
func (d *deferredFree) reclaim() (spans []span) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.advanceEpoch()
	for i := range d.batches {
		d.batches[i].flushes++
	}

	// The first flush makes the replacing record durable, and the second one the mark behind it. Until then,
	// recovery may verify or fall back on the old sectors. Likewise, only the second advance of the epoch proves
	// that all readers of the batch's own epoch have finished.
	for len(d.batches) > 0 && d.batches[0].flushes >= 2 && d.epoch.Load()-d.batches[0].epoch >= 2 {
		spans = append(spans, d.batches[0].spans...)
		d.batches = d.batches[1:]
	}
	return spans
}

// releaseTo gives the result of reclaim to the allocator.
func (d *deferredFree) releaseTo(a *allocator) {
	spans := d.reclaim()
	a.release(spans)
	for _, p := range spans {
		d.sectors.Add(-int64(p.count))
	}
}

func (d *deferredFree) empty() bool { return d.sectors.Load() == 0 }
