package store

import (
	"fmt"
	"math"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/tsdb"
)

// span is the time range [From, To) in milliseconds. The zero value is empty.
type span struct{ From, To int64 }

func (a span) isEmpty() bool { return a.To <= a.From }

func (a span) intersect(b span) span {
	if both := (span{max(a.From, b.From), min(a.To, b.To)}); !both.isEmpty() {
		return both
	}
	return span{}
}

// extend returns the smallest span that contains a and b.
func (a span) extend(b span) span {
	if a.isEmpty() {
		return b
	} else if b.isEmpty() {
		return a
	}
	return span{min(a.From, b.From), max(a.To, b.To)}
}

// closedSpan returns the span from first to last, inclusive.
func closedSpan(first, last int64) span { return span{first, min(last, math.MaxInt64-1) + 1} }

// historyState is the content of history.json.
type historyState struct {
	// Known is false until a store that started empty has learned whether the cluster already had a history.
	Known bool
	// Gap contains all times for which this store may lack samples that the cluster has acknowledged.
	Gap   span
	Clock retentionClock
}

// history tracks which samples a store lacks, and which have expired.
type history struct {
	*env
	retention atomic.Int64 // a time.Duration
	saving    sync.Mutex   // orders the writes of the file

	mu sync.Mutex // guards the following fields
	historyState
	advanced    time.Time // monotonic time of the last update of Clock
	repaired    int64     // the Topology.Behind for which a peer has been copied
	evictedUpTo int64     // end of the newest block that MaxBytes has evicted
}

func newHistory(e *env) *history {
	h := &history{env: e, evictedUpTo: math.MinInt64}
	h.retention.Store(int64(e.cfg.Retention))
	return h
}

func (h *history) file() string { return filepath.Join(h.cfg.Dir, "history.json") }

// load reads history.json. oldest is the end of the oldest block, or math.MaxInt64.
func (h *history) load(oldest int64) error {
	state, _, err := loadJSON[historyState](h.env, h.file())

	// Without a saved clock, the wall clock may be far ahead. Starting no later than the end of the oldest block
	// ensures that nothing expires at once.
	if state.Clock == (retentionClock{}) {
		now := h.cfg.Now().UnixMilli()
		state.Clock = retentionClock{Time: min(now, oldest), Next: now}
	}
	h.historyState = state
	h.advanced = time.Now()
	return err
}

func (h *history) save() error {
	h.saving.Lock()
	defer h.saving.Unlock()
	h.gap() // brings the state up to date with the topology
	h.mu.Lock()
	state := h.historyState
	h.mu.Unlock()
	return saveJSON(h.cfg.FS, h.file(), state)
}

// gap returns the times for which this store may lack samples.
func (h *history) gap() span {
	t := h.cfg.Topology()
	now := h.cfg.Now().UnixMilli()

	// This takes h.mu itself, and so precedes the lock.
	expired := h.expiredUpTo()
	h.mu.Lock()
	defer h.mu.Unlock()

	// An empty directory means either a new cluster, in which nothing is missing, or a new or wiped store, which
	// lacks everything up to now. Only the cluster map can tell, so the decision waits for it.
	if !h.Known && !t.Unjoined {
		h.Known = true
		if t.Complete || t.Behind != 0 { // not one of the cluster's first stores
			h.Gap = h.Gap.extend(closedSpan(math.MinInt64, now))
		}
	}

	// While the leader says that this store is behind, the gap keeps growing. The map still says so for a while
	// after a copy has closed the gap, and h.repaired keeps that from reopening it.
	if t.Behind != 0 && t.Behind != h.repaired {
		// Behind comes from another host's clock. If that is ahead of ours, the span must still not be empty.
		h.Gap = h.Gap.extend(closedSpan(t.Behind, max(now, t.Behind)))
	}

	// Samples that would have been deleted by now are not missing. This also ends a gap that no peer can fill.
	if h.Gap.To <= expired {
		h.Gap = span{}
	}
	return h.Gap
}

// addGap durably records that samples are about to be lost.
func (h *history) addGap(lost span) error {
	h.mu.Lock()
	h.Gap = h.Gap.extend(lost)
	h.mu.Unlock()
	return h.save()
}

// narrowGap durably records that this store has all samples of a peer that has the gap other.
func (h *history) narrowGap(other span, behind int64) error {
	h.mu.Lock()
	h.Gap = h.Gap.intersect(other)
	h.repaired = behind
	h.mu.Unlock()
	return h.save()
}

