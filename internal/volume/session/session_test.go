package session

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/model/posix"
)

func TestWindowAcknowledgesWithoutGaps(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var w seqWindow
		open := map[uint64]bool{}
		for range 100 {
			if len(open) == 0 || rapid.Bool().Draw(t, "take") {
				seq := w.take()
				if open[seq] || seq == 0 {
					t.Fatalf("sequence number %d allocated twice", seq)
				}
				open[seq] = true
			} else {
				seqs := make([]uint64, 0, len(open))
				for s := range open {
					seqs = append(seqs, s)
				}
				slices.Sort(seqs)
				s := rapid.SampledFrom(seqs).Draw(t, "finish")
				delete(open, s)
				w.finish(s)
			}
			want := w.last
			for s := range open {
				want = min(want, s-1)
			}
			if got := w.lastAcked(); got != want {
				t.Fatalf("acknowledged up to %d, want %d; open: %v", got, want, open)
			}
		}
	})
}

// renewal models a session renewal in three stages: sent, applied, and acknowledged or lost.
type renewal struct {
	opened, closed []posix.Ino
	seq            uint64
	done           bool
}

// step advances a renewal by one stage and returns it, or nil once it is complete.
func (r *renewal) step(h *ReadOpens, leader map[posix.Ino]uint64, acked bool) *renewal {
	switch {
	case r == nil:
		opened, closed, seq := h.beginRenewal()
		return &renewal{opened: opened, closed: closed, seq: seq}
	case r.done:
		h.endRenewal(r.opened, r.closed, acked)
		return nil
	}
	for _, ino := range r.closed {
		if leader[ino] < r.seq {
			delete(leader, ino)
		}
	}
	for _, ino := range r.opened {
		leader[ino] = max(leader[ino], r.seq)
	}
	r.done = true
	return r
}

// TestReadOpensConverge interleaves lookups and renewals randomly and checks that the leader ends
// up with exactly the inodes that have handles.
func TestReadOpensConverge(t *testing.T) {
	type lookup struct {
		ino   posix.Ino
		start ReadOpen
	}
	rapid.Check(t, func(t *rapid.T) {
		h := newReadOpens()
		leader, count := map[posix.Ino]uint64{}, map[posix.Ino]int{}
		var lookups []lookup // applied by the leader, response still in flight
		var call *renewal
		arrive := func() {
			h.Add(lookups[0].ino, lookups[0].start)
			h.EndOpen(lookups[0].start)
			count[lookups[0].ino]++
			lookups = lookups[1:]
		}
		for range 60 {
			ino := posix.Ino(rapid.Uint64Range(1, 3).Draw(t, "ino"))
			switch step := rapid.IntRange(0, 3).Draw(t, "step"); {
			case step == 0:
				lookups = append(lookups, lookup{ino, h.BeginOpen()})
				leader[ino] = h.lastSeq
			case step == 1 && len(lookups) > 0:
				arrive()
			case step == 2 && count[ino] > 0:
				count[ino]--
				h.Remove(ino)
			case step == 3:
				call = call.step(&h, leader, rapid.Bool().Draw(t, "acked"))
			}
			for ino, n := range count {
				if n > 0 && leader[ino] == 0 {
					t.Fatalf("inode %d is open but could be collected", ino)
				}
			}
		}
		for len(lookups) > 0 {
			arrive()
		}
		for call != nil || h.pending() {
			call = call.step(&h, leader, true)
		}
		for ino := range posix.Ino(4) {
			if (leader[ino] != 0) != (count[ino] > 0) {
				t.Fatalf("inode %d: open on leader = %v, client handles = %d", ino, leader[ino], count[ino])
			}
		}
	})
}
