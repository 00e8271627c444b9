package volume

import (
	"context"
	"errors"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/internal/volume/wait"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	// sharingBackoff is how long a file that other clients use is written through.
	sharingBackoff = time.Second
	// flushingInterval is how often the leader hears of a flush that delays a recall, and
	// maxRecallFlush for how long. After that it may revoke the delegation.
	flushingInterval = 500 * time.Millisecond
	maxRecallFlush   = 30 * time.Second
)

// bufferScope says which writes may be buffered without hiding them from other clients.
type bufferScope uint8

const (
	bufferNothing bufferScope = iota
	bufferGrowth              // writes at or past EOF, where readers recall the delegation
	bufferAll                 // no other client has the file open
)

// bufferRight is a writer's permission to buffer under its exclusive delegation. Every recall ends
// it. It is guarded by writer.mu.
type bufferRight struct {
	scope     bufferScope
	asOf      time.Time // the delegation was not revoked before this
	recalls   uint64    // received so far
	recalling int       // being served
	recalled  time.Time // start of the last one
	pausedTo  time.Time // no write is buffered until then
	askedAt   time.Time // start of the last request to the leader
}

// reset starts the right that comes with a new delegation.
func (r *bufferRight) reset(g command.Grant) {
	r.scope, r.asOf = bufferNothing, time.Now()
	if g.Exclusive && !g.OtherWriters {
		r.scope = bufferGrowth
	}
}

// mayBufferLocked reports whether a write at off may be buffered.
func (w *writer) mayBufferLocked(off int64) bool {
	r := &w.right
	scope, asOf := r.scope, r.asOf
	if w.createEpoch != 0 && r.recalls == 0 && w.grant.Since == command.InitialGrant(w.layout).Since {
		scope = bufferAll // nobody has looked at the file since its async create
	} else if r.askedAt.Before(asOf) {
		asOf = asOf.Add(-route.AttemptTimeout) // the response with the grant may have been under way that long
	}
	inScope := scope == bufferAll || scope == bufferGrowth && off >= w.eofLocked()
	return inScope && w.isUndisturbedLocked() && w.s.IsSureOfDelegation(asOf)
}

func (w *writer) isUndisturbedLocked() bool {
	return w.grant.Exclusive && w.grant.ID > w.returned && !w.aborted && w.right.recalling == 0 &&
		time.Now().After(w.right.pausedTo)
}

// requestBufferRight asks the leader for the right to buffer a write at off, if that is necessary and
// may succeed.
func (w *writer) requestBufferRight(ctx context.Context, off int64) {
	w.s.Revalidate(ctx)
	w.mu.Lock()
	defer w.mu.Unlock()
	r := &w.right
	if w.mayBufferLocked(off) {
		return
	}
	start, recalls := time.Now(), r.recalls
	if !w.isUndisturbedLocked() || start.Sub(r.askedAt) < sharingBackoff || !w.s.IsSureOfDelegation(start) {
		return
	}
	r.scope, r.askedAt = bufferNothing, start
	w.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, session.ProbeTimeout)
	reply, err := route.CallLeader(ctx, w.s.v.Cluster, wire.Sharing, &wire.WriterRequest{Session: w.s.ID, Ino: w.ino})
	cancel()
	w.mu.Lock()
	if err != nil || r.recalls != recalls || reply.Since != w.grant.Since || reply.Writers {
		return
	}
	if r.scope, r.asOf = bufferAll, start; reply.Readers {
		r.scope = bufferGrowth
	}
}

// suspendBuffering ends the right to buffer before a report. The caller must call finish after it.
// While recalls are frequent, a buffer would only delay them.
func (w *writer) suspendBuffering(recalled bool) (finish func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	r, now := &w.right, time.Now()
	if recalled {
		if now.Sub(r.recalled) < sharingBackoff {
			r.pausedTo = now.Add(sharingBackoff)
		}
		r.recalled = now
	}
	r.recalls++
	r.recalling++
	return func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		r.recalling--
		r.scope = bufferNothing
	}
}

// flushForRecall flushes the file's buffer, and keeps the leader from revoking the delegation
// meanwhile. A stranded buffer cannot hold up the return of a delegation, because its request for a new
// one queues behind the command that waits for this recall.
func (w *writer) flushForRecall(ctx context.Context, reportOnly bool) error {
	b := w.s.v.buffers.Find(w.ino)
	flushed := b.StartFlush()
	if flushed == nil {
		return nil
	}
	for start := time.Now(); reportOnly || !b.IsStranded(); {
		if err := wait.Within(ctx, flushed, flushingInterval); err != wait.ErrTimeout {
			return err
		}
		if time.Since(start) > maxRecallFlush {
			return errors.New("buffered writes are stuck")
		}
		callCtx, cancel := context.WithTimeout(ctx, session.ProbeTimeout)
		_, _ = w.s.Stream.Call(callCtx, &wire.StreamRequest{Flushing: w.ino}) // repeated anyway
		cancel()
	}
	return nil
}
