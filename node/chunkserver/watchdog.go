package chunkserver

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// watchInterval equals the time between heartbeats, which carry the result to the leader.
	watchInterval = cluster.HeartbeatInterval

	// Multiples of storage.disk_timeout after which a disk is hung although it completes other I/O: for a
	// step of a probe, as on a frozen file system that still serves reads, and for a call past its deadline.
	probeTimeouts   = 2
	overdueTimeouts = 6
)

// diskSample is what the watchdog observes in one round.
type diskSample struct {
	probing    bool      // a probe is in progress
	probeSteps uint64    // completed by all probes
	transfers  uint64    // see extent.Store.CountTransfers
	overdue    time.Time // arrival of the oldest call if it has outlived its deadline, or zero
}

// hangDetector tells a hung disk from a slow one. It counts rounds instead of measuring time, so that a
// pause of the process is not taken for a hang.
type hangDetector struct {
	last diskSample
	// How long a probe has been in one step, no transfer has completed either, and one call has been overdue.
	stalled, silent, overdue time.Duration
}

// observe takes the sample of a round and reports whether the disk is hung.
func (d *hangDetector) observe(now diskSample, timeout time.Duration) bool {
	extend := func(total *time.Duration, lasts bool) {
		*total += watchInterval
		if !lasts {
			*total = 0
		}
	}
	extend(&d.stalled, now.probing && now.probeSteps == d.last.probeSteps)
	extend(&d.silent, d.stalled > 0 && now.transfers == d.last.transfers)
	extend(&d.overdue, !now.overdue.IsZero() && now.overdue.Equal(d.last.overdue))
	d.last = now
	return d.silent >= timeout || d.stalled >= probeTimeouts*timeout || d.overdue >= overdueTimeouts*timeout
}

// watchdog takes a target offline while its disk is hung. It never waits for that disk itself.
type watchdog struct {
	s        *Server
	t        *target
	detector hangDetector

	lastProbe  time.Time     // when it began
	probing    atomic.Bool   // it has not returned
	probeSteps atomic.Uint64 // see diskSample
}

// watchDisk runs a target's watchdog until ctx is canceled.
func (s *Server) watchDisk(ctx context.Context, t *target) error {
	w := &watchdog{s: s, t: t, lastProbe: time.Now()}
	for backoff.Sleep(ctx, periodic.Until(watchInterval)) {
		w.check(time.Duration(s.storage.cfg.Settings().DiskTimeout))
	}
	return nil
}

func (w *watchdog) check(timeout time.Duration) {
	t := w.t
	start, deadline, busy := t.calls.Oldest()
	now := diskSample{probing: w.probing.Load(), probeSteps: w.probeSteps.Load(), transfers: t.disk.CountTransfers()}
	if busy && time.Now().After(deadline) {
		now.overdue = start
	}
	isHung := w.detector.observe(now, timeout)
	wasHung := t.hung.Load()
	switch {
	case isHung && !wasHung:
		// New calls are refused first. Then local readers lose their locations, and the callers of stuck handlers
		// get a response, since a system call cannot be canceled.
		t.hung.Store(true)
		if shared := w.s.storage.shared; shared != nil {
			shared.InvalidateAll()
		}
		t.calls.Abandon(t.hungError())
		t.log.Error("disk is hung; target is offline until it responds again", zap.Duration("timeout", timeout))
	case wasHung && busy:
		t.calls.Abandon(t.hungError()) // those that passed the check just before the hang was declared
	case wasHung && !now.probing && !w.s.isOnline(t.ID()):
		// No late call can modify the target any more. The map must show the failover first, or the
		// target would serve stale reads while that is under way.
		t.hung.Store(false)
		t.log.Info("disk responds again; target is rejoining")
	}

	// A slow call may be waiting for a peer, and an idle disk shows nothing, so only a probe can tell. There is one
	// at a time, because each would block another thread.
	isSuspect := busy && time.Since(start) >= watchInterval
	if !now.probing && (isSuspect || time.Since(w.lastProbe) >= timeout) {
		w.startProbe()
	}
}

func (w *watchdog) startProbe() {
	w.lastProbe = time.Now()
	w.probing.Store(true)
	w.s.storage.diskUsers.Go(func() {
		defer w.probing.Store(false)
		w.t.disk.Probe(func() { w.probeSteps.Add(1) })
	})
}

// hungError is transient, so that the client retries on the remaining replicas after failover.
func (t *target) hungError() error { return wire.Busy("%s", t.describeFault(cluster.HungDisk)) }

func (t *target) describeFault(fault string) string {
	return fmt.Sprintf("storage directory %s: %s", t.path, fault)
}

func newHungGauge(t *target) prometheus.Collector {
	opts := prometheus.GaugeOpts{Name: "benchfs_chunkstore_hung", Help: "1 while the disk does not complete I/O."}
	return prometheus.NewGaugeFunc(opts, func() float64 {
		if t.hung.Load() {
			return 1
		}
		return 0
	})
}
