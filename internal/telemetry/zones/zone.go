// Package zones keeps statistics of who talks to whom: of the servers of a node, of the peers it calls, and of those it works for. They
// are shown as traffic status modules of web servers show theirs, so that what reads those reads these.
//
// Counting takes no lock and no memory. A zone is looked up once, when a connection is made.
package zones

import (
	"math/bits"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/codec"
)

// Class is how a request ended.
type Class uint8

// The classes.
const (
	OK      Class = iota // done
	Client               // what the client asked for is not possible: no such file, it exists
	Denied               // the client may not
	Retry                // to be asked again: busy, or of another node
	Broken               // a fault of the server, or of its disk
	Timeout              // no answer
	Classes
)

var classNames = [Classes]string{"ok", "client", "denied", "retry", "broken", "timeout"}

// String returns the class as labels and JSON have it.
func (c Class) String() string { return classNames[c] }

// ClassOf returns the class of a POSIX answer.
func ClassOf(e syscall.Errno) Class {
	switch e {
	case 0:
		return OK
	case syscall.EACCES, syscall.EPERM, syscall.EDQUOT:
		return Denied
	case syscall.EIO, syscall.ENOSPC:
		return Broken
	}
	return Client
}

// Request is what a zone is told of a request that has ended.
type Request struct {
	In, Out  int64 // bytes received and sent
	Class    Class
	Elapsed  time.Duration // with all waiting
	Response time.Duration // of a peer: from when it was sent until the answer was there
}

const (
	buckets = 24 // of times: up to 1 µs, 2 µs, 4 µs, and so on; the last one has all above 4 s
	recent  = 64 // times kept for the moving average
	parts   = 4  // copies of the numbers, so that cores seldom meet on one; a power of two
)

// timing is a set of times.
type timing struct {
	nanos  atomic.Uint64
	counts [buckets]atomic.Uint64
}

func (t *timing) add(d time.Duration) {
	t.nanos.Add(uint64(d))
	t.counts[min(bits.Len64(uint64(max(d-1, 0)/time.Microsecond)), buckets-1)].Add(1)
}

// bound returns the upper end of bucket i.
func bound(i int) time.Duration { return time.Microsecond << i }

// latest are the last times, each with when it was taken: milliseconds and microseconds in 32 bits each.
type latest struct {
	times [recent]atomic.Uint64
	next  atomic.Uint32
}

func (l *latest) add(d time.Duration, nowMs int64) {
	i := l.next.Add(1) - 1
	l.times[i%recent].Store(uint64(uint32(nowMs))<<32 | uint64(min(d.Microseconds(), 1<<32-1)))
}

// each calls fn for every time, the oldest first, with its age in milliseconds.
func (l *latest) each(nowMs int64, fn func(age int64, d time.Duration)) {
	end := l.next.Load()
	for i := range uint32(recent) {
		if v := l.times[(end+i)%recent].Load(); v != 0 {
			fn(int64(uint32(nowMs)-uint32(v>>32)), time.Duration(v&(1<<32-1))*time.Microsecond)
		}
	}
}

// average returns the mean of the last minute's times, in which a newer one weighs more.
func (l *latest) average(nowMs int64) time.Duration {
	var sum, weights, weight time.Duration
	l.each(nowMs, func(age int64, d time.Duration) {
		if weight++; age < 60_000 {
			sum += weight * d
			weights += weight
		}
	})
	return sum / max(weights, 1)
}

// Zone counts the requests of one server, peer, user or whatever its name says.
type Zone struct {
	Counts
	group             *group
	gone              atomic.Bool              // from it
	restored          atomic.Pointer[[]uint64] // the part of Counts that is from before the start
	stirred           atomic.Bool              // it has counted since used was set
	failing           atomic.Bool              // its last request has failed; only nginx' are told
	name              string
	made              time.Time
	requests, answers latest       // some of many
	used              atomic.Int64 // when it counted last, in milliseconds; see lastUsed
	conns             atomic.Int64 // open
	accepted, refused atomic.Uint64
}

// Done counts a request that has ended now.
func (z *Zone) Done(r Request) {
	if z.gone.Load() {
		z = z.group.zone(z.name, z)
	}
	if n := z.count(&r); n > recent && n%16 != 0 {
		if !z.stirred.Load() {
			z.stirred.Store(true)
		}
		return // a sample is enough for the mean, and the clock is the dearest part
	}
	now := time.Now().UnixMilli()
	z.requests.add(r.Elapsed, now)
	if r.Response > 0 {
		z.answers.add(r.Response, now)
	}
	z.used.Store(now)
}

// Tell counts what somebody else has counted, as [Counts.Numbers] gives it.
func (z *Zone) Tell(numbers []uint64) bool {
	if !z.Counts.Tell(numbers) {
		return false
	}
	now := time.Now().UnixMilli()
	if n := RequestsOf(numbers); n > 0 {
		z.requests.add(time.Duration(numbers[Classes]/n), now)
	}
	z.used.Store(now)
	return true
}

// lastUsed returns when the zone has counted last, or the first time after that at which this was asked.
func (z *Zone) lastUsed() int64 {
	if z.stirred.Swap(false) {
		z.used.Store(time.Now().UnixMilli())
	}
	return z.used.Load()
}

// Mean returns how long a request took in the last minute.
func (z *Zone) Mean() time.Duration { return z.requests.average(time.Now().UnixMilli()) }

// sinceStart returns what this process has counted, for metrics. Counters that went on from what was saved would step back after a
// crash, and PromQL would take all that they have ever counted for new.
func (z *Zone) sinceStart() *Counts {
	restored := z.restored.Load()
	if restored == nil {
		return &z.Counts
	}
	own, c := z.Numbers(), &Counts{}
	for i, n := range *restored {
		own[i] -= min(n, own[i])
	}
	c.Tell(own)
	return c
}

// reset begins to count anew.
func (z *Zone) reset() {
	z.restored.Store(nil)
	for i := range z.parts {
		for _, n := range z.parts[i].numbers() {
			n.Store(0)
		}
	}
	z.accepted.Store(0)
	z.refused.Store(0)
	for i := range recent {
		z.requests.times[i].Store(0)
		z.answers.times[i].Store(0)
	}
}

// kept is what a zone is on disk.
type kept struct {
	group, name string
	numbers     []uint64
}

// Code implements [codec.Message].
func (k *kept) Code(c *codec.Coder) {
	c.String(&k.group)
	c.String(&k.name)
	codec.Slice(c, &k.numbers, codec.Uint[uint64])
}

// SetFailing records whether the last request to an upstream failed. [Set.Status] reports such an
// upstream as not up, unless it is given a better source of health information.
func (z *Zone) SetFailing(failing bool) { z.failing.Store(failing) }
