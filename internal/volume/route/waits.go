package route

import (
	"time"

	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Activity is what a [Wait] can hold up.
type Activity uint8

// Activities.
const (
	Reading Activity = iota
	Writing
	Anything // since reads and writes need metadata too
	NumActivities
)

// Wait is a call, or another wait of the client, that has ended. It may have run in the background.
type Wait struct {
	Activity Activity
	Metadata bool   // it was a call for names or attributes
	Addr     string // of the node; may be empty
	Bytes    int    // that a call has transferred
	rpc.Timing
}

// ObserveWaits passes each further wait to observe, which must not block.
func (c *Cluster) ObserveWaits(observe func(Wait)) {
	c.observer.Store(&observe)
	c.RPC.TimeCalls(func(call rpc.TimedCall) {
		if activity, ok := findActivity(&call); ok {
			observe(Wait{activity, activity == Anything, call.Addr, call.Bytes, call.Timing})
		}
	})
}

// findActivity returns false for long polls and other calls that are not made for a program's I/O.
func findActivity(call *rpc.TimedCall) (_ Activity, ok bool) {
	switch call.Method {
	case wire.ReadChunk.ID, wire.ReadChunks.ID, wire.LocateChunk.ID, wire.ReadSource.ID, wire.LocateSource.ID:
		return Reading, true
	case wire.WriteChunk.ID, wire.WriteChunks.ID, wire.PunchChunk.ID, wire.CopyChunk.ID, wire.SyncChunks.ID,
		wire.ReserveSpace.ID:
		return Writing, true
	case wire.ListSource.ID, wire.ChunkEnd.ID, wire.ChunkMap.ID, wire.ListChunks.ID:
		return Anything, true
	case wire.Stream.ID, wire.AwaitLock.ID, wire.KeepAlive.ID:
		return 0, false
	}
	return Anything, call.IsMetadata()
}

// TimeWait starts to time a wait that is not a call, and has a single cause. addr may be empty.
func (c *Cluster) TimeWait(a Activity, d rpc.Delay, addr string) (end func()) {
	observe := c.observer.Load()
	if observe == nil {
		return func() {}
	}

	start := time.Now()
	return func() {
		w := Wait{Activity: a, Addr: addr}
		w.Elapsed = time.Since(start)
		w.Delays[d] = w.Elapsed
		(*observe)(w)
	}
}

// DiskTimer returns TimeWait for short-circuit reads, or nil if waits are not observed.
func (c *Cluster) DiskTimer() func() (end func()) {
	if c.observer.Load() == nil {
		return nil
	}
	return func() func() { return c.TimeWait(Reading, rpc.DelayDisk, "") }
}
