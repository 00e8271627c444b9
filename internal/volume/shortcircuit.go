package volume

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/shortcircuit"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	locatedMost = 4096                  // pieces of maxPiece, each with up to 5 KiB of checksums
	wholeBytes  = 1 << 20               // a read of so much pays for the question where it lies, and fills the kernel's memory for the next
	littleBytes = 64 << 10              // so much is asked of the node first: most small files are read once, and it may have them in its memory
	dialAgain   = 10 * time.Second      // after a node was found to be elsewhere, or to refuse
	dialWait    = 10 * time.Millisecond // far more than a node on this machine takes, unless it hangs
)

// locals reads chunks of nodes on this machine from their files, without a call for each read.
type locals struct {
	pieces *lru.Cache[place, *located]
	dials  sync.WaitGroup

	mu     sync.Mutex
	nodes  map[uint64]*local // by instance
	closed bool
}

// local is a node that may be on this machine.
type local struct {
	peer  *shortcircuit.Peer // nil when it is not, or not known to be
	tried time.Time
	known chan struct{} // closed when that attempt is over
}

// place is a part of a chunk: what lies within maxPiece bytes.
type place struct {
	target placement.TargetID
	chunk  chunkstore.ID
	part   int64
}

// located is what a node has told of a place. It is empty after first reads of little, which do not say whether there will be more.
type located struct {
	asked atomic.Int64 // bytes
	again bool         // by somebody else before
	next  atomic.Int64 // behind the last read
	row   atomic.Int32 // reads that began near the end of the one before

	fetched atomic.Int64 // up to there
	peer    *shortcircuit.Peer
	told    shortcircuit.Stamp
	chunkstore.Location

	question atomic.Pointer[question]
}

// question replaces what is known of a place. Readers share it, or the node would take the second for one who reads again.
type question struct {
	done chan struct{}
	next *located // nil when it has failed
}

// renew returns what ask does, which only the first caller calls.
func (l *located) renew(ctx context.Context, ask func() *located) *located {
	if r := (&question{done: make(chan struct{})}); l.question.CompareAndSwap(nil, r) {
		defer close(r.done)
		r.next = ask()
		return r.next
	}
	r := l.question.Load()
	select {
	case <-r.done:
		return r.next
	case <-ctx.Done():
		return nil
	}
}

const (
	rowLength = 4       // reads in a row until more is fetched than they ask for
	rowGap    = 8       // reads between two of a row, which other processes or goroutines may make
	rowAhead  = 1 << 20 // fetched at a time, one such part before it is needed
)

// once reports whether a read of n bytes is a large one of what nobody has read yet. Most such data is read only once, and to find memory for it
// takes the kernel longer than a fast disk needs.
func (l *located) once(n int) bool {
	return n >= shortcircuit.DirectBytes && !l.again && l.asked.Add(int64(n)) <= int64(len(l.Sums)/4*sector)
}

// fetch has what follows a read of n bytes fetched when it is one of a row. Processes that take turns with the records of a file are not
// known to the kernel as readers in order.
func (l *located) fetch(t placement.TargetID, off, n int64) {
	if d := off - l.next.Swap(off+n); max(d, -d) > rowGap*n {
		l.row.Store(0)
		return
	}
	if l.row.Add(1) < rowLength {
		return
	}
	if done := l.fetched.Load(); off+n+rowAhead > done {
		begin := max(done, off+n) // behind what the node has told of there is nothing to fetch
		if l.fetched.CompareAndSwap(done, begin+rowAhead) {
			l.peer.Fetch(t, &l.Location, begin, begin+rowAhead)
		}
	}
}

func newLocals() *locals {
	c, _ := lru.New[place, *located](locatedMost) // fails for a size below 1
	return &locals{pieces: c, nodes: map[uint64]*local{}}
}

