package writeback

import (
	"cmp"
	"context"
	"sort"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
)

const (
	// pageBytes is the unit in which buffers take memory. A single size keeps bufpool from fragmenting.
	pageBytes = 16 << 10
	// A batch is sent when it has streamBatchBytes that continue the file, or else when it is full.
	// Scattered writes wait longer, so that more of them merge or share a request.
	streamBatchBytes = 4 << 20
	maxBatchBytes    = 16 << 20
	maxBatchSpans    = 2048
)

// writeBatch is a set of buffered writes that are sent and recorded together. It is guarded by
// Buffer.mu, and immutable once sealed.
type writeBatch struct {
	pages     map[int64]*bufpool.Buffer // by file offset / pageBytes
	spans     chunkio.Spans             // the valid bytes
	base, end int64                     // file size before and after it
	appends   bool                      // it has an append, which must not be torn
	skips     bool                      // a write began past the end of the file; excludes appends
	sync      bool                      // an fsync is waiting for it alone
	done      chan struct{}             // closed when it has been recorded or discarded
}

func newWriteBatch(eof int64) *writeBatch {
	return &writeBatch{pages: map[int64]*bufpool.Buffer{}, base: eof, end: eof, done: make(chan struct{})}
}

func (b *writeBatch) bytes() int64 { return int64(len(b.pages)) * pageBytes }

// accepts reports whether a write at off can join b. No order of requests would let size recovery
// both cross holes and keep appends whole.
func (b *writeBatch) accepts(off int64, appends bool) bool {
	return !(appends && b.skips || off > b.end && b.appends)
}

// add copies p to file offset off, and returns the bytes of memory that this took.
func (b *writeBatch) add(p []byte, off int64, appends bool) int64 {
	before := b.bytes()
	b.spans.Add(off, off+int64(len(p)))
	b.appends, b.skips, b.end = b.appends || appends, b.skips || off > b.end, max(b.end, off+int64(len(p)))
	for len(p) > 0 {
		page := b.pages[off/pageBytes]
		if page == nil {
			page = bufpool.Get(pageBytes)
			b.pages[off/pageBytes] = page
		}
		n := copy(page.B[off%pageBytes:], p)
		p, off = p[n:], off+int64(n)
	}
	return b.bytes() - before
}

func (b *writeBatch) release() {
	for _, page := range b.pages {
		page.Release()
	}
}

// isStream reports whether b only continues the file.
func (b *writeBatch) isStream() bool { return len(b.spans) == 1 && b.spans[0][0] == b.base }

func (b *writeBatch) isDue() bool {
	return b.isStream() && b.end-b.base >= streamBatchBytes || b.bytes() >= maxBatchBytes ||
		len(b.spans) >= maxBatchSpans
}

func (b *writeBatch) overlaps(off, end int64) bool {
	i := sort.Search(len(b.spans), func(i int) bool { return b.spans[i][1] > off })
	return i < len(b.spans) && b.spans[i][0] < end
}

// split returns the requests for b in ascending order. Those from index grows on extend the file.
func (b *writeBatch) split(chunkBytes uint32) (all []chunkio.Write, grows int) {
	all = b.spans.Split(chunkBytes)
	for i := range all {
		for _, r := range all[i].Ranges {
			all[i].Body = b.appendData(all[i].Body, r)
		}
	}
	for grows < len(all) && all[grows].Ranges[len(all[grows].Ranges)-1].End <= b.base {
		grows++
	}
	return all, grows
}

func (b *writeBatch) appendData(body [][]byte, r command.Range) [][]byte {
	for off := r.Off; off < r.End; {
		p := b.pages[off/pageBytes].B[off%pageBytes:]
		p = p[:min(int64(len(p)), r.End-off)]
		body, off = append(body, p), off+int64(len(p))
	}
	return body
}

// send stores b so that size recovery finds no gap and no part of an append. Of the requests that
// extend the file, only one is in order, and none if b overtakes an earlier batch. That one is sent
// last if recovery could otherwise stop within an append, or has holes to cross.
func (b *writeBatch) send(ctx context.Context, m Attempt, chunkBytes uint32, overtakes bool) error {
	all, grows := b.split(chunkBytes)
	if len(all) == 1 {
		all[0].Sync, all[0].OutOfOrder = b.sync, overtakes
		return m.WriteChunk(ctx, all[0])
	}
	inOrder, deferred := grows, b.appends
	if b.end > b.base && b.spans[len(b.spans)-1][0] > b.base {
		inOrder, deferred = len(all)-1, true
	}
	deferred = deferred && len(all)-grows > 1
	group, groupCtx := errgroup.WithContext(ctx)
	group.SetLimit(chunkio.MaxPieces)
	for i := range all {
		if i == inOrder && deferred || groupCtx.Err() != nil {
			continue
		}
		all[i].OutOfOrder = overtakes || i >= grows && i != inOrder
		// A failure does not cancel the others, whose outcome would then be unknown.
		group.Go(func() error { return m.WriteChunk(ctx, all[i]) })
	}
	if err := group.Wait(); err != nil || ctx.Err() != nil {
		return cmp.Or(err, ctx.Err())
	}
	if deferred {
		return m.WriteChunk(ctx, all[inOrder])
	}
	return nil
}
