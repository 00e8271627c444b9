package chunkserver

import (
	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// measureSpace returns the usage that metrics, statfs, the cluster status and health checks all
// report. The capacity is what the chunks use plus what they can still get, so it shrinks when other
// programs fill the file system. Targets on one file system divide its free space evenly.
func (t *target) measureSpace() chunkstore.Usage {
	u := t.store.Usage()
	disk := t.space.Load()
	available := disk.Allocated + disk.Spare/max(t.sharers.Load(), 1)
	u.Capacity = max(min(u.Capacity, available), u.Used)
	return u
}

// isHealthy reports whether the target is open, and has neither failed nor a hung disk.
func (t *target) isHealthy() bool { return t.store != nil && t.findFault() == "" }

// findDevice returns the device number of the file system that holds path, or 0 if it is unknown.
func findDevice(fsys vfs.FS, path string) uint64 {
	var st unix.Stat_t
	if fsys != vfs.OS || unix.Stat(path, &st) != nil {
		return 0
	}
	return st.Dev
}

// SetSharers implements [cluster.Storage].
func (s *Storage) SetSharers(m *placement.Map, target placement.TargetID, n int) {
	for _, t := range s.targets {
		if id, ok := s.targetID(m, t); ok && id == target {
			t.sharers.Store(int64(n))
		}
	}
}

var (
	capacityDesc = prometheus.NewDesc("benchfs_chunkstore_capacity_bytes", "Used plus free bytes.", nil, nil)
	usedDesc     = prometheus.NewDesc("benchfs_chunkstore_used_bytes", "Bytes allocated by chunks.", nil, nil)
	freeDesc     = prometheus.NewDesc("benchfs_chunkstore_free_bytes",
		"Bytes available for chunks. Targets on one file system divide its free space evenly.", nil, nil)
	limitDesc = prometheus.NewDesc("benchfs_chunkstore_limit_bytes",
		"The capacity that the target would have if no other program used its file system.", nil, nil)
)

// spaceCollector exports the space of a target until it fails.
type spaceCollector struct{ t *target }

// Describe implements [prometheus.Collector].
func (spaceCollector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{capacityDesc, usedDesc, freeDesc, limitDesc} {
		ch <- d
	}
}

// Collect implements [prometheus.Collector].
func (c spaceCollector) Collect(ch chan<- prometheus.Metric) {
	if !c.t.isHealthy() {
		return
	}
	u := c.t.measureSpace()
	limit := max(min(c.t.store.Usage().Capacity, c.t.space.Load().Size/max(c.t.sharers.Load(), 1)), u.Capacity)
	bytes := map[*prometheus.Desc]int64{
		capacityDesc: u.Capacity, usedDesc: u.Used, freeDesc: u.Capacity - u.Used, limitDesc: limit,
	}
	for d, n := range bytes {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, float64(n))
	}
}