// peer returns the node if it is known to be on this machine, or nil. It waits for that until so long after the question was asked.
func (l *locals) peer(instance uint64, patience time.Duration) *shortcircuit.Peer {
	l.mu.Lock()
	defer l.mu.Unlock()
	n := l.nodes[instance]
	if n == nil {
		n = &local{}
		l.nodes[instance] = n
	}
	if n.peer == nil && !l.closed && time.Since(n.tried) > dialAgain {
		known := make(chan struct{})
		n.tried, n.known = time.Now(), known
		l.dials.Go(func() {
			defer close(known)
			p, err := shortcircuit.Dial(instance)
			if err != nil {
				return // most nodes are elsewhere
			}
			l.mu.Lock()
			defer l.mu.Unlock()
			n.peer = p
		})
	}
	if known := n.known; n.peer == nil && time.Since(n.tried) < patience {
		late := time.After(patience - time.Since(n.tried))
		l.mu.Unlock()
		select {
		case <-known:
		case <-late:
		}
		l.mu.Lock()
	}
	return n.peer
}

// lost forgets a node's process that has ended. The next one is looked for at once.
func (l *locals) lost(instance uint64, peer *shortcircuit.Peer) {
	l.mu.Lock()
	if n := l.nodes[instance]; n.peer == peer {
		n.peer, n.tried = nil, time.Time{}
	}
	l.mu.Unlock()
	peer.Close()
}

func (l *locals) close() {
	l.mu.Lock()
	l.closed = true
	l.mu.Unlock()
	l.dials.Wait()
	for _, n := range l.nodes {
		if n.peer != nil {
			n.peer.Close()
		}
	}
}

// readLocal reads from the files of a node on this machine. It is false when the node has to be asked.
func (v *Volume) readLocal(ctx context.Context, view *view, t placement.TargetID, req *wire.ReadChunkRequest, p []byte) (n int, ok bool) {
	instance := view.instances[t]
	peer := v.locals.peer(instance, dialWait)
	at := place{t, req.Chunk, req.Off / maxPiece}
	if peer == nil || (req.Off+int64(len(p))-1)/maxPiece != at.part {
		return 0, false
	}
	l, known := v.locals.pieces.Get(at)
	if !known {
		l = &located{}
		if first, ok, _ := v.locals.pieces.PeekOrAdd(at, l); ok {
			l = first
		}
	}
	if l.peer == nil && len(p) < wholeBytes && l.asked.Add(int64(len(p))) <= max(littleBytes, int64(len(p))) {
		v.places.Done(zones.Scarce, 0)
		return 0, false
	}
	status := zones.Hit
	for try := range 2 {
		if l.peer != peer || try > 0 {
			if status = zones.Miss; try > 0 {
				status = zones.Expired
			}
			if l = l.renew(ctx, func() *located { return v.locate(ctx, peer, view.addrs[t], at, req) }); l == nil {
				return 0, false
			}
		}
		once := l.once(len(p))
		if !once {
			l.fetch(t, req.Off, int64(len(p)))
		}
		n, err := peer.Read(t, req.Chunk, l.told, &l.Location, p, req.Off, once)
		switch {
		case err == nil:
			v.metrics.local.Add(uint64(n))
			v.places.Done(status, 1)
			return n, true
		case errors.Is(err, shortcircuit.ErrGone):
			v.locals.lost(instance, peer)
			return 0, false
		case !errors.Is(err, shortcircuit.ErrOutdated) || try > 0:
			v.locals.pieces.Remove(at)
			return 0, false
		}
	}
	return 0, false
}

// locate asks a node where a part of a chunk lies, or returns nil.
func (v *Volume) locate(ctx context.Context, peer *shortcircuit.Peer, addr string, at place, req *wire.ReadChunkRequest) *located {
	r, err := rpc.Call(ctx, v.rpc, addr, wire.LocateChunk, &wire.ChunkRange{
		Place: req.Place, Off: at.part * maxPiece, Len: maxPiece,
	})
	if err != nil {
		v.locals.pieces.Remove(at)
		return nil
	}
	l := &located{peer: peer, again: r.Again, told: shortcircuit.Stamp{Key: r.Key, Epoch: r.MapEpoch, Count: r.Count}, Location: r.Location}
	v.locals.pieces.Add(at, l)
	return l
}
