package placement

import (
	"iter"
	"math"
	"math/bits"
	"slices"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Layout determines where a file's chunks are stored. It is fixed when the file is created.
type Layout struct {
	ChunkBytes uint32 // bytes per chunk
	Replicas   uint8  // 1 to MaxReplicas
	// LocalFirst asks for the first replica of each chunk to be on the host that creates the file.
	LocalFirst bool
	// Pinned is chosen when a file is created. If its width is zero, the file is striped over all groups.
	Pinned Stripe
}

// Stripe pins chunks of a file to chosen slots. It has one of four forms:
//   - All zeros: nothing is pinned.
//   - Slots with [MaxGroups] added, followed by zeros: all chunks use these slots in turn.
//   - The same, but the last element is a count with prefixMark added: only that many leading chunks use the slots, and
//     the rest are striped over all groups.
//   - One slot with startMark added: the file is striped over all groups, starting at that slot.
type Stripe [MaxStripeWidth]Slot

// MaxStripeWidth is the maximum width of a [Stripe].
const MaxStripeWidth = 4

// Slots are below MaxGroups, so its multiples can mark the elements of a [Stripe] without making inodes larger.
const (
	startMark  = 2 * MaxGroups
	prefixMark = 3 * MaxGroups
)

// Width returns the number of slots that the pinned chunks use in turn, or zero if the whole file is striped over
// all groups.
func (s Stripe) Width() (n int) {
	for n < len(s) && s[n]/MaxGroups == 1 {
		n++
	}
	return n
}

// CountChunks returns how many leading chunks use the pinned slots, or math.MaxUint64 if all do.
func (s Stripe) CountChunks() uint64 {
	switch last := s[len(s)-1]; {
	case s.Width() == 0:
		return 0
	case last-last%MaxGroups == prefixMark:
		return uint64(last % MaxGroups)
	}
	return math.MaxUint64
}

func (s Stripe) valid() bool {
	if n := s.CountChunks(); 0 < n && n < MaxGroups {
		s[len(s)-1] = 0
	}
	if s == (Stripe{s[0]%MaxGroups + startMark}) {
		return true
	}
	for i, slot := range s {
		if slot != 0 && (slot/MaxGroups != 1 || i >= s.Width()) {
			return false
		}
	}
	return true
}

// Code implements [codec.Message].
func (l *Layout) Code(c *codec.Coder) {
	codec.Uint(c, &l.ChunkBytes)
	codec.Uint(c, &l.Replicas)
	pinned := l.Pinned != Stripe{}
	c.Bits(&l.LocalFirst, &pinned)
	if pinned {
		for i := range l.Pinned {
			codec.Uint(c, &l.Pinned[i])
		}
	} else if c.Decoding() {
		l.Pinned = Stripe{}
	}
}

// Valid reports whether l is complete and within its limits.
func (l Layout) Valid() bool {
	return l.ChunkBytes > 0 && l.ChunkBytes <= MaxChunkBytes && l.Replicas > 0 && l.Replicas <= MaxReplicas &&
		l.Pinned.valid()
}

// Slot returns the slot of chunk index of file ino. A file's chunks are striped round-robin over its
// groups, so that adjacent chunks go to different targets. Unless it is pinned, the start is a hash of the inode
// number. This function is part of the on-disk format and must never change.
func (l Layout) Slot(ino posix.Ino, index uint64) Slot {
	h := uint64(ino) * 0x9e3779b97f4a7c15 // Fibonacci hashing: 2^64 divided by the golden ratio
	if index < l.Pinned.CountChunks() {
		return l.Pinned[(h>>56+index)%uint64(l.Pinned.Width())] % MaxGroups
	}
	if start := l.Pinned[0]; start != 0 {
		return Slot((uint64(start) + index) % MaxGroups)
	}

	// The highest bits of the hash spread consecutive inodes best, but a group is chosen by the slot's lowest bits.
	// So the top byte, which selects among MinGroups, goes lowest. The other bits follow in reverse, so that each
	// split of the pool uses the best one that is left.
	first := h>>56 | bits.Reverse64(h<<8)<<8
	return Slot((first + index) % MaxGroups)
}

// Groups yields each group that holds one of the chunks from first to last of file ino, in a pool of count groups,
// together with the lowest such index. The indexes ascend.
func (l Layout) Groups(ino posix.Ino, first, last uint64, count int) iter.Seq2[int, uint64] {
	return func(yield func(int, uint64) bool) {
		// The pinned chunks repeat their groups after at most MaxStripeWidth, and the striped ones after count. So
		// neither loop has to visit all chunks of a large file.
		pinned := l.Pinned.CountChunks()
		seen := make([]int, 0, MaxStripeWidth)
		for i := first; i <= last && i < pinned && i-first < MaxStripeWidth; i++ {
			if g := l.Slot(ino, i).Group(count); !slices.Contains(seen, g) {
				seen = append(seen, g)
				if !yield(g, i) {
					return
				}
			}
		}
		striped := max(first, pinned)
		for i := striped; i <= last && i-striped < uint64(count); i++ {
			if g := l.Slot(ino, i).Group(count); !slices.Contains(seen, g) && !yield(g, i) {
				return
			}
		}
	}
}
