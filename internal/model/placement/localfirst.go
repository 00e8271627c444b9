package placement

import (
	"cmp"
	"hash/fnv"
	"math"
	"math/bits"
	"slices"
	"sync"
)

// HostID identifies a running kernel and a host name, which tells its containers apart. Zero means unknown.
type HostID uint64

const machineBits = 48

// HostOf returns the host with the given kernel boot ID and name.
func HostOf(bootID, name string) HostID {
	if bootID == "" {
		return 0
	}
	return hashString(bootID).Machine() | hashString(name)<<machineBits
}

func hashString(s string) HostID {
	h := fnv.New64a()
	_, _ = h.Write([]byte(s)) // never fails
	return HostID(h.Sum64())
}

// Machine returns the part of h that all containers on one kernel share.
func (h HostID) Machine() HostID { return h % (1 << machineBits) }

// LayoutChooser places new files in one version of the map. It indexes a pool at its first
// file, after which a choice costs the same for any size of cluster. It is safe for concurrent use.
type LayoutChooser struct {
	Map          *Map
	SeveralHosts bool // see [Map.HasSeveralHosts]
	hosts        [MaxReplicas]func() map[HostID]*localGroups
}

// localGroups lists the groups of a pool that one host's targets head, and will continue to head.
type localGroups struct {
	groups []Slot
	heads  []TargetID // distinct; at most MaxStripeWidth of them
}

// NewLayoutChooser returns a chooser for m, which must not change afterwards.
func NewLayoutChooser(m *Map) *LayoutChooser {
	c := &LayoutChooser{Map: m}
	c.SeveralHosts = m.HasSeveralHosts()
	for p := range c.hosts {
		c.hosts[p] = sync.OnceValue(func() map[HostID]*localGroups { return m.indexHosts(p) })
	}
	return c
}

// HasSeveralHosts reports whether the nodes are not all on one host.
func (m *Map) HasSeveralHosts() bool {
	return slices.ContainsFunc(m.Nodes, func(n Node) bool { return n.Host != m.Nodes[0].Host })
}

// indexHosts has an entry for each host and each machine. It considers only the targets that have room for local files.
func (m *Map) indexHosts(p int) map[HostID]*localGroups {
	hosts := map[HostID]*localGroups{}
	byTarget := make([][]*localGroups, len(m.Targets))
	for i := range m.Targets {
		t := &m.Targets[i]
		n, _ := m.Node(t.Node)

		// The machine's entry serves clients in a container without a node. A host gets an entry even if none of
		// its targets qualifies, so that its files are striped instead of filling another container's disks.
		for _, id := range slices.Compact([]HostID{n.Host, n.Host.Machine()}) {
			if hosts[id] == nil {
				hosts[id] = &localGroups{}
			}

			// ID 0 means an unknown host, and two unknown hosts are not local to each other. A draining target is
			// online, but its data is about to move.
			if id != 0 && t.State == Up && !t.NearFull {
				byTarget[i] = append(byTarget[i], hosts[id])
			}
		}
	}

	for g := range m.Pools[p] {
		c := &m.Pools[p][g]

		// A file keeps its groups for life. One whose head is about to be rebalanced away would not stay local.
		if len(c.Serving) == 0 || slices.Index(c.Goal, c.Serving[0]) != 0 {
			continue
		}
		i, ok := m.TargetIndex(c.Serving[0])
		if !ok {
			continue
		}
		for _, local := range byTarget[i] {
			local.groups = append(local.groups, Slot(g))

			// chooseStripe searches until it has this many different heads, so the count must not exceed what
			// exists.
			if len(local.heads) < MaxStripeWidth && !slices.Contains(local.heads, c.Serving[0]) {
				local.heads = append(local.heads, c.Serving[0])
			}
		}
	}
	return hosts
}

// Choose returns the layout of a file that a client on host creates with the request l. A local-first file is pinned
// to groups whose head is on that host; seed selects among them. Any other file starts in such a group, so that a small
// one depends on no other host. Without such groups, nothing is pinned. See also [Map.WritableLayout].
func (c *LayoutChooser) Choose(l Layout, host HostID, seed uint64) Layout {
	l.Pinned = Stripe{}
	if l.LocalFirst {
		l.Pinned = c.chooseLocal(l.Replicas, host, seed)
		if l.Pinned[0] != 0 {
			return l
		}
	}
	l = c.Map.WritableLayout(l)

	// On a single host every group is local, and the hash spreads files evenly.
	if c.SeveralHosts {
		l.Pinned[0] = c.chooseStart(l.Replicas, host, seed)
	}
	return l
}

