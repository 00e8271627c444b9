package placement

import (
	"hash/fnv"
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

// Stripe selects Width placement groups: First, First+Step and so on, modulo [Groups]. Unlike a list,
// it fits in the spare bits of an inode.
type Stripe struct{ First, Step, Width uint8 }

// MaxStripeWidth is the maximum width of a [Stripe].
const MaxStripeWidth = 4

func (s Stripe) group(i uint8) uint8 { return s.First + i*s.Step }

func (s Stripe) valid() bool {
	return s == Stripe{} || s.Step > 0 && s.Width > 0 && s.Width <= MaxStripeWidth
}

// Code implements [codec.Message].
func (l *Layout) Code(c *codec.Coder) {
	codec.Uint(c, &l.ChunkBytes)
	codec.Uint(c, &l.Replicas)
	pinned := l.Pinned != Stripe{}
	if c.Bits(&l.LocalFirst, &pinned); pinned {
		codec.Uint(c, &l.Pinned.First)
		codec.Uint(c, &l.Pinned.Step)
		codec.Uint(c, &l.Pinned.Width)
	} else if c.Decoding() {
		l.Pinned = Stripe{}
	}
}

// Valid reports whether l is complete and within its limits.
func (l Layout) Valid() bool {
	return l.ChunkBytes > 0 && l.ChunkBytes <= MaxChunkBytes && l.Replicas > 0 && l.Replicas <= MaxReplicas && l.Pinned.valid()
}

// Group returns the placement group of chunk index of file ino. A file's chunks are striped
// round-robin over its groups, starting at a hash of the inode number, so that adjacent chunks go
// to different targets. This function is part of the on-disk format and must never change.
func (l Layout) Group(ino posix.Ino, index uint64) int {
	h := uint64(ino) * 0x9e3779b97f4a7c15 // Fibonacci hashing: 2^64 divided by the golden ratio
	i := (h>>56 + index) % l.StripeWidth()
	if l.Pinned.Width > 0 {
		return int(l.Pinned.group(uint8(i)))
	}
	return int(i)
}

// StripeWidth returns the number of consecutive chunks that cover each of a file's groups once.
func (l Layout) StripeWidth() uint64 {
	if l.Pinned.Width > 0 {
		return uint64(l.Pinned.Width)
	}
	return Groups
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
		if groups, heads := m.findLocalGroups(l.Replicas, host); len(groups) > 0 {
			g := groups[seed*0x9e3779b97f4a7c15>>32%uint64(len(groups))]
			l.Pinned = findWidestStripe(g, heads)
			return l
		}
	}
	return m.WritableLayout(l)
}

// findLocalGroups returns the groups that a target of host heads, and will continue to head, and has
// room for. heads holds that target for each of them, and zero for other groups.
func (m *Map) findLocalGroups(replicas uint8, host HostID) (groups []uint8, heads *[Groups]TargetID) {
	var local []TargetID
	for _, n := range m.Nodes {
		if n.Host != host {
			continue
		}
		for _, t := range m.Targets {
			if t.Node == n.ID && t.State == Up && !t.NearFull {
				local = append(local, t.ID)
			}
		}
	}
	heads = new([Groups]TargetID)
	for g, c := range m.Pools[replicas-1] {
		if len(c.Serving) > 0 && slices.Contains(local, c.Serving[0]) && slices.Index(c.Goal, c.Serving[0]) == 0 {
			groups, heads[g] = append(groups, uint8(g)), c.Serving[0]
		}
	}
	return groups, heads
}

// findWidestStripe returns the widest stripe through group g whose heads are distinct and not zero.
func findWidestStripe(g uint8, heads *[Groups]TargetID) (best Stripe) {
	for step := 1; step <= Groups/2 && best.Width < MaxStripeWidth; step++ {
		s := Stripe{First: g, Step: uint8(step)}
		var used [MaxStripeWidth]TargetID // while it has room, it also contains zero
		for s.Width < MaxStripeWidth && !slices.Contains(used[:], heads[s.group(s.Width)]) {
			used[s.Width] = heads[s.group(s.Width)]
			s.Width++
		}
		for s.Width < MaxStripeWidth && !slices.Contains(used[:], heads[s.First-s.Step]) {
			s.First -= s.Step
			used[s.Width] = heads[s.First]
			s.Width++
		}
		if s.Width > best.Width {
			best = s
		}
	}
	return best
}
