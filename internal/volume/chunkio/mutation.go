package chunkio

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Guard is asked before each request of a [Mutation].
type Guard interface {
	IsUnderLock() bool // a file lock may protect the change
	IsFenced() bool    // the token is known to be void, although a target may accept it
}

// Mutation changes a file's chunks under one fencing token. Its methods return [wire.ErrFenced] once that is void.
// They may be called concurrently, and retain no data.
type Mutation struct {
	File    *File
	Token   uint64
	Guard   Guard
	Sync    bool // ask the targets to flush each write
	Patient bool // retry until the context ends, instead of for the cluster's timeout

	Sent       atomic.Bool // set once a request may have been applied
	AppendTime posix.Time  // set by AppendAtHead, from the head's clock

	suspended atomic.Pointer[suspendedRequest]

	mu         sync.Mutex
	overwrites []command.Overwrite
}

// addOverwrites notes that a completed request has replaced the data in the changed ranges. number is
// [wire.MutationReply].Overwrite, which is 0 if there is nothing to note.
func (m *Mutation) addOverwrites(changed []command.Range, client, number uint64) {
	if number != 0 {
		m.mu.Lock()
		defer m.mu.Unlock()
		for _, r := range changed {
			m.overwrites = append(m.overwrites, command.Overwrite{Range: r, Client: client, Number: number})
		}
	}
}

// TakeOverwrites returns the completed requests since the last call that have replaced stored data.
func (m *Mutation) TakeOverwrites() (all []command.Overwrite) {
	m.mu.Lock()
	defer m.mu.Unlock()
	all = m.overwrites
	m.overwrites = nil
	return all
}

// WriteAt writes p at byte offset off and returns the length of the prefix written. Its pieces travel
// in parallel, so all but the first are out of order: if this client dies, size recovery keeps them
// only up to the first gap. If outOfOrder is set, that also applies to the first.
func (m *Mutation) WriteAt(ctx context.Context, p []byte, off int64, outOfOrder bool) (n int, err error) {
	f := m.File
	chunk := int(m.File.layout.ChunkBytes)

	// A small write that straddles two chunks is sent one half after the other. In parallel, a full target could
	// refuse the first while the second is stored, and a write that reports no bytes would have changed the file.
	if first := chunk - int(off%int64(chunk)); first < len(p) && len(p) <= min(chunk, maxOrderedWrite) {
		n, err = m.WriteAt(ctx, p[:first], off, outOfOrder)
		if err != nil {
			return n, err
		}
		n, err = m.WriteAt(ctx, p[first:], off+int64(first), true)
		return first + n, err
	}

	defer func() { f.c.WrittenBytes.Add(uint64(n)) }()
	return f.forEachPiece(off, len(p), func(pc piece) (int, error) {
		return 0, m.WriteChunk(ctx, Write{
			Index: pc.index, Ranges: []command.Range{pc.inFile(f.layout.ChunkBytes)}, Body: [][]byte{p[pc.lo:pc.hi]},
			OutOfOrder: outOfOrder || pc.lo > 0,
		})
	})
}

// WriteAtEOF writes p at eof, the file's size. The first piece is sent after all others, so that size
// recovery finds either all of p or a gap before its first stored byte.
func (m *Mutation) WriteAtEOF(ctx context.Context, p []byte, eof int64) error {
	var first piece
	for first = range splitRange(m.File.layout.ChunkBytes, eof, len(p)) {
		break
	}
	if first.hi < len(p) {
		if _, err := m.WriteAt(ctx, p[first.hi:], eof+int64(first.hi), true); err != nil {
			return err
		}
	}
	_, err := m.WriteAt(ctx, p[:first.hi], eof, false)
	return err
}

// AppendAtHead lets the head of the chunk that holds offset eof store p there or at the chunk's end, whichever is
// greater, and returns that file offset. It returns [wire.ErrChunkFull] if p does not fit.
func (m *Mutation) AppendAtHead(ctx context.Context, p []byte, eof int64) (int64, error) {
	w := Write{Index: uint64(eof / int64(m.File.layout.ChunkBytes)), Body: [][]byte{p}, appends: true}
	w.Ranges = []command.Range{{Off: eof, End: eof + int64(len(p))}}
	if err := m.WriteChunk(ctx, w); err != nil {
		return 0, err
	}
	m.File.c.WrittenBytes.Add(uint64(len(p)))
	return w.Ranges[0].Off, nil
}

