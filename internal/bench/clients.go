package bench

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"strings"
	"sync/atomic"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
	"golang.org/x/sync/errgroup"
)

// clients are the processes that do the work.
type clients struct {
	all      []*process
	progress func(phase string, done, total int64) // may be nil
}

type process struct {
	cmd  *exec.Cmd
	in   io.WriteCloser
	say  *json.Encoder
	hear *json.Decoder
	errs bytes.Buffer
	done atomic.Int64
}

// startClients starts n processes with command, each behind one of the launchers in turn, such as "ssh node1". They end when ctx does.
func startClients(ctx context.Context, n int, command, launchers []string, at Place) (_ *clients, err error) {
	c := &clients{}
	defer func() {
		if err != nil {
			err = errors.Join(err, c.close())
		}
	}()
	for i := range n {
		args := command
		if len(launchers) > 0 {
			args = append(strings.Fields(launchers[i%len(launchers)]), command...)
		}
		p, err := start(ctx, args)
		if err != nil {
			return nil, fmt.Errorf("start client %d: %w", i, err)
		}
		c.all = append(c.all, p)
	}
	return c, c.each(func(_ int, p *process) error {
		if err := p.say.Encode(order{Place: &at}); err != nil {
			return err
		}
		_, err := p.wait()
		return err
	})
}

func start(ctx context.Context, args []string) (*process, error) {
	p := &process{cmd: exec.CommandContext(ctx, args[0], args[1:]...)}
	p.cmd.Stderr = &p.errs
	p.cmd.WaitDelay = 5 * time.Second
	in, err := p.cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	out, err := p.cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	p.in, p.say, p.hear = in, json.NewEncoder(in), json.NewDecoder(out)
	return p, p.cmd.Start()
}

// wait returns when the client is ready or has done its work.
func (p *process) wait() (*outcome, error) {
	for {
		var a answer
		if err := p.hear.Decode(&a); err != nil {
			return nil, fmt.Errorf("the client has ended: %w", err)
		}
		switch {
		case a.Error != "":
			return nil, errors.New(a.Error)
		case a.Ready || a.Outcome != nil:
			return a.Outcome, nil
		}
		p.done.Store(a.Done)
	}
}

func (c *clients) each(fn func(i int, p *process) error) error {
	var g errgroup.Group
	for i, p := range c.all {
		g.Go(func() error {
			if err := fn(i, p); err != nil {
				return fmt.Errorf("client %d: %w", i, err)
			}
			return nil
		})
	}
	return g.Wait()
}

// close ends the clients and returns what went wrong with them.
func (c *clients) close() error {
	for _, p := range c.all {
		_ = p.in.Close() // it may have ended
	}
	return c.each(func(_ int, p *process) error {
		if err := p.cmd.Wait(); err != nil {
			return fmt.Errorf("%w: %s", err, bytes.TrimSpace(p.errs.Bytes()))
		}
		return nil
	})
}

// total is what all clients did in a phase.
type total struct {
	ops, bytes int64
	seconds    float64 // until the last had ended
	latency    *hdrhistogram.Histogram
}

// run has all clients do their part of a job of count operations each, starting together when all are ready.
func (c *clients) run(phase string, job Job, count int) (*total, error) {
	job.Clients = len(c.all)
	err := c.each(func(i int, p *process) error {
		mine := job
		mine.Rank = i
		p.done.Store(0)
		if err := p.say.Encode(order{Job: &mine}); err != nil {
			return err
		}
		_, err := p.wait()
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("%s: %w", phase, err)
	}
	stop := c.show(phase, int64(count)*int64(len(c.all)))
	results := make([]*outcome, len(c.all))
	err = c.each(func(i int, p *process) (err error) {
		if err := p.say.Encode(order{Go: true}); err != nil {
			return err
		}
		results[i], err = p.wait()
		return err
	})
	stop()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", phase, err)
	}
	return sum(phase, results, count)
}

// sum adds up what the clients measured. A client that did less than it was to do spoils the run.
func sum(phase string, results []*outcome, count int) (*total, error) {
	t := &total{latency: newHistogram()}
	for i, r := range results {
		if r == nil || r.Ops != int64(count) {
			return nil, fmt.Errorf("%s: client %d did not do its %d operations", phase, i, count)
		}
		h, err := hdrhistogram.Decode(r.Latency)
		if err != nil {
			return nil, fmt.Errorf("%s: latencies of client %d: %w", phase, i, err)
		}
		t.latency.Merge(h)
		t.ops += r.Ops
		t.bytes += r.Bytes
		t.seconds = max(t.seconds, r.Seconds)
	}
	return t, nil
}

// show reports progress until stop has returned.
func (c *clients) show(phase string, all int64) (stop func()) {
	if c.progress == nil {
		return func() {}
	}
	quit, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		tick := time.NewTicker(200 * time.Millisecond)
		defer tick.Stop()
		for {
			var done int64
			for _, p := range c.all {
				done += p.done.Load()
			}
			c.progress(phase, done, all)
			select {
			case <-tick.C:
			case <-quit:
				return
			}
		}
	}()
	return func() {
		close(quit)
		<-ended
	}
}
