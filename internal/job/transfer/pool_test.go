package transfer

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// scriptedWorker takes a fixed time per task, and ignores cancellation.
type scriptedWorker struct {
	duration time.Duration
	advances bool // pings show progress
	silent   bool // pings take as long as tasks
	steps    atomic.Int64
}

func (w *scriptedWorker) Do(_ context.Context, t Task) (Result, error) {
	if t.Op == opCopyFile || t.Op == opPing && w.silent {
		time.Sleep(w.duration)
	}
	if w.advances {
		w.steps.Add(1)
	}
	return Result{Steps: w.steps.Load()}, nil
}

func TestHungWorkers(t *testing.T) {
	for _, tt := range []struct {
		name    string
		worker  *scriptedWorker
		alone   bool
		wantErr error
		after   time.Duration
	}{
		{"slow", &scriptedWorker{duration: time.Hour, advances: true}, false, nil, time.Hour},
		{"stuck in I/O", &scriptedWorker{duration: time.Hour}, false, errWorkerLost, 10 * time.Second},
		{"paused", &scriptedWorker{duration: time.Hour, silent: true}, true, errWorkerLost, 11 * time.Second},
		{"storage stalls", &scriptedWorker{duration: time.Minute}, true, nil, time.Minute},
		{"storage hangs", &scriptedWorker{duration: time.Hour}, true, errWorkerLost, 5 * time.Minute},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := newPool(t.Context(), tasksPerWorker, new(scriptedWorker))
				p.probe(tt.worker, Task{Op: opProbe})
				if !tt.alone {
					p.probe(new(scriptedWorker), Task{Op: opProbe})
				}
				defer func() {
					p.stop()
					time.Sleep(2 * time.Hour) // the abandoned calls end
				}()
				synctest.Wait()
				start := time.Now()
				m, _ := p.acquire()
				if _, err := p.call(m, Task{Op: opCopyFile}); err != tt.wantErr || time.Since(start) != tt.after {
					t.Errorf("call = %v after %v, want %v after %v", err, time.Since(start), tt.wantErr, tt.after)
				}
				if next, err := p.acquire(); err != nil || (next == m) != (tt.wantErr == nil) {
					t.Errorf("the next task gets the same worker: %v, %v", next == m, err)
				}
			})
		})
	}
}
