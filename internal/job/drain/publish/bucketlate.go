package publish

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

// No request to S3 can depend on another key, such as a transaction's token. So a process that is paused between
// checkHeld and a request still makes that request after a takeover. Its condition stops it only if the server obeys
// If-Match and the successor has stored other contents. What cannot be prevented is therefore reported.

// requestLog has the paths that a transaction has asked a bucket to change, in the order in which the requests ended.
// Failed ones count, since the response to an earlier attempt may have been lost.
type requestLog struct {
	mu        sync.Mutex
	paths     []string
	confirmed int // this many are known to have preceded any takeover
}

func (l *requestLog) add(name string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.paths = append(l.paths, name)
}

func (l *requestLog) count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.paths)
}

func (l *requestLog) confirm(count int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.confirmed = max(l.confirmed, count)
}

func (l *requestLog) listUnconfirmed() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Compact(slices.Sorted(slices.Values(l.paths[l.confirmed:])))
}

// reportLateRequests names the objects that this process may have changed after it was fenced. No request may be in
// progress.
func (t *txn) reportLateRequests(ctx context.Context) {
	names := t.requests.listUnconfirmed()
	if len(names) == 0 {
		return
	}

	// A job that notices a takeover cancels its round, which must not suppress the report.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()
	if !errors.Is(t.checkHeld(ctx), ErrSuperseded) {
		return
	}
	t.requests.confirm(t.requests.count()) // a retry must not repeat the message

	for i, name := range names {
		names[i] = filetree.Quote(name)
	}
	t.dest.warn("requests of this job were under way during the takeover, and may have replaced or deleted " +
		"newer results; check " + strings.Join(names, ", "))
}
