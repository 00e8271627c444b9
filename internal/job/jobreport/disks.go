package jobreport

import (
	"cmp"
	"fmt"
	"slices"
)

// Disk describes a target's operations since its daemon started, including those of other clients.
type Disk struct {
	Node  string  `json:"node"`
	Dir   string  `json:"dir"`
	Read  DiskOps `json:"read"`
	Write DiskOps `json:"write"`
	Sync  DiskOps `json:"sync"`
	// Slow says how the disk compares with the others. It is empty unless it is much slower.
	Slow string `json:"slow,omitempty"`

	delay Seconds // how much sooner a typical disk would have completed its operations
}

func (d Disk) sumTime() Seconds { return d.Read.Time + d.Write.Time + d.Sync.Time }

// DiskOps describes one kind of a disk's operations. Percentiles are accurate to a factor of two.
type DiskOps struct {
	Count int64   `json:"count"`
	Bytes int64   `json:"bytes"` // for Sync, the bytes that were written to the disk
	Time  Seconds `json:"time_secs"`
	P25   Seconds `json:"p25_secs"`
	P50   Seconds `json:"p50_secs"`
	P99   Seconds `json:"p99_secs"`
}

func (o DiskOps) mean() Seconds { return o.Time / Seconds(o.Count) }

// A disk is slow if three in four of its operations take at least minSlowLatency, and at least slowFactor times the
// median of a typical disk. Percentiles are used because they ignore the occasional stalls of a busy host.
//
// Its mean latency must also be slowMeanFactor times that of the typical disk. Many tiny writes can make the
// typical disk's median very low while its mean size stays large, and all other disks would then look slow.
const (
	slowFactor     = 4
	slowMeanFactor = 2
	minSlowLatency = Seconds(0.005)
	minDiskOps     = 10 // fewer say nothing about a disk
)

// markSlowDisks compares the disks with each other, and sorts the slow ones first.
func markSlowDisks(disks []Disk) {
	compareDisks(disks, "write", func(d *Disk) DiskOps { return d.Write })
	compareDisks(disks, "read", func(d *Disk) DiskOps { return d.Read })
	compareDisks(disks, "sync", func(d *Disk) DiskOps { return d.Sync })
	slices.SortFunc(disks, func(a, b Disk) int {
		return cmp.Or(cmp.Compare(b.delay, a.delay), cmp.Compare(a.Node, b.Node), cmp.Compare(a.Dir, b.Dir))
	})
}

func compareDisks(disks []Disk, op string, get func(*Disk) DiskOps) {
	// No absolute limit suits both NVMe and hard disks, so a disk is compared with the others that have done enough
	// work.
	var active []*Disk
	for i := range disks {
		if get(&disks[i]).Count >= minDiskOps {
			active = append(active, &disks[i])
		}
	}
	if len(active) < 2 {
		return
	}

	// The typical disk is the median one, which a slow disk cannot shift as it would a mean. The order is
	// descending, so that of two disks the faster is typical.
	slices.SortFunc(active, func(a, b *Disk) int { return cmp.Compare(get(b).P50, get(a).P50) })
	typical := get(active[len(active)/2])
	for _, d := range active {
		ops := get(d)

		// A disk with larger operations may take longer in proportion. One with smaller ones is not expected to be
		// faster, since each operation has a fixed cost.
		larger := Seconds(max(float64(ops.Bytes/ops.Count)/float64(max(typical.Bytes/typical.Count, 1)), 1))
		expected := typical.P50 * larger

		// Both tests must find the disk slow. The lower quartile shows that most operations are slow, and not just
		// a few that have stalled. The mean guards against a typical disk whose median is low only because of many
		// tiny writes.
		if ops.P25 < max(slowFactor*expected, minSlowLatency) || ops.mean() < slowMeanFactor*typical.mean()*larger {
			continue
		}

		// Only the time beyond what a typical disk would have taken is this one's fault.
		d.delay += ops.Time * (1 - expected/ops.P50)
		if d.Slow != "" {
			d.Slow += " "
		}
		d.Slow += fmt.Sprintf("Its median %s took %s, against %s on a typical disk.", op, ops.P50, typical.P50)
	}
}