// The prefix of a client's n-th open file takes up to 1/n of prefixPercent of a target. MaxLocalFiles of them add up to
// 12.3 %, which fits on any target that is not nearly full.
const (
	prefixPercent = 2
	MaxLocalFiles = 256
)

// AddLocalPrefix pins the leading chunks of a file that Choose has striped to groups whose head is on host, unless
// those are short of room. open is the number of other files that the client is writing.
func (c *LayoutChooser) AddLocalPrefix(l Layout, host HostID, seed uint64, open int) Layout {
	// On a single host everything is local already, and a local-first file is pinned as a whole. The limit on open
	// files bounds the space that all their prefixes can take together; see prefixPercent.
	if !c.SeveralHosts || l.Pinned.Width() > 0 || open >= MaxLocalFiles {
		return l
	}
	pool := c.Map.Pools[l.Replicas-1]
	stripe := c.chooseLocal(l.Replicas, host, seed)
	capacity := int64(math.MaxInt64)

	// The stripe's last element is needed for the length of the prefix.
	width := min(stripe.Width(), len(stripe)-1)
	for _, slot := range stripe[:width] {
		t, _ := c.Map.Target(pool[slot.Group(len(pool))].Serving[0])
		capacity = min(capacity, t.Bytes)

		// The prefix is only an optimization, so one unsuitable head cancels it, and the file stays striped.
		if t.Crowded || t.Bytes < minStartBytes {
			return l
		}
	}

	// Each of the width targets takes the same number of chunks, so the smallest sets the limit. A prefix of one
	// chunk would add nothing to the local start that Choose provides.
	if chunks := capacity / 100 * prefixPercent / int64(open+1) / int64(l.ChunkBytes) * int64(width); chunks > 1 {
		l.Pinned = stripe

		// The length is capped so that it stays below the next multiple of MaxGroups, and the mark remains
		// recognizable.
		l.Pinned[len(stripe)-1] = prefixMark + Slot(min(chunks, MaxGroups-1))
	}
	return l
}

// minStartBytes is the least capacity of a target on which its host's files start. It is a judgment: a much smaller
// one could fill up before the map marks it as crowded.
const minStartBytes = 2 << 30

// chooseStart returns the marked slot of a striped file's first chunk, or 0 to leave it to the hash. If the local
// target is crowded or too small, it tries a few random slots, so that the emptier targets receive the new files.
func (c *LayoutChooser) chooseStart(replicas uint8, host HostID, seed uint64) Slot {
	const attempts = 4
	pool := c.Map.Pools[replicas-1]
	slot := c.chooseLocal(replicas, host, seed)[0]
	for n := 0; n < attempts && slot != 0; n++ {
		if chain := pool[slot.Group(len(pool))].Serving; len(chain) > 0 {
			i, ok := c.Map.TargetIndex(chain[0])
			if ok && !c.Map.Targets[i].Crowded && c.Map.Targets[i].Bytes >= minStartBytes {
				return slot%MaxGroups + startMark
			}
		}
		seed = scramble(seed + 1)
		slot = Slot(seed)%MaxGroups + MaxGroups
	}
	return 0
}

// chooseLocal returns slots whose heads are on host, or the zero value. For a client in a container without a node,
// all nodes of the same machine count as local.
func (c *LayoutChooser) chooseLocal(replicas uint8, host HostID, seed uint64) Stripe {
	hosts := c.hosts[replicas-1]()
	local := cmp.Or(hosts[host], hosts[host.Machine()])
	if local == nil {
		return Stripe{}
	}
	return local.chooseStripe(c.Map.Pools[replicas-1], seed)
}

// chooseStripe returns slots with different heads. They are random within their groups, so that a split
// divides pinned files evenly.
func (l *localGroups) chooseStripe(pool []Chain, seed uint64) (s Stripe) {
	random := scramble(seed)
	// An odd step visits every index below a power of two.
	i := uint32(random)
	step := uint32(random>>32) | 1
	mask := uint32(1)<<bits.Len(uint(len(l.groups))) - 1
	var heads [MaxStripeWidth]TargetID
	for width := 0; width < len(l.heads); i += step {
		if int(i&mask) >= len(l.groups) {
			continue
		}
		if g := l.groups[i&mask]; !slices.Contains(heads[:width], pool[g].Serving[0]) {
			random = scramble(random)
			heads[width] = pool[g].Serving[0]
			s[width] = (g+Slot(random)*Slot(len(pool)))%MaxGroups + MaxGroups
			width++
		}
	}
	return s
}
