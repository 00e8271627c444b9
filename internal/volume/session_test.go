package volume

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/posix"
)

func TestWindowAcknowledgesWithoutGaps(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var w window
		open := map[uint64]bool{}
		for range 100 {
			if len(open) == 0 || rapid.Bool().Draw(t, "take") {
				seq, _ := w.take()
				if open[seq] || seq == 0 {
					t.Fatalf("number %d given twice", seq)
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
			if got := w.upTo(); got != want {
				t.Fatalf("acknowledged up to %d, want %d; open: %v", got, want, open)
			}
		}
	})
}

// renewal is a call that tells the leader what is open: it is sent, carried out, and answered or not.
type renewal struct {
	opened, closed []posix.Ino
	done           bool
}

// step moves a renewal on by one stage and returns what is under way then.
func (r *renewal) step(h *holds, leader map[posix.Ino]bool, answered bool) *renewal {
	switch {
	case r == nil:
		opened, closed := h.take()
		return &renewal{opened: opened, closed: closed}
	case r.done:
		h.told(r.opened, r.closed, answered)
		return nil
	}
	for _, ino := range r.closed {
		delete(leader, ino)
	}
	for _, ino := range r.opened {
		leader[ino] = true
	}
	r.done = true
	return r
}

// TestHoldsAgreeWithTheLeader lets lookups and renewals overlap in every order, and checks that the leader ends up with the
// set of inodes that have handles.
func TestHoldsAgreeWithTheLeader(t *testing.T) {
	type lookup struct {
		ino   posix.Ino
		begun uint64
	}
	rapid.Check(t, func(t *rapid.T) {
		h := newHolds()
		leader, count := map[posix.Ino]bool{}, map[posix.Ino]int{}
		var lookups []lookup // carried out by the leader, not yet known to the client
		var call *renewal
		arrive := func() {
			h.add(lookups[0].ino, lookups[0].begun)
			count[lookups[0].ino]++
			lookups = lookups[1:]
		}
		for range 60 {
			ino := posix.Ino(rapid.Uint64Range(1, 3).Draw(t, "ino"))
			switch step := rapid.IntRange(0, 3).Draw(t, "step"); {
			case step == 0:
				lookups = append(lookups, lookup{ino, h.begin()})
				leader[ino] = true
			case step == 1 && len(lookups) > 0:
				arrive()
			case step == 2 && count[ino] > 0:
				count[ino]--
				h.drop(ino)
			case step == 3:
				call = call.step(&h, leader, rapid.Bool().Draw(t, "answered"))
			}
		}
		for len(lookups) > 0 {
			arrive()
		}
		for call != nil || h.pending() {
			call = call.step(&h, leader, true)
		}
		for ino := range posix.Ino(4) {
			if leader[ino] != (count[ino] > 0) {
				t.Fatalf("inode %d: leader holds it: %v, handles: %d", ino, leader[ino], count[ino])
			}
		}
	})
}
