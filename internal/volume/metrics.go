package volume

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/internal/stats/metrics"
	"github.com/benchfs/benchfs/internal/volume/route"
)

// counters holds the client's metrics, in addition to those of package rpc.
type counters struct {
	read, local, written, hedged *metrics.Counter
}

func newCounters(reg prometheus.Registerer) *counters {
	counter := func(name, help string) *metrics.Counter { return route.NewCounter(reg, name, help) }
	return &counters{
		read: counter("benchfs_client_read_bytes_total", "Bytes of file data read."),
		local: counter("benchfs_client_local_read_bytes_total",
			"Bytes of file data read by short-circuit reads from a local node."),
		written: counter("benchfs_client_write_bytes_total", "Bytes of file data written."),
		hedged: counter("benchfs_client_hedged_reads_total",
			"Hedged reads sent to a second replica because the first was slow."),
	}
}
