package main

import (
	"context"
	"fmt"
	"math"
	"sync/atomic"
	"time"

	"github.com/schollz/progressbar/v3"
)

// startProgress displays a progress bar for done until stop is called. The bar appears after one
// second, and only on a terminal. total runs concurrently and returns the expected number of bytes,
// or 0 if unknown. If total is nil, done counts files instead of bytes.
func (a *app) startProgress(ctx context.Context, label string, done *atomic.Int64, total func(context.Context) int64) (stop func()) {
	if !isTerminal(a.errs) {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		select {
		case <-ctx.Done():
		case <-time.After(time.Second):
			a.drawProgress(ctx, label, done, total)
		}
	}()
	return func() {
		cancel()
		<-ended
	}
}

func (a *app) drawProgress(ctx context.Context, label string, done *atomic.Int64, total func(context.Context) int64) {
	bar := progressbar.NewOptions64(-1,
		progressbar.OptionSetWriter(a.errs),
		progressbar.OptionSetDescription(label),
		progressbar.OptionSetItsString("files"),
		progressbar.OptionShowCount(),
		progressbar.OptionShowBytes(total != nil),
		progressbar.OptionUseIECUnits(true),
		progressbar.OptionSetWidth(20),
		progressbar.OptionSetSpinnerChangeInterval(0), // disable background redraws
	)
	totalCh, limit := make(chan int64, 1), int64(math.MaxInt64)
	if total != nil {
		go func() { totalCh <- total(ctx) }()
	}
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			a.mu.Lock()
			defer a.mu.Unlock()
			a.progressShown = false
			_ = bar.Clear()
			return
		case n := <-totalCh:
			if n > 0 {
				limit = n
				bar.ChangeMax64(n)
			}
		case <-tick.C:
			a.mu.Lock()
			a.progressShown = true
			_ = bar.Set64(min(done.Load(), limit-1)) // reaching the total would finish the bar
			a.mu.Unlock()
		}
	}
}

// pollProgress calls poll until it reports completion or fails, and shows the latest status line if
// stderr is a terminal.
func (a *app) pollProgress(ctx context.Context, poll func() (line string, done bool, err error)) error {
	show := isTerminal(a.errs)
	if show {
		defer fmt.Fprint(a.errs, "\r\x1b[K")
	}
	for {
		line, done, err := poll()
		if err != nil || done {
			return err
		}
		if show {
			fmt.Fprintf(a.errs, "\r\x1b[K%s", line)
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(100 * time.Millisecond):
		}
	}
}
