package chunkmeta

import (
	"cmp"
	"slices"

	"github.com/benchfs/benchfs/internal/base/codec"
)

// Written tells size recovery how far a chunk or file extends without a gap that an unfinished write
// has left. As in TCP reassembly, data that arrives out of order counts only once all bytes between
// it and the in-order data are present. The zero value describes no data. It is immutable.
type Written struct {
	End        int64    // end of the highest in-order write, and of the data contiguous with it
	OutOfOrder []Extent // sorted and coalesced ranges past End
}

// NewWritten describes a single write of n bytes at off.
func NewWritten(off, n int64, outOfOrder bool) Written {
	if outOfOrder {
		return Written{OutOfOrder: []Extent{{off, n}}}
	}
	return Written{End: off + n}
}

// Merge returns the union of w and o. The ranges of o may be in any order.
func (w Written) Merge(o Written) Written {
	all := slices.Concat(w.OutOfOrder, o.OutOfOrder)
	slices.SortFunc(all, func(a, b Extent) int { return cmp.Compare(a.Off, b.Off) })
	sum := Written{End: max(w.End, o.End)}
	for _, e := range all {
		switch last := len(sum.OutOfOrder) - 1; {
		// A range joins the in-order data only if there is some. Starting at offset 0 is not enough, because the
		// previous chunk may end in a gap.
		case sum.End > 0 && e.Off <= sum.End:
			sum.End = max(sum.End, e.end())
		case last >= 0 && e.Off <= sum.OutOfOrder[last].end():
			sum.OutOfOrder[last].Len = max(sum.OutOfOrder[last].Len, e.end()-sum.OutOfOrder[last].Off)
		default:
			sum.OutOfOrder = append(sum.OutOfOrder, e)
		}
	}
	return sum
}

func (e Extent) end() int64 { return e.Off + e.Len }

// exceeds reports whether w describes data past length.
func (w Written) exceeds(length int64) bool {
	n := len(w.OutOfOrder)
	return w.End > length || n > 0 && w.OutOfOrder[n-1].end() > length
}

func (w Written) truncate(length int64) Written {
	kept := Written{End: min(w.End, length)}
	for _, e := range w.OutOfOrder {
		if e.Off < length {
			kept.OutOfOrder = append(kept.OutOfOrder, Extent{e.Off, min(e.Len, length-e.Off)})
		}
	}
	return kept
}

// Code implements [codec.Message].
func (w *Written) Code(c *codec.Coder) {
	codec.Int(c, &w.End)
	codec.Messages(c, &w.OutOfOrder)
}
