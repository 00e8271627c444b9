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

// clientGroup is the set of client processes that generate the load.
type clientGroup struct {
	procs    []*process
	progress func(phase string, done, total int64) // may be nil
}

type process struct {
	cmd    *exec.Cmd
	in     io.WriteCloser
	enc    *json.Encoder
	dec    *json.Decoder
	stderr bytes.Buffer
	done   atomic.Int64
}

// startClients starts n processes running command. Launcher prefixes such as "ssh node1" are
// assigned round-robin. The processes are killed when ctx is done.
func startClients(ctx context.Context, n int, command, launchers []string, at Location) (_ *clientGroup, err error) {
	c := &clientGroup{}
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
		p, err := startProcess(ctx, args)
		if err != nil {
			return nil, fmt.Errorf("start client %d: %w", i, err)
		}
		c.procs = append(c.procs, p)
	}
	return c, c.forEach(func(_ int, p *process) error {
		if err := p.enc.Encode(workerRequest{Location: &at}); err != nil {
			return err
		}
		_, err := p.wait()
		return err
	})
}

func startProcess(ctx context.Context, args []string) (*process, error) {
	p := &process{cmd: exec.CommandContext(ctx, args[0], args[1:]...)}
	p.cmd.Stderr = &p.stderr
	p.cmd.WaitDelay = 5 * time.Second
	in, err := p.cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	out, err := p.cmd.StdoutPipe()
	if err != nil {
		return nil, err
	}
	p.in, p.enc, p.dec = in, json.NewEncoder(in), json.NewDecoder(out)
	return p, p.cmd.Start()
}

// wait blocks until the client reports that it is ready or has finished its job.
func (p *process) wait() (*jobResult, error) {
	for {
		var a workerResponse
		if err := p.dec.Decode(&a); err != nil {
			return nil, fmt.Errorf("client process exited: %w", err)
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

func (c *clientGroup) forEach(fn func(i int, p *process) error) error {
	var g errgroup.Group
	for i, p := range c.procs {
		g.Go(func() error {
			if err := fn(i, p); err != nil {
				return fmt.Errorf("client %d: %w", i, err)
			}
			return nil
		})
	}
	return g.Wait()
}

// close stops the clients and returns the first exit error.
func (c *clientGroup) close() error {
	for _, p := range c.procs {
		_ = p.in.Close() // the process may already have exited
	}
	return c.forEach(func(_ int, p *process) error {
		if err := p.cmd.Wait(); err != nil {
			return fmt.Errorf("%w: %s", err, bytes.TrimSpace(p.stderr.Bytes()))
		}
		return nil
	})
}

// phaseStats aggregates the results of all clients for one phase.
type phaseStats struct {
	ops, bytes int64
	seconds    float64 // duration of the slowest client
	latency    *hdrhistogram.Histogram
}

// runJob runs count operations on every client. The clients start together, once all are ready.
func (c *clientGroup) runJob(phase string, job Job, count int) (*phaseStats, error) {
	job.Clients = len(c.procs)
	err := c.forEach(func(i int, p *process) error {
		clientJob := job
		clientJob.Rank = i
		p.done.Store(0)
		if err := p.enc.Encode(workerRequest{Job: &clientJob}); err != nil {
			return err
		}
		_, err := p.wait()
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("%s: %w", phase, err)
	}
	stop := c.reportProgress(phase, int64(count)*int64(len(c.procs)))
	results := make([]*jobResult, len(c.procs))
	err = c.forEach(func(i int, p *process) (err error) {
		if err := p.enc.Encode(workerRequest{Go: true}); err != nil {
			return err
		}
		results[i], err = p.wait()
		return err
	})
	stop()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", phase, err)
	}
	return mergeResults(phase, results, count)
}

// mergeResults aggregates the clients' results. It fails if any client did not complete count
// operations.
func mergeResults(phase string, results []*jobResult, count int) (*phaseStats, error) {
	t := &phaseStats{latency: newHistogram()}
	for i, r := range results {
		if r == nil || r.Ops != int64(count) {
			return nil, fmt.Errorf("%s: client %d did not complete its %d operations", phase, i, count)
		}
		h, err := hdrhistogram.Decode(r.Latency)
		if err != nil {
			return nil, fmt.Errorf("%s: decode latencies of client %d: %w", phase, i, err)
		}
		t.latency.Merge(h)
		t.ops += r.Ops
		t.bytes += r.Bytes
		t.seconds = max(t.seconds, r.Seconds)
	}
	return t, nil
}

// reportProgress calls c.progress periodically until stop returns.
func (c *clientGroup) reportProgress(phase string, all int64) (stop func()) {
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
			for _, p := range c.procs {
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
