package agent

import (
	"os"
	"sync"

	"github.com/benchfs/benchfs/internal/job/launch/control"
)

// eventLog holds an agent's messages for the job's output. It is never trimmed, because all sources of messages,
// such as restarts and failed fetches, have limits of their own.
type eventLog struct {
	mu     sync.Mutex
	events []string
}

func (l *eventLog) add(event string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events = append(l.events, event)
}

func (l *eventLog) listAfter(seen control.EventCursor) ([]string, control.EventCursor) {
	l.mu.Lock()
	defer l.mu.Unlock()

	// The coordinator keeps the cursor, so a lost reply loses no event. A cursor from a predecessor counts that
	// agent's events, and would skip the first ones of this.
	if seen.PID != os.Getpid() || seen.Count > len(l.events) {
		seen.Count = 0
	}
	return l.events[seen.Count:], control.EventCursor{PID: os.Getpid(), Count: len(l.events)}
}
