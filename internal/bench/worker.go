package bench

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"
)

// workerRequest is a JSON line from the coordinator to a client. The first sets the location. Each
// later job is followed by Go once all clients are ready.
type workerRequest struct {
	Location *Location `json:"location,omitempty"`
	Job      *Job      `json:"job,omitempty"`
	Go       bool      `json:"go,omitempty"`
}

// workerResponse is a JSON line from a client, reporting readiness, progress, a result or an error.
type workerResponse struct {
	Ready   bool       `json:"ready,omitempty"`
	Done    int64      `json:"done,omitempty"`
	Outcome *jobResult `json:"outcome,omitempty"`
	Error   string     `json:"error,omitempty"`
}

// RunWorker is the main loop of a client process. It reads requests from in until EOF and writes
// responses to out.
func RunWorker(ctx context.Context, in io.Reader, out io.Writer) (err error) {
	w := worker{in: json.NewDecoder(in), out: json.NewEncoder(out)}
	defer func() {
		if w.fsys != nil {
			err = errors.Join(err, w.fsys.Close())
		}
	}()
	for {
		var o workerRequest
		switch err := w.in.Decode(&o); {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return fmt.Errorf("read request: %w", err)
		}
		if err := w.handleRequest(ctx, o); err != nil {
			w.sendResponse(workerResponse{Error: err.Error()})
		}
	}
}

type worker struct {
	in   *json.Decoder
	fsys fileSystem

	mu  sync.Mutex
	out *json.Encoder
}

// sendResponse writes a response. Errors are ignored: if the coordinator has exited, the next read
// fails too.
func (w *worker) sendResponse(a workerResponse) {
	w.mu.Lock()
	defer w.mu.Unlock()
	_ = w.out.Encode(a)
}

func (w *worker) handleRequest(ctx context.Context, o workerRequest) (err error) {
	switch {
	case o.Location != nil:
		if w.fsys, err = o.Location.open(ctx); err == nil {
			w.sendResponse(workerResponse{Ready: true})
		}
		return err
	case o.Job == nil || w.fsys == nil || ops[o.Job.Op] == nil:
		return errors.New("request has no valid job")
	}
	work, err := ops[o.Job.Op](ctx, w.fsys, o.Job)
	if err != nil {
		return err
	}
	w.sendResponse(workerResponse{Ready: true})
	if err := w.in.Decode(&o); err != nil || !o.Go {
		return errors.Join(errors.New("start signal not received"), err, work.finish())
	}
	var done atomic.Int64
	stop := w.reportProgress(&done)
	result, err := work.run(ctx, o.Job.Depth, &done)
	stop()
	if err == nil {
		w.sendResponse(workerResponse{Outcome: result})
	}
	return err
}

// reportProgress sends progress updates periodically until stop returns.
func (w *worker) reportProgress(done *atomic.Int64) (stop func()) {
	quit := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() {
		tick := time.NewTicker(200 * time.Millisecond)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				w.sendResponse(workerResponse{Done: done.Load()})
			case <-quit:
				return
			}
		}
	})
	return func() {
		close(quit)
		wg.Wait()
	}
}
