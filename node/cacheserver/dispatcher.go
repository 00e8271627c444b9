package cacheserver

import (
	"context"
	"math"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	pollTimeout    = time.Second
	fetcherTimeout = 4 * time.Second  // without a poll
	maxWait        = 20 * time.Second // of one call; the fetch continues, and a retry joins it
	maxFetches     = 1 << 14
	maxPolled      = 128 // blobs in one reply
	// localBias is how many more fetches a fetcher gets if its deliveries do not cross the network.
	localBias = 16
)

var errNoFetcher = &wire.Status{
	Class: wire.Transient, Errno: syscall.ENOTCONN,
	Text: "no process fetches from the source any more; detach it and attach it again",
}

// dispatcher assigns each missing blob of an attachment to one fetcher, for all who wait for it.
type dispatcher struct {
	host placement.HostID

	mu       sync.Mutex
	fetches  map[wire.Blob]*fetch
	fetchers map[uint64]*fetcher
}

type fetch struct {
	fetcher  *fetcher
	done     chan struct{} // closed once the fields below are set
	uncached []byte
	err      error
}

type fetcher struct {
	polled time.Time
	load   int         // its fetches, less any bias
	queue  []wire.Blob // not polled yet
	wake   chan struct{}
}

func newDispatcher(host placement.HostID) *dispatcher {
	return &dispatcher{host: host, fetches: map[wire.Blob]*fetch{}, fetchers: map[uint64]*fetcher{}}
}

// await has a blob fetched unless it is cached. It returns its contents, or nil if they are in the cache.
func (d *dispatcher) await(ctx context.Context, b wire.Blob, isCached func() bool) (uncached []byte, _ error) {
	if err := rpc.Park(ctx); err != nil {
		return nil, err
	}
	f, err := d.join(b, isCached)
	if f == nil {
		return nil, err
	}
	select {
	case <-f.done:
		return f.uncached, f.err
	case <-time.After(maxWait):
		return nil, wire.Busy("the source has not responded")
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (d *dispatcher) join(b wire.Blob, isCached func() bool) (*fetch, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if f := d.fetches[b]; f != nil || isCached() { // a fetch may just have ended
		return f, nil
	} else if len(d.fetchers) == 0 {
		return nil, errNoFetcher
	} else if len(d.fetches) == maxFetches {
		return nil, wire.Busy("too many reads wait for the source")
	}
	best := &fetcher{load: math.MaxInt}
	for _, other := range d.fetchers {
		if other.load < best.load {
			best = other
		}
	}
	best.load, best.queue = best.load+1, append(best.queue, b)
	periodic.Wake(best.wake)
	d.fetches[b] = &fetch{fetcher: best, done: make(chan struct{})}
	return d.fetches[b], nil
}

func (d *dispatcher) isPending(b wire.Blob) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.fetches[b] != nil
}

func (d *dispatcher) complete(b wire.Blob, uncached []byte, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.completeLocked(b, uncached, err)
}

func (d *dispatcher) completeLocked(b wire.Blob, uncached []byte, err error) {
	if f := d.fetches[b]; f != nil {
		delete(d.fetches, b)
		f.fetcher.load--
		f.uncached, f.err = uncached, err
		close(f.done)
	}
}

// poll returns a fetcher's new assignments.
func (d *dispatcher) poll(ctx context.Context, id uint64, host placement.HostID) []wire.Blob {
	for timeout := time.After(pollTimeout); ; {
		blobs, wake := d.take(id, host)
		if len(blobs) > 0 {
			return blobs
		}
		select {
		case <-wake:
		case <-timeout:
			return nil
		case <-ctx.Done():
			return nil
		}
	}
}

func (d *dispatcher) take(id uint64, host placement.HostID) (blobs []wire.Blob, wake <-chan struct{}) {
	d.mu.Lock()
	defer d.mu.Unlock()
	f := d.fetchers[id]
	if f == nil {
		f = &fetcher{wake: make(chan struct{}, 1)}
		if d.fetchers[id] = f; host == d.host {
			f.load = -localBias
		}
	}
	n := min(len(f.queue), maxPolled)
	blobs, f.queue, f.polled = f.queue[:n], f.queue[n:], time.Now()
	return blobs, f.wake
}

// expire forgets the fetchers that have stopped polling. The readers retry their fetches.
func (d *dispatcher) expire() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for id, silent := range d.fetchers {
		if time.Since(silent.polled) < fetcherTimeout {
			continue
		}
		delete(d.fetchers, id)
		for b, f := range d.fetches {
			if f.fetcher == silent {
				d.completeLocked(b, nil, errNoFetcher)
			}
		}
	}
}
