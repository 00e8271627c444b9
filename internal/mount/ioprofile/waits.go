package ioprofile

import (
	"time"

	"github.com/benchfs/benchfs/internal/volume/route"
)

// RecordWait takes a wait of the mount's client as evidence of what the pending requests are waiting for.
func (r *Recorder) RecordWait(w route.Wait) {
	parts := divideWait(&w)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.waiting.pending == 0 { // it has held up no caller
		return
	}

	for a := range route.NumActivities {
		if w.Activity == a || w.Activity == route.Anything {
			r.evidence[a].add(&parts)
		}
	}
	if w.Addr != "" {
		if r.peers[w.Addr] == nil {
			r.peers[w.Addr] = &Breakdown{}
		}
		r.peers[w.Addr].Add(&parts)
	}
}

// findPeers returns the node whose calls have spent the most time on each cause. r.mu must be held.
func (r *Recorder) findPeers() (peers [NumCauses]Peer) {
	for c := range NumCauses {
		var most, total time.Duration
		for addr, parts := range r.peers {
			total += parts[c]
			if parts[c] > most {
				most = parts[c]
				peers[c].Addr = addr
			}
		}
		peers[c].Share = float64(most) / float64(max(total, 1))
	}
	return peers
}

// endInterval applies the CPU time since its last call to the waiting since then. Totals would blame a phase that
// waits for the network on the busy CPUs of another. r.saving must be held.
func (r *Recorder) endInterval() {
	cpu := r.readCPU()
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.recent == (Breakdown{}) {
		return
	}

	parts := applyCPUTime(r.recent, cpu)
	r.causes.Add(&parts)
	r.recent = Breakdown{}
	r.cpu.Running += cpu.Running
	r.cpu.Queued += cpu.Queued
}
