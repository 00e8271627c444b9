package placement

import (
	"hash/fnv"
	"math/bits"
	"slices"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// Layout determines where a file's chunks are stored. Only Replicas can change once the file exists.
type Layout struct {
	ChunkBytes uint32 // bytes per chunk
	Replicas   uint8  // 1 to MaxReplicas
	// LocalFirst asks for the first replica of each chunk to be on the host that creates the file.
	LocalFirst bool
	// Pinned is chosen when a LocalFirst file is created. If it is zero, the file is striped over all
	// groups.
	Pinned Stripe
}

// Stripe holds the slots that a pinned file's chunks go round, followed by zeros. Each slot has
// [MaxGroups] added, so that it is not zero.
type Stripe [MaxStripeWidth]Slot

// MaxStripeWidth is the maximum width of a [Stripe].
const MaxStripeWidth = 4

// Width returns the number of slots.
func (s Stripe) Width() (n int) {
	for n < len(s) && s[n] != 0 {
		n++
	}
	return n
}

func (s Stripe) valid() bool {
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
	if c.Bits(&l.LocalFirst, &pinned); pinned {
		for i := range l.Pinned {
			codec.Uint(c, &l.Pinned[i])
		}
	} else if c.Decoding() {
		l.Pinned = Stripe{}
	}
}

// Valid reports whether l is complete and within its limits.
func (l Layout) Valid() bool {
	return l.ChunkBytes > 0 && l.ChunkBytes <= MaxChunkBytes && l.Replicas > 0 && l.Replicas <= MaxReplicas && l.Pinned.valid()
}

// Slot returns the slot of chunk index of file ino. A file's chunks are striped round-robin over its
// groups, starting at a hash of the inode number, so that adjacent chunks go to different targets.
// This function is part of the on-disk format and must never change.
func (l Layout) Slot(ino posix.Ino, index uint64) Slot {
	h := uint64(ino) * 0x9e3779b97f4a7c15 // Fibonacci hashing: 2^64 divided by the golden ratio
	if width := l.Pinned.Width(); width > 0 {
		return l.Pinned[(h>>56+index)%uint64(width)] % MaxGroups
	}
	// The highest bits of the hash spread consecutive inodes best, so each split takes the next one.
	first := h>>56 | bits.Reverse64(h<<8)<<8
	return Slot((first + index) % MaxGroups)
}

// StripeWidth returns the number of consecutive chunks that cover each of a file's groups once, in a
// pool of count groups.
func (l Layout) StripeWidth(count int) uint64 {
	if width := l.Pinned.Width(); width > 0 {
		return uint64(width)
	}
	return uint64(count)
}

// HostID identifies a running kernel, which a client and a node on one machine share even if they
// are in different containers. Zero means unknown.
type HostID uint64

// HostOf returns the host with the given kernel boot ID.
func HostOf(bootID string) HostID {
	if bootID == "" {
		return 0
	}
	h := fnv.New64a()
	_, _ = h.Write([]byte(bootID)) // never fails
	return HostID(h.Sum64())
}

// ChooseLayout returns the layout of a file that a client on host creates with the request l. A
// local-first file is pinned to groups whose head is on that host; seed selects among them. Without
// such groups, it is placed like any other file; see [Map.WritableLayout].
func (m *Map) ChooseLayout(l Layout, host HostID, seed uint64) Layout {
	l.Pinned = Stripe{}
	if l.LocalFirst && host != 0 {
		if l.Pinned = m.chooseStripe(l.Replicas, m.findLocalTargets(host), seed); l.Pinned.Width() > 0 {
			return l
		}
	}
	return m.WritableLayout(l)
}

// findLocalTargets returns the targets of host that have room for local-first files.
func (m *Map) findLocalTargets(host HostID) (local []TargetID) {
	var nodes []NodeID
	for i := range m.Nodes {
		if m.Nodes[i].Host == host {
			nodes = append(nodes, m.Nodes[i].ID)
		}
	}
	for i := range m.Targets {
		if t := &m.Targets[i]; t.State == Up && !t.NearFull && slices.Contains(nodes, t.Node) {
			local = append(local, t.ID)
		}
	}
	return local
}

// chooseStripe returns slots whose groups different local targets head, and will continue to head.
// The slots are random within their groups, so that a split divides pinned files evenly.
func (m *Map) chooseStripe(replicas uint8, local []TargetID, seed uint64) (s Stripe) {
	pool, random := m.Pools[replicas-1], scramble(seed)
	slot, step := Slot(random), Slot(random>>32)|1 // an odd step visits every group
	for i, width := 0, 0; i < len(pool) && width < len(s) && len(local) > 0; i, slot = i+1, slot+step {
		c := &pool[slot.Group(len(pool))]
		if len(c.Serving) == 0 {
			continue
		}
		if j := slices.Index(local, c.Serving[0]); j >= 0 && slices.Index(c.Goal, c.Serving[0]) == 0 {
			local = slices.Delete(local, j, j+1)
			s[width] = slot%MaxGroups + MaxGroups
			width++
		}
	}
	return s
}
