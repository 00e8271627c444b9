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
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// watchInterval equals the time between heartbeats, which carry the result to the leader.
	watchInterval = timing.HeartbeatInterval

	// A disk that still completes some I/O may be merely busy, so it gets a multiple of storage.disk_timeout. Smaller
	// multiples would fail over slow disks, and larger ones block their chains longer.
	//
	// probeTimeouts applies to one step of a probe, which hangs on a frozen file system that still serves reads.
	probeTimeouts = 2

	// callTimeouts applies to a whole call, as when the device has lost one request. That is the weakest evidence,
	// since a call waits for more than this disk. So it must also have outlived its deadline by probeTimeouts.
	callTimeouts = 7
)

// diskSample is what the watchdog observes in one round.
type diskSample struct {
	probing    bool          // a probe is in progress
	probeSteps uint64        // completed by all probes
	transfers  uint64        // see extent.Store.CountTransfers
	overdue    time.Time     // arrival of the oldest call if it has outlived its deadline, or zero
	allowed    time.Duration // from that arrival to that deadline
}

// hangDetector tells a hung disk from a slow one. It counts rounds instead of measuring time, so that a
// pause of the process is not taken for a hang.
type hangDetector struct {
	last diskSample

	// stalled is how long the probe has been in the same step.
	// silent is how long it has been stalled without any other transfer completing.
	// overdue is how long the same call has been past its deadline.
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
	isLost := d.overdue >= probeTimeouts*timeout && now.allowed+d.overdue >= callTimeouts*timeout
	return d.silent >= timeout || d.stalled >= probeTimeouts*timeout || isLost
}

// watchdog takes a target offline while its disk is hung. It never waits for that disk itself.
type watchdog struct {
	s        *Server
	t        *target
	detector hangDetector

	lastProbe  time.Time     // when the latest probe began
	probing    atomic.Bool   // that probe has not returned yet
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

// check runs one round of the watchdog. timeout is storage.disk_timeout.
func (w *watchdog) check(timeout time.Duration) {
	t := w.t
	start, deadline, busy := t.calls.Oldest()
	now := diskSample{probing: w.probing.Load(), probeSteps: w.probeSteps.Load(), transfers: t.disk.CountTransfers()}
	if busy && time.Now().After(deadline) {
		// The arrival time lets the detector recognize the same call in the next round.
		now.overdue = start
		now.allowed = deadline.Sub(start)
	}
	isHung := w.detector.observe(now, timeout)
	wasHung := t.hung.Load()
	switch {
	case isHung && !wasHung:
		// New calls are refused first. Then local readers lose their locations, and the callers of stuck handlers
		// get a response, since a system call cannot be canceled.
		t.hung.Store(true)
		t.invalidateLocations()
		t.calls.Abandon(t.hungError())
		t.log.Error("disk is hung; target is offline until it responds again", zap.Duration("timeout", timeout))
	case wasHung && busy:
		// A call may have read t.hung in enterTarget just before it was set, and registered only after the first
		// Abandon.
		t.calls.Abandon(t.hungError())
	case wasHung && !now.probing && !w.s.isOnline(t.ID()):
		// No late call can modify the target any more. The map must show the failover first, or the
		// target would serve stale reads while that is under way.
		t.hung.Store(false)
		t.log.Info("disk responds again; target is rejoining")
	}

	// A slow call may be waiting for a peer, so only a probe can tell whether the disk is at fault. Without a slow
	// call, one probe per timeout finds the hang of an idle disk. There is one probe at a time, because each would
	// block another thread.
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