// retentionClock is the time against which samples expire. It is never ahead of the wall clock, and
// advances only as fast as the store's running time, so a wall clock that jumps ahead deletes nothing.
// All fields are in milliseconds.
type retentionClock struct {
	Time int64

	// Time alone would lag further with every downtime, so Next lets it catch up. Next starts as a reading of the
	// wall clock and advances like Time, and Ran is the running time since that reading. Once Ran is a whole
	// retention period, the samples from before the reading have expired even if the reading was wrong, and Next
	// replaces Time.
	Next, Ran int64
}

func (c *retentionClock) advance(elapsed, wall, retention int64) {
	c.Time = min(c.Time+elapsed, wall)
	c.Next = min(c.Next+elapsed, wall)
	c.Ran += elapsed
	if c.Ran >= retention {
		*c = retentionClock{Time: max(c.Time, c.Next), Next: wall}
	}
}

// trustedNow returns the time of the retention clock in milliseconds.
func (h *history) trustedNow() int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	elapsed := time.Since(h.advanced).Truncate(time.Millisecond)
	h.advanced = h.advanced.Add(elapsed)
	h.Clock.advance(elapsed.Milliseconds(), h.cfg.Now().UnixMilli(), h.limits().Retention.Milliseconds())
	return h.Clock.Time
}

// limitClock sets the retention clock back to a peer's, if that is earlier.
func (h *history) limitClock(peer int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.Clock.Time = min(h.Clock.Time, peer)
}

// expiredUpTo returns the time in milliseconds before which samples are no longer wanted.
func (h *history) expiredUpTo() int64 {
	byAge := h.trustedNow() - h.limits().Retention.Milliseconds()
	h.mu.Lock()
	defer h.mu.Unlock()
	return max(byAge, h.evictedUpTo)
}

// historyLimits determine how much history a store keeps.
type historyLimits struct {
	Retention time.Duration
	MaxBytes  int64
}

func (h *history) limits() historyLimits {
	return historyLimits{time.Duration(h.retention.Load()), h.cfg.MaxBytes}
}

// checkKept returns an error if this store has discarded windows of a peer only because its own limits
// are lower.
func (h *history) checkKept(peer inventory) error {
	ours := h.limits()
	theirs := peer.Limits
	h.mu.Lock()
	evicted := h.evictedUpTo
	h.mu.Unlock()
	expired := h.trustedNow() - ours.Retention.Milliseconds()
	for _, start := range peer.Windows {
		switch w := h.windowAt(start); {
		case w.To <= peer.Clock-theirs.Retention.Milliseconds():
			// This window has expired at the peer too, and the remaining ones are older still.
			return nil
		case start < expired && ours.Retention < theirs.Retention:
			return fmt.Errorf("the oldest samples would be lost; raise metrics.retention to %s",
				model.Duration(theirs.Retention))
		// The default limit depends on the size of the disk, and so differs slightly between similar hosts. A
		// difference of up to an eighth must not block a handover.
		case start < evicted && ours.MaxBytes < theirs.MaxBytes/8*7:
			return fmt.Errorf("the oldest samples would be lost; raise metrics.max_storage_gb to %d",
				(theirs.MaxBytes+1<<30-1)>>30)
		}
	}
	return nil
}

// expiredBlocks adds the blocks that are too old to expired, which holds those that exceed the disk budget.
// The TSDB measures age against the newest block only, so one future sample would expire all other blocks.
func (h *history) expiredBlocks(blocks []*tsdb.Block, expired blockSet) blockSet {
	// A leaving store expires nothing by age, because its successor may keep samples for longer.
	// It still obeys its disk budget, but need not remember those evictions, since it copies nothing from its
	// peers.
	if h.cfg.Topology().ReadOnly {
		return expired
	}
	now := h.trustedNow()
	newest := int64(math.MinInt64)
	for _, b := range blocks {
		newest = max(newest, b.MaxTime())
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, b := range blocks {
		meta := b.Meta()

		// Remember what the disk budget has evicted, or the syncer would copy it back from a peer. A block that is
		// merely empty does not count. Nor does one from the future, which would make all current samples unwanted.
		if _, evicted := expired[meta.ULID]; evicted && !meta.Compaction.Deletable && meta.MaxTime < now {
			h.evictedUpTo = max(h.evictedUpTo, meta.MaxTime)
		}

		// Age is measured against the earlier of two clocks, so that neither alone can delete anything by being
		// ahead.
		if min(now, newest)-meta.MaxTime >= h.limits().Retention.Milliseconds() {
			expired[meta.ULID] = struct{}{}
		}
	}
	return expired
}
