package oldstage

import (
	"context"
	"sync"
	"time"
)

// pacer limits the average bandwidth of a transfer. A nil pacer has no limit.
type pacer struct {
	bytesPerSec int64
	lifted      <-chan struct{} // closed when the limit ends

	mu   sync.Mutex
	paid time.Time // up to which the bandwidth is spent
}

// pacerBurst makes up for late wake-ups.
const pacerBurst = 50 * time.Millisecond

// wait returns when n more bytes may be sent.
func (p *pacer) wait(ctx context.Context, n int64) {
	if p == nil {
		return
	}
	p.mu.Lock()
	delay := max(time.Until(p.paid), -pacerBurst) + time.Duration(float64(n)/float64(p.bytesPerSec)*1e9)
	p.paid = time.Now().Add(delay)
	p.mu.Unlock()
	select {
	case <-time.After(delay):
	case <-p.lifted:
	case <-ctx.Done():
	}
}
