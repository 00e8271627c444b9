package rpc

import (
	"context"
	"time"

	"github.com/benchfs/benchfs/rpc/wire"
)

// maxHandlerWait bounds the handler of a call that goes by progress. Dead nodes and hung disks are detected sooner, so
// it only ends a wait that no detector sees. It is the most that does not delay the detection of a request that a disk
// has lost; see docs/decisions/0036-hung-and-full-disks.md.
const maxHandlerWait = 50 * time.Second

// The high byte of a method's ID is its group; see docs/contributing/protocol.md.
const (
	queryGroup   = 1
	commandGroup = 2
	chunkGroup   = 3
)

func isMetadata(method uint16) bool { return method>>8 == queryGroup || method>>8 == commandGroup }

func (q *request) isMetadata() bool { return isMetadata(q.id) }

func (q *request) isData() bool { return q.bulk || q.id>>8 == chunkGroup }

// HandlerTimeout returns how long the handler of a call that goes by progress may wait. No metadata call without a
// context deadline takes longer.
func (c *Client) HandlerTimeout() time.Duration {
	return max(c.cfg.Timeout, min(c.cfg.SlowTimeout, maxHandlerWait))
}

// setLimits decides how long q and its handler may take. The limits are kept in q instead of a derived context, which
// would be allocated for each call.
func (c *Client) setLimits(ctx context.Context, q *request) {
	q.deadline, q.ctxHasDeadline = ctx.Deadline()
	if !q.ctxHasDeadline {
		q.deadline = q.start.Add(c.cfg.Timeout)
	}
	q.timeout = q.deadline.Sub(q.start)

	// A request can wait for long in the queues of a slow link or host. A retry would throw away what has been done,
	// and join the end of the same queues. A renewal is different: its lease runs out meanwhile, and it holds up the
	// session's next one.
	mayWait := q.isData() || q.isMetadata() && q.id != wire.KeepAlive.ID
	q.patient = mayWait && !q.ctxHasDeadline && c.cfg.SlowTimeout > q.timeout
	if !q.patient {
		return
	}
	q.timeout = c.HandlerTimeout()

	// If a call for data is stuck, keepAlive or the server's watch over its disks ends it. A metadata call gets its
	// further time from extendDeadline.
	if q.isData() {
		q.deadline = q.start.Add(min(c.cfg.SlowTimeout, maxTimeout))
	}
}

// recordProgress notes what the result of q says about the other metadata calls to its node.
func (c *Client) recordProgress(q *request, result outcome, elapsed time.Duration) {
	if !q.isMetadata() {
		return
	}
	switch {
	case result >= outcomeOK: // an errno, such as ENOENT, also completes a request
		q.pool.servingUntil.Store(int64(q.start.Sub(q.pool.created) + elapsed + c.cfg.Timeout))
	case result == outcomeRedirect:
		q.pool.servingUntil.Store(0)
	}
}

// extension decides how long a call may wait past its deadline. It is a copy, since a timer that uses it can outlast
// the request. The zero value allows no time.
type extension struct {
	pool *connPool
	end  time.Time
}

func (q *request) extension() extension {
	if !q.patient || !q.isMetadata() {
		return extension{}
	}
	return extension{q.pool, q.start.Add(q.timeout)}
}

// next returns up to another tick if the node still completes other metadata calls, or else 0. A pong would not be
// enough: a deposed leader whose handler is stuck on a hung disk sends those too.
func (e extension) next(now time.Time) time.Duration {
	if e.pool == nil {
		return 0
	}
	serving := time.Duration(e.pool.servingUntil.Load()) - now.Sub(e.pool.created)
	return max(0, min(serving, e.end.Sub(now), keepaliveTick))
}

// wait blocks until the extension is over or done is closed.
func (e extension) wait(done <-chan struct{}) {
	for left := e.next(time.Now()); left > 0; left = e.next(time.Now()) {
		select {
		case <-done:
			return
		case <-time.After(left):
		}
	}
}

// extendDeadline moves a deadline that has passed, and reports whether the call may wait on.
func (q *request) extendDeadline(now time.Time) bool {
	left := q.extension().next(now)
	if left > 0 {
		q.deadline = now.Add(left)
	}
	return left > 0
}
