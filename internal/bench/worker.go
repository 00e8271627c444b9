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

// order is a line from the benchmark to a client: the place once, then jobs, each followed by Go when all clients are ready.
type order struct {
	Place *Place `json:"place,omitempty"`
	Job   *Job   `json:"job,omitempty"`
	Go    bool   `json:"go,omitempty"`
}

// answer is a line from a client: it is ready, how far it is, or how it went.
type answer struct {
	Ready   bool     `json:"ready,omitempty"`
	Done    int64    `json:"done,omitempty"`
	Outcome *outcome `json:"outcome,omitempty"`
	Error   string   `json:"error,omitempty"`
}

// Work is a client in a process of its own. It takes orders from in until that ends, and answers on out.
func Work(ctx context.Context, in io.Reader, out io.Writer) (err error) {
	w := worker{in: json.NewDecoder(in), out: json.NewEncoder(out)}
	defer func() {
		if w.fsys != nil {
			err = errors.Join(err, w.fsys.Close())
		}
	}()
	for {
		var o order
		switch err := w.in.Decode(&o); {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return fmt.Errorf("read an order: %w", err)
		}
		if err := w.follow(ctx, o); err != nil {
			w.say(answer{Error: err.Error()})
		}
	}
}

type worker struct {
	in   *json.Decoder
	fsys files

	mu  sync.Mutex
	out *json.Encoder
}

// say answers. When nobody listens any more, reading the next order fails too.
func (w *worker) say(a answer) {
	w.mu.Lock()
	defer w.mu.Unlock()
	_ = w.out.Encode(a)
}

func (w *worker) follow(ctx context.Context, o order) (err error) {
	switch {
	case o.Place != nil:
		if w.fsys, err = o.Place.open(ctx); err == nil {
			w.say(answer{Ready: true})
		}
		return err
	case o.Job == nil || w.fsys == nil || ops[o.Job.Op] == nil:
		return errors.New("an order without a known job")
	}
	work, err := ops[o.Job.Op](ctx, w.fsys, o.Job)
	if err != nil {
		return err
	}
	w.say(answer{Ready: true})
	if err := w.in.Decode(&o); err != nil || !o.Go {
		return errors.Join(errors.New("not told to go"), err, work.finish())
	}
	var done atomic.Int64
	stop := w.tell(&done)
	result, err := work.run(ctx, o.Job.Depth, &done)
	stop()
	if err == nil {
		w.say(answer{Outcome: result})
	}
	return err
}

// tell says now and then how far the work is, until stop has returned.
func (w *worker) tell(done *atomic.Int64) (stop func()) {
	quit := make(chan struct{})
	var ended sync.WaitGroup
	ended.Go(func() {
		tick := time.NewTicker(200 * time.Millisecond)
		defer tick.Stop()
		for {
			select {
			case <-tick.C:
				w.say(answer{Done: done.Load()})
			case <-quit:
				return
			}
		}
	})
	return func() {
		close(quit)
		ended.Wait()
	}
}