// FindEnd returns the offset at which [Mutation.AppendAtHead] would store a record, and the time of the last append
// before it. It returns [wire.ErrChunkFull] if the file may continue in the next chunk. It makes only one attempt.
func (f *File) FindEnd(ctx context.Context, eof int64, token uint64) (int64, posix.Time, error) {
	index := uint64(eof / int64(f.layout.ChunkBytes))
	p, err := f.locate(index)
	if err != nil {
		return 0, 0, err
	}
	node, at := p.replica(0)
	r, err := rpc.Call(ctx, f.c.cluster.RPC, node, wire.ChunkEnd, &wire.ChunkEndRequest{ChunkAddr: at, Token: token})
	if err != nil {
		return 0, 0, err
	}
	if r.Length >= int64(f.layout.ChunkBytes) {
		return 0, 0, wire.ErrChunkFull
	}
	return max(eof, f.startOf(index)+r.Length), r.Mtime, nil
}

// Write is one write request.
type Write struct {
	Index      uint64          // of the chunk
	Ranges     []command.Range // file offsets, ascending
	Body       [][]byte
	OutOfOrder bool // if this client dies, size recovery keeps it only if no gap precedes it
	Sync       bool // like Mutation.Sync
	appends    bool // the head chooses the offset, which replaces the only range

	UseReserve bool       // see [File.FindHeadroom]
	Mtime      posix.Time // see [wire.WriteChunkRequest]
}

// newWriteRequest returns the request for one attempt of w.
func (m *Mutation) newWriteRequest(w *Write, c chunkCall) wire.WriteChunkRequest {
	start := m.File.startOf(w.Index)
	req := wire.WriteChunkRequest{
		ChunkAddr: c.at, RequestID: c.id, Token: m.Token, UnderLock: m.Guard.IsUnderLock(), Sync: m.Sync || w.Sync,
		Off: w.Ranges[0].Off - start, OutOfOrder: w.OutOfOrder, Append: w.appends,
		UseReserve: w.UseReserve, Mtime: w.Mtime, User: wire.User(m.File.LastWriter.Load()),
	}

	// Scattered writes to one chunk share a request, which then lists where the parts of its body belong.
	if len(w.Ranges) > 1 {
		for _, r := range w.Ranges {
			req.Extents = append(req.Extents, chunkmeta.Extent{Off: r.Off - start, Len: r.End - r.Off})
		}
	}
	return req
}

// WriteChunk sends w to the chain head, which responds once all replicas have it. It does not count WrittenBytes.
func (m *Mutation) WriteChunk(ctx context.Context, w Write) error {
	f := m.File
	start := m.File.startOf(w.Index)
	synced := false

	err := m.apply(ctx, f, w.Index, w.Ranges, func(ctx context.Context, c chunkCall) (*wire.MutationReply, error) {
		req := m.newWriteRequest(&w, c)
		r, _, err := rpc.CallBulk(ctx, f.c.cluster.RPC, c.addr, wire.WriteChunk, &req, w.Body, nil)
		synced = err == nil && r.Synced
		if err != nil {
			f.c.headroom.record(c.at.Target, 0)
		} else if req.StartsFile() {
			f.c.headroom.record(c.at.Target, r.Headroom)
		}

		// The range is replaced in place, because both apply and AppendAtHead need the offset that the head has
		// picked.
		if err == nil && w.appends && r.SeqFloor == 0 {
			m.AppendTime = r.Mtime
			w.Ranges[0] = command.Range{Off: start + r.Off, End: start + r.Off + int64(len(w.Body[0]))}
		}
		return r, err
	})

	// Only the reply tells whether all replicas have honored Sync. In every other case the next fsync must flush
	// this chain, even after an error, since the write may have been applied.
	if !synced {
		f.markDirty(w.Index)
	}
	return err
}

