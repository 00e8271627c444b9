package volume

import (
	"errors"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/internal/telemetry/metrics"
)

// counters are what the client counts beyond package rpc's.
type counters struct {
	read, local, written, retries, hedged *metrics.Counter
}

func newCounters(reg prometheus.Registerer) *counters {
	counter := func(name, help string) *metrics.Counter {
		c := metrics.NewCounterVec(prometheus.Opts{Name: name, Help: help})
		if reg != nil {
			// Several clients of one process share their counters.
			var there prometheus.AlreadyRegisteredError
			if err := reg.Register(c); errors.As(err, &there) {
				if old, ok := there.ExistingCollector.(*metrics.CounterVec); ok {
					c = old
				}
			}
		}
		return c.With()
	}
	return &counters{
		read:    counter("benchfs_client_read_bytes_total", "Bytes of file data read."),
		local:   counter("benchfs_client_local_read_bytes_total", "Bytes of file data read from the files of a node on this machine."),
		written: counter("benchfs_client_write_bytes_total", "Bytes of file data written."),
		hedged:  counter("benchfs_client_hedged_reads_total", "Reads sent to a second copy because the first was late."),
		retries: counter("benchfs_client_retries_total", "Requests sent again because a node was busy, gone or no longer responsible."),
	}
}
