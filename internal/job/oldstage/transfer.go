package oldstage

import (
	"cmp"
	"context"
	"sync"
)

const (
	batchFiles = 32      // a batch also ends once it has rangeBytes
	queueFiles = 1 << 18 // how far the walk may run ahead of the copy
	// maxPutBytes is the size above which an object is a multipart upload, which can be sent ahead of its turn.
	maxPutBytes = 1 << 20
)

// transfer is the state of one run of the engine.
type transfer struct {
	tally
	route    route // zero unless staging
	verify   bool  // see tree.verify
	batch    int   // maximum number of files in a task
	src, dst store
	pool     *pool
	journal  *journal // nil unless staging in
	pacer    *pacer   // nil without a bandwidth limit
	abort    context.CancelCauseFunc

	small, large chan *job  // queued by the walk
	turn         sync.Mutex // held by the large file whose ranges are being handed out
}

// job is a file to copy.
type job struct {
	file     entry
	compare  bool   // the destination has a file that may be equal
	etag     string // of that file, in S3
	leftover string // temporary file of an interrupted run

	// In stage-out, done gets the result, unless the transfer is aborted. The caller then publishes upload.
	done   func(outcome, error)
	upload upload
	ranges []outcome // of a large file
}

// openQueues starts to copy what is passed to enqueue. The result waits until that is done.
func (t *transfer) openQueues(ctx context.Context, capacity, workers int) (closeQueues func()) {
	t.small, t.large = make(chan *job, capacity), make(chan *job, capacity)
	var wg sync.WaitGroup
	wg.Go(func() { t.copySmallFiles(ctx) })
	for range (workers + 1) * max(t.pool.slots/2, 1) { // enough to fill all slots
		wg.Go(func() {
			for j := range t.large {
				if ctx.Err() == nil {
					o, err := t.copyLargeFile(ctx, j)
					t.finishJob(ctx, j, o, err)
				}
			}
		})
	}
	return func() {
		close(t.small)
		close(t.large)
		wg.Wait()
	}
}

func (t *transfer) finishJob(ctx context.Context, j *job, o outcome, err error) {
	switch {
	case err != nil && ctx.Err() != nil:
	case j.done != nil:
		j.done(o, err)
	case err != nil:
		t.fail(j.file, err)
	default:
		t.addFile(o)
	}
}

func (t *transfer) enqueue(j *job) {
	if t.isLarge(j.file) {
		t.large <- j
	} else {
		t.small <- j
	}
}

// isLarge includes all multipart objects, whose ETag can only be verified part by part.
func (t *transfer) isLarge(e entry) bool {
	return e.Size > rangeBytes && !e.stream || t.isFromS3() && isMultipart(e.Version) ||
		t.isToS3() && e.Size > maxPutBytes
}

func (t *transfer) isFromS3() bool { return t.route.isS3() && !t.route.Out }
func (t *transfer) isToS3() bool   { return t.route.isS3() && t.route.Out }

// failFile records a failure, unless it is merely the result of cancellation.
func (t *transfer) failFile(ctx context.Context, e entry, err error) {
	if ctx.Err() == nil {
		t.fail(e, err)
	}
}

// acquire is [pool.acquire], but aborts the transfer if no worker is left.
func (t *transfer) acquire() (*member, error) {
	m, err := t.pool.acquire()
	if err != nil {
		t.abort(err)
	}
	return m, err
}

// copySmallFiles fills each free slot with the files that are queued by then, so the first ones do
// not wait for a batch to fill.
func (t *transfer) copySmallFiles(ctx context.Context) {
	var batches sync.WaitGroup
	defer batches.Wait()
	for first := range t.small {
		m, err := t.acquire()
		if err != nil {
			continue // drain the queue, so that the walk can end
		}
		batch := []*job{first}
		for size := first.file.Size; len(t.small) > 0 && len(batch) < t.batch && size < rangeBytes; {
			j := <-t.small
			batch, size = append(batch, j), size+j.file.Size
		}
		batches.Go(func() { t.copyBatch(ctx, m, batch) })
	}
}

func (t *transfer) newPiece(j *job) piece {
	p := piece{File: j.file, Span: span{0, j.file.Size}, Temp: rawString(j.upload.temp), Reuse: j.compare}
	if j.compare {
		p.Sum = cmp.Or(j.etag, t.journal.lookup(p))
	}
	return p
}

func (t *transfer) copyBatch(ctx context.Context, m *member, batch []*job) {
	pieces := make([]piece, len(batch)) // a lost worker may still be reading the previous ones
	for i, j := range batch {
		j.upload.temp = t.dst.newTemp(j.file)
		pieces[i] = t.newPiece(j)
	}
	outcomes, err := t.pool.call(m, Task{Op: opCopyFile, Route: t.route, Pieces: pieces})
	if err != nil {
		if err == errWorkerLost {
			if m, err = t.acquire(); err == nil {
				t.copyBatch(ctx, m, batch)
			}
		}
		for _, p := range pieces {
			if ctx.Err() == nil || t.route.Out { // a canceled stage-in must not wait for the cluster
				t.dst.discard(p.File, string(p.Temp))
			}
		}
		return
	}
	t.journal.record(pieces, outcomes)
	for i, o := range outcomes {
		if o.Error == "" && !pieces[i].File.stream { // a stream is counted while it is read
			t.addBytes(pieces[i].File.Size, o.Skipped)
		}
		t.finishJob(ctx, batch[i], o, o.err())
	}
}