// Punch deallocates the bytes [off, end). After an error, it can be resumed at the returned offset.
func (m *Mutation) Punch(ctx context.Context, off, end int64) (reached int64, err error) {
	f := m.File
	reached = off
	err = f.forEachChunk(ctx, off, end, func(index uint64, lo, hi int64) error {
		defer f.markDirty(index)
		reached = f.startOf(index) + lo
		hole := []command.Range{{Off: reached, End: reached + hi - lo}}
		return m.apply(ctx, f, index, hole, func(ctx context.Context, c chunkCall) (*wire.MutationReply, error) {
			req := &wire.PunchChunkRequest{ChunkAddr: c.at, RequestID: c.id, Off: lo, Len: hi - lo}
			req.Token = m.Token
			req.UnderLock = m.Guard.IsUnderLock()
			return rpc.Call(ctx, f.c.cluster.RPC, c.addr, wire.PunchChunk, req)
		})
	})
	return reached, err
}

// EmptyFirstChunk truncates the file's first chunk, which holds size bytes, to a length of 0.
func (m *Mutation) EmptyFirstChunk(ctx context.Context, size int64) error {
	f := m.File
	defer f.markDirty(0)
	send := func(ctx context.Context, c chunkCall) (*wire.MutationReply, error) {
		return rpc.Call(ctx, f.c.cluster.RPC, c.addr, wire.PunchChunk, &wire.PunchChunkRequest{
			ChunkAddr: c.at, RequestID: c.id, Token: m.Token, UnderLock: m.Guard.IsUnderLock(),
			Len: size, Truncate: true,
		})
	}
	return m.apply(ctx, f, 0, []command.Range{{End: size}}, send)
}

// Copy lets the nodes copy the n bytes at offset off of from to offset at, and returns the length of the prefix
// copied. It returns [wire.ErrSourceChanged] if from has a newer generation.
func (m *Mutation) Copy(ctx context.Context, from Source, off int64, n int, at int64) (int, error) {
	to := m.File

	// The offsets and chunk sizes of the two files need not match, so each piece of the source is split again at
	// the destination's chunks. A request goes to the source's head, which writes to the destination's under our
	// request ID and token. It is thus deduplicated and fenced like a write of our own.
	return from.forEachPiece(off, n, func(pc piece) (int, error) {
		for part := range splitRange(to.layout.ChunkBytes, at+int64(pc.lo), pc.hi-pc.lo) {
			send := func(ctx context.Context, c chunkCall) (*wire.MutationReply, error) {
				// apply locates only the source for each attempt, but either chain may have changed.
				dest, err := to.locate(part.index)
				if err != nil {
					return nil, err
				}
				_, head := dest.replica(0)
				return rpc.Call(ctx, to.c.cluster.RPC, c.addr, wire.CopyChunk, &wire.CopyChunkRequest{
					ChunkAddr: c.at, Generation: from.Generation, Off: pc.off + int64(part.lo), Len: part.hi - part.lo,
					To: head, ToOff: part.off, RequestID: c.id, Token: m.Token, UnderLock: m.Guard.IsUnderLock(),
				})
			}
			err := m.apply(ctx, from.File, pc.index, []command.Range{part.inFile(to.layout.ChunkBytes)}, send)
			to.markDirty(part.index) // even a failed request may have been applied
			if err != nil {
				return part.lo, err
			}
		}
		return pc.hi - pc.lo, nil
	})
}

// chunkCall addresses one attempt of a mutation.
type chunkCall struct {
	addr string
	at   wire.ChunkAddr
	id   chunkmeta.RequestID
}

// errOutcomeUnknown is returned when a retry arrives too late for the target to determine whether
// an earlier attempt was applied.
var errOutcomeUnknown = route.Unavailable(errors.New("outcome unknown: the write may have been applied"))

// ErrSuspended, as the cause of a canceled context, lets another goroutine take over a mutation's only request. If
// the call then returns ErrSuspended, the caller must repeat it on the same [Mutation], which sends it as a retry
// under the same ID.
var ErrSuspended = errors.New("request suspended")

