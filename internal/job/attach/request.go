package attach

import (
	"context"
	"fmt"
	"time"

	"github.com/benchfs/benchfs/internal/job/attach/pace"
)

// request holds one of a fetcher's slots while it uses the source. It notices if that hangs, even in a system call,
// which no context can end.
type request struct {
	fetcher *Fetcher
	name    string
	hasSlot bool
	since   time.Time   // of begin, or the last call of record
	timer   *time.Timer // nil unless it is watched
}

// begin waits for a slot. It may be called again after end.
func (r *request) begin(ctx context.Context) error {
	f := r.fetcher
	if err := f.gate.Acquire(ctx); err != nil {
		return err
	}
	r.since = time.Now()
	r.hasSlot = true
	r.timer = time.AfterFunc(stallAfter, func() {
		f.health.stalled.Add(1)
		_, text := f.source.Explain(r.name, fmt.Errorf("no response for %v", stallAfter))
		f.health.noteOutage(r.name, text)
		f.gate.Record(pace.Sample{Failures: 1, LastFailure: text})
	})
	return nil
}

// record counts a response with that many bytes towards the source's throughput.
func (r *request) record(bytes int) {
	r.fetcher.gate.Record(pace.Sample{Requests: 1, Bytes: int64(bytes), Took: time.Since(r.since)})
	r.since = time.Now()
}

// noteProgress restarts the time after which the request counts as hung.
func (r *request) noteProgress() {
	if r.timer != nil && !r.timer.Reset(stallAfter) {
		r.fetcher.health.stalled.Add(-1)
	}
}

func (r *request) stopWatch() {
	if r.timer != nil && !r.timer.Stop() {
		r.fetcher.health.stalled.Add(-1)
	}
	r.timer = nil
}

// end frees the slot, if r holds one.
func (r *request) end() {
	r.stopWatch()
	if r.hasSlot {
		r.hasSlot = false
		r.fetcher.gate.Release()
	}
}
