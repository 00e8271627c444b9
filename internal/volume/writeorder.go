package volume

import "sync"

// writeOrder lets the consecutive writes of a stream overlap, but extend the file in order, so that
// readers never see a hole where an earlier write is in flight. They also begin in order: otherwise
// one could keep a recalled delegation while it waits for a predecessor that needs a new one.
//
// A nil writeOrder imposes no order.
type writeOrder struct {
	mu      sync.Mutex
	changed sync.Cond
	reached [2]int64 // by stage: all writes below this file offset have reached it
	err     error    // of the failed write at the lowest offset
	errAt   int64
}

// Stages of a write.
const (
	stageBegun = iota
	stageRecorded
)

func newWriteOrder(start int64) *writeOrder {
	o := &writeOrder{reached: [2]int64{start, start}}
	o.changed.L = &o.mu
	return o
}

// await waits until all writes below off have reached stage, or returns the error of one of them.
func (o *writeOrder) await(stage int, off int64) error {
	if o == nil {
		return nil
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	for o.reached[stage] < off {
		if o.err != nil && o.errAt < off {
			return o.err
		}
		o.changed.Wait()
	}
	return nil
}

func (o *writeOrder) advance(stage int, end int64) {
	if o == nil {
		return
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.reached[stage] = max(o.reached[stage], end)
	o.changed.Broadcast()
}

func (o *writeOrder) fail(off int64, err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.err == nil || off < o.errAt {
		o.err, o.errAt = err, off
	}
	o.changed.Broadcast()
}