type suspendedRequest struct {
	id   chunkmeta.RequestID
	sent bool
}

// apply performs a chunk mutation at most once. fn sends the request to the head of chunk index of f, and its
// retries carry the same request ID. f is m's file, or the source of a copy. changed are the ranges of m's file
// that the request modifies.
func (m *Mutation) apply(
	ctx context.Context, f *File, index uint64, changed []command.Range,
	fn func(context.Context, chunkCall) (*wire.MutationReply, error),
) error {
	c := f.c

	// If a response is lost and the retry were applied again, it could undo another client's write in between, or
	// append a record twice. The head recognizes it by its ID, which must therefore also survive a suspension.
	var id chunkmeta.RequestID
	sent := false // an earlier attempt may have been applied
	if s := m.suspended.Swap(nil); s != nil {
		id = s.id
		sent = s.sent
	} else {
		id = c.requestIDs.acquire(0)
	}
	timeout := c.cluster.Timeout
	if m.Patient {
		timeout = route.Forever
	}

	err := f.callHead(ctx, index, timeout, func(ctx context.Context, node string, at wire.ChunkAddr) error {
		for {
			if m.Guard.IsFenced() {
				return wire.ErrFenced
			}
			r, err := fn(ctx, chunkCall{node, at, id})
			if err != nil {
				sent = sent || mayHaveApplied(err)
				return err
			}
			if r.SeqFloor == 0 {
				m.addOverwrites(changed, id.Client, r.Overwrite)
				return nil
			}

			// The head's history no longer reaches back to our ID, so it has refused this attempt. If an earlier
			// one may have been applied, there is no way to find out. Otherwise the ID is merely too low, as from a
			// slow clock, and it is safe to take a higher one.
			if sent {
				return errOutcomeUnknown
			}
			c.requestIDs.release(id)
			id = c.requestIDs.acquire(r.SeqFloor)
		}
	})

	// Success counts too: if another request of this mutation fails, this one may have left data past the end of
	// the file, and the caller must abort.
	if sent || err == nil {
		m.Sent.Store(true)
	}

	// A suspended request keeps its ID. Releasing it would tell the targets that no retry can come.
	if !route.IsDefinitive(err) && context.Cause(ctx) == ErrSuspended {
		m.suspended.Store(&suspendedRequest{id, sent})
		return ErrSuspended
	}
	c.requestIDs.release(id)
	return err
}

// mayHaveApplied reports whether a request with the result err may have changed a chunk. Only a redirect, or a request
// that has never left, proves that it has not.
func mayHaveApplied(err error) bool {
	return err == nil || route.Classify(err) != route.Redirect && !errors.Is(err, rpc.ErrUnavailable)
}

// requestIDs allocates the IDs with which targets deduplicate retried chunk mutations.
type requestIDs struct {
	client uint64 // random and nonzero

	mu       sync.Mutex
	last     uint64   // last sequence number; follows the clock, in nanoseconds
	skew     uint64   // nanoseconds added to the local clock to keep up with other clients' IDs
	inFlight []uint64 // sequence numbers in flight, ascending
}

func newRequestIDs() *requestIDs { return &requestIDs{client: rand.Uint64() | 1} }

// acquire returns a request ID with a sequence number above floor. The caller must release it when
// the request completes or is abandoned.
func (t *requestIDs) acquire(floor uint64) chunkmeta.RequestID {
	t.mu.Lock()
	defer t.mu.Unlock()

	// A chunk has one floor for all clients, so their numbers must be comparable, and follow the clock. If ours is
	// behind, the skew keeps later requests from being refused too.
	now := uint64(time.Now().UnixNano())
	if floor > now+t.skew {
		t.skew = floor - now
	}
	t.last = max(t.last+1, now+t.skew+1)
	t.inFlight = append(t.inFlight, t.last)
	return chunkmeta.RequestID{Client: t.client, Number: t.last, OldestPending: t.inFlight[0]}
}

func (t *requestIDs) release(used chunkmeta.RequestID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if i, ok := slices.BinarySearch(t.inFlight, used.Number); ok {
		t.inFlight = slices.Delete(t.inFlight, i, i+1)
	}
}
