package bench

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"
)

// progressInterval is short enough for a progress bar, and long enough not to affect the measurement.
const progressInterval = 200 * time.Millisecond

// workerResponse is a JSON line from a client, reporting readiness, progress, a result or an error.
type workerResponse struct {
	Ready   bool       `json:"ready,omitempty"`
	Done    int64      `json:"done,omitempty"`
	Outcome *jobResult `json:"outcome,omitempty"`
	Error   string     `json:"error,omitempty"`
}

// RunWorker is the main loop of a client process. It reads JSON values from in until EOF: a [Location],
// and then each [Job], followed by a start signal once all clients are ready. It answers each on out.
func RunWorker(ctx context.Context, in io.Reader, out io.Writer) error {
	w := worker{json.NewDecoder(in), json.NewEncoder(out)}
	var at Location
	if err := w.in.Decode(&at); err != nil {
		return fmt.Errorf("read location: %w", err)
	}
	fsys, err := at.open(ctx, true)
	if err != nil {
		return w.out.Encode(workerResponse{Error: err.Error()})
	}
	w.send(workerResponse{Ready: true})
	for w.in.More() {
		if err := w.runJob(ctx, fsys); err != nil {
			w.send(workerResponse{Error: err.Error()})
			break
		}
	}
	return fsys.Close()
}

type worker struct {
	in  *json.Decoder
	out *json.Encoder
}

// send writes a response. Errors are ignored: if the coordinator has exited, the next read fails too.
func (w worker) send(r workerResponse) { _ = w.out.Encode(r) }

// runJob reads and runs one job, and reports its progress periodically.
func (w worker) runJob(ctx context.Context, fsys fileSystem) error {
	var job Job
	if err := w.in.Decode(&job); err != nil {
		return fmt.Errorf("read job: %w", err)
	}
	work, err := job.prepare(fsys)
	if err != nil {
		return err
	}

	// The coordinator starts all clients together. If another has failed to prepare, our input ends instead, and
	// the file that prepare has opened must still be closed.
	w.send(workerResponse{Ready: true})
	if err := w.in.Decode(&struct{}{}); err != nil {
		return errors.Join(fmt.Errorf("read start signal: %w", err), work.finish())
	}

	// The operations only increment a counter, and this goroutine does all the sending. So a slow pipe cannot delay
	// what is being timed, and the encoder needs no lock.
	var done atomic.Int64
	ended := make(chan *jobResult) // err is set before the send
	go func() {
		var result *jobResult
		before := countOffloaded(fsys)
		result, err = work.run(ctx, job.Depth, &done)
		if err == nil {
			result.Offloaded = countOffloaded(fsys) - before

			// Closes are committed in the background, and each commit makes this client reject what the nodes have
			// cached. The next phase would otherwise pay for that, at a random moment.
			err = flushCloses(ctx, fsys)
		}
		if err != nil {
			result = nil
		}
		ended <- result
	}()
	for {
		select {
		case <-time.After(progressInterval):
			w.send(workerResponse{Done: done.Load()})
		case result := <-ended:
			// After a failure the result is nil. The coordinator takes this for progress, and reads on to the error
			// that our caller sends.
			w.send(workerResponse{Done: done.Load(), Outcome: result})
			return err
		}
	}
}
