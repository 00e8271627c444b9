// Package zones collects traffic statistics per server, upstream peer, consumer and cache. The
// model and the JSON format follow nginx-module-vts, so that existing tools can read them.
//
// Recording a request takes no lock and does not allocate. Callers look up a zone once, typically
// when a connection is established.
package zones

import (
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/codec"
)

// Class is the outcome of a request.
type Class uint8

// Outcome classes.
const (
	OK          Class = iota // success
	ClientError              // invalid request, such as ENOENT or EEXIST
	Denied                   // permission denied or quota exceeded
	Retry                    // busy or redirected; the client should retry
	ServerError              // server or disk failure
	Timeout                  // no response
	NumClasses
)

var classNames = [NumClasses]string{"ok", "client", "denied", "retry", "broken", "timeout"}

// String returns the name used in metric labels and JSON.
func (c Class) String() string { return classNames[c] }

// ClassOf classifies an errno.
func ClassOf(e syscall.Errno) Class {
	switch e {
	case 0:
		return OK
	case syscall.EACCES, syscall.EPERM, syscall.EDQUOT:
		return Denied
	case syscall.EIO, syscall.ENOSPC:
		return ServerError
	}
	return ClientError
}

// Request describes a completed request.
type Request struct {
	In, Out  int64 // bytes received and sent
	Class    Class
	Elapsed  time.Duration // total latency, including queueing
	Response time.Duration // upstreams only: time from send to response
}

const (
	numBuckets = 24 // bounds are 1 µs, 2 µs, 4 µs, ...; the last holds everything above 4 s
	numSamples = 64 // latency samples kept for the moving average
	numShards  = 4  // reduces cache line contention; must be a power of two
)

// bucketBound returns the upper bound of bucket i.
func bucketBound(i int) time.Duration { return time.Microsecond << i }

// sampleRing holds recent latencies. Each slot packs a timestamp in milliseconds (high 32 bits) and
// a latency in microseconds (low 32 bits).
type sampleRing struct {
	slots [numSamples]atomic.Uint64
	next  atomic.Uint32
}

func (l *sampleRing) add(d time.Duration, nowMs int64) {
	i := l.next.Add(1) - 1
	l.slots[i%numSamples].Store(uint64(uint32(nowMs))<<32 | uint64(min(d.Microseconds(), 1<<32-1)))
}

// each calls fn for every sample, oldest first, with its age in milliseconds.
func (l *sampleRing) each(nowMs int64, fn func(age int64, d time.Duration)) {
	end := l.next.Load()
	for i := range uint32(numSamples) {
		if v := l.slots[(end+i)%numSamples].Load(); v != 0 {
			fn(int64(uint32(nowMs)-uint32(v>>32)), time.Duration(v&(1<<32-1))*time.Microsecond)
		}
	}
}

// average returns the linearly weighted moving average of the last minute's samples, and whether
// there are any.
func (l *sampleRing) average(nowMs int64) (time.Duration, bool) {
	var sum, weights, weight time.Duration
	l.each(nowMs, func(age int64, d time.Duration) {
		weight++
		if age < 60_000 {
			sum += weight * d
			weights += weight
		}
	})
	return sum / max(weights, 1), weights > 0
}

// Zone holds the statistics of one server, peer, user or other named entity.
type Zone struct {
	Counters
	group               *group
	removed             atomic.Bool              // evicted or deleted from the group
	restored            atomic.Pointer[[]uint64] // share of the counters that was loaded from disk
	touched             atomic.Bool              // a request was recorded since used was set
	name                string
	created             time.Time
	requests, responses sampleRing   // sampled latencies
	used                atomic.Int64 // Unix milliseconds; see lastUsed
	conns               atomic.Int64 // active connections
	accepted, refused   atomic.Uint64
}

// Record counts a request that has just completed.
func (z *Zone) Record(r Request) {
	if z.removed.Load() {
		z = z.group.getOrInsert(z.name, z)
	}
	if n := z.record(&r); n > numSamples && n%16 != 0 {
		if !z.touched.Load() {
			z.touched.Store(true)
		}
		return // sampling suffices for the mean and avoids the cost of reading the clock
	}
	now := time.Now().UnixMilli()
	z.requests.add(r.Elapsed, now)
	if r.Response > 0 {
		z.responses.add(r.Response, now)
	}
	z.used.Store(now)
}

// Merge adds a [Counters.Snapshot] from another process. It returns false if the snapshot has the
// wrong length.
func (z *Zone) Merge(values []uint64) bool {
	if !z.Counters.Merge(values) {
		return false
	}
	now := time.Now().UnixMilli()
	if n := RequestsOf(values); n > 0 {
		z.requests.add(time.Duration(values[NumClasses]/n), now)
	}
	z.used.Store(now)
	return true
}

// lastUsed returns the approximate time of the last request. If that request was not sampled, it is
// the time of the first call to lastUsed after it.
func (z *Zone) lastUsed() int64 {
	if z.touched.Swap(false) {
		z.used.Store(time.Now().UnixMilli())
	}
	return z.used.Load()
}

// MeanLatency returns the weighted mean latency over the last minute.
func (z *Zone) MeanLatency() time.Duration {
	mean, _ := z.requests.average(time.Now().UnixMilli())
	return mean
}

// sinceStart returns the counters without the restored values, for export as metrics. A restored
// counter would decrease after a crash, and PromQL would treat its whole value as an increase.
func (z *Zone) sinceStart() counts {
	local := z.Snapshot()
	if restored := z.restored.Load(); restored != nil {
		for i, n := range *restored {
			local[i] -= min(n, local[i])
		}
	}
	return local
}

// reset zeroes the statistics.
func (z *Zone) reset() {
	z.restored.Store(nil)
	for i := range z.shards {
		for j := range numCounts {
			z.shards[i][j].Store(0)
		}
	}
	z.accepted.Store(0)
	z.refused.Store(0)
	for i := range numSamples {
		z.requests.slots[i].Store(0)
		z.responses.slots[i].Store(0)
	}
}

// savedZone is the on-disk form of a zone.
type savedZone struct {
	group, name string
	values      []uint64
}

// Code implements [codec.Message].
func (k *savedZone) Code(c *codec.Coder) {
	c.String(&k.group)
	c.String(&k.name)
	codec.Slice(c, &k.values, codec.Uint[uint64])
}
