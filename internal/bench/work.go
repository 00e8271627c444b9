package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync/atomic"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/bufpool"
)

// Job is one client's part of a phase.
type Job struct {
	Op      string `json:"op"` // of ops
	Rank    int    `json:"rank"`
	Clients int    `json:"clients"`
	Stride  int    `json:"stride"`
	Depth   int    `json:"depth"` // operations under way at the same time
	Dir     string `json:"dir"`   // within the place
	Seed    uint64 `json:"seed"`
	Data    Shape  `json:"data"`
	Latest  int    `json:"latest"` // generation of the data
	Mixed   bool   `json:"mixed"`  // a part of the data was written anew by mixData since then
	Fsync   bool   `json:"fsync"`  // written data survives a loss of power when the phase ends
	Tree    Tree   `json:"tree"`
}

// work is a job made ready: count operations, which may be done in any order and at the same time. Only do is timed for the latencies.
type work struct {
	count  int
	buffer int // bytes that each operation gets to work with
	before func(i int, p []byte)
	do     func(i int, p []byte) (bytes int64, err error)
	after  func(i int, p []byte) error
	end    func() error // belongs to the measured time
}

var ops = map[string]func(context.Context, files, *Job) (*work, error){
	"write_data": writeData, "read_data": readData, "mix_data": mixData,
	"mkdir": makeDirs, "create": createFiles, "stat": statFiles, "read": readFiles, "remove": removeFiles,
}

// outcome is what a client measured.
type outcome struct {
	Ops     int64   `json:"ops"`
	Bytes   int64   `json:"bytes"`
	Seconds float64 `json:"seconds"`
	Latency []byte  `json:"latency"` // encoded histogram of nanoseconds
}

const longest = int64(10 * time.Minute)

func newHistogram() *hdrhistogram.Histogram { return hdrhistogram.New(1000, longest, 2) }

// run does the work with depth operations at a time, and counts them in done.
func (w *work) run(ctx context.Context, depth int, done *atomic.Int64) (*outcome, error) {
	var next, bytes atomic.Int64
	times := newHistogram()
	all := make([]*hdrhistogram.Histogram, depth)
	g, ctx := errgroup.WithContext(ctx)
	start := time.Now()
	for d := range all {
		all[d] = newHistogram()
		g.Go(func() error {
			buf := bufpool.Get(w.buffer)
			defer buf.Release()
			for ctx.Err() == nil {
				i := int(next.Add(1)) - 1
				if i >= w.count {
					return nil
				}
				n, err := w.one(i, buf.B, all[d])
				if err != nil {
					return err
				}
				bytes.Add(n)
				done.Add(1)
			}
			return ctx.Err()
		})
	}
	if err := errors.Join(g.Wait(), w.finish()); err != nil {
		return nil, err
	}
	o := &outcome{Ops: int64(w.count), Bytes: bytes.Load(), Seconds: time.Since(start).Seconds()}
	for _, h := range all {
		times.Merge(h)
	}
	var err error
	o.Latency, err = times.Encode(hdrhistogram.V2CompressedEncodingCookieBase)
	return o, err
}

func (w *work) finish() error {
	if w.end == nil {
		return nil
	}
	return w.end()
}

// one does operation i.
func (w *work) one(i int, p []byte, times *hdrhistogram.Histogram) (int64, error) {
	if w.before != nil {
		w.before(i, p)
	}
	start := time.Now()
	n, err := w.do(i, p)
	took := time.Since(start)
	if err == nil && w.after != nil {
		err = w.after(i, p)
	}
	if err != nil {
		return n, err
	}
	return n, times.RecordValue(min(int64(took), longest))
}

func dataFile(dir string, n int) string { return fmt.Sprintf("%s/data.%d", dir, n) }

// order returns the order of a client's transfers.
func (j *Job) order() func(int) int {
	if !j.Data.Random {
		return func(i int) int { return i }
	}
	return newShuffle(j.Data.transfers(), j.Seed^uint64(j.Rank)).at
}

func writeData(_ context.Context, fsys files, j *Job) (*work, error) {
	n := j.Data.file(j.Rank)
	f, err := fsys.OpenFile(dataFile(j.Dir, n), os.O_WRONLY|os.O_CREATE, 0o644)
	if err != nil {
		return nil, err
	}
	c, order := contentOf(j.Seed, n, j.Latest), j.order()
	at := func(i int) int64 { return j.Data.offset(order(i), j.Rank, j.Clients) }
	return &work{
		count: j.Data.transfers(), buffer: int(j.Data.Transfer),
		before: func(i int, p []byte) { c.fill(p, at(i)) },
		do: func(i int, p []byte) (int64, error) {
			n, err := f.WriteAt(p, at(i))
			return int64(n), err
		},
		end: func() error {
			if j.Fsync {
				err = f.Sync()
			}
			return errors.Join(err, f.Close())
		},
	}, nil
}

// readData reads what another client has written, so that no cache on the writer's side helps.
func readData(_ context.Context, fsys files, j *Job) (*work, error) {
	writer := j.other()
	n := j.Data.file(writer)
	name := dataFile(j.Dir, n)
	f, err := fsys.OpenFile(name, os.O_RDONLY, 0)
	if err != nil {
		return nil, err
	}
	c, order := contentOf(j.Seed, n, j.Latest), j.order()
	at := func(i int) int64 { return j.Data.offset(order(i), writer, j.Clients) }
	return &work{
		count: j.Data.transfers(), buffer: int(j.Data.Transfer),
		do: func(i int, p []byte) (int64, error) {
			n, err := f.ReadAt(p, at(i))
			if err == io.EOF && n < len(p) {
				err = fmt.Errorf("%s ends at byte %d, within what was written", name, at(i)+int64(n))
			} else if err == io.EOF {
				err = nil
			}
			return int64(n), err
		},
		after: func(i int, p []byte) error {
			if j.Mixed && j.renews(at(i)) {
				return contentOf(j.Seed, n, j.Latest+1).check(name, p, at(i))
			}
			return c.check(name, p, at(i))
		},
		end: f.Close,
	}, nil
}

// renews reports whether mixData writes at off, which it does at three of ten places, and does not read.
func (j *Job) renews(off int64) bool { return mix(j.Seed^uint64(off))%10 < 3 }

// mixData reads and writes in one random order, each place once.
func mixData(_ context.Context, fsys files, j *Job) (*work, error) {
	n := j.Data.file(j.Rank)
	name := dataFile(j.Dir, n)
	f, err := fsys.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		return nil, err
	}
	old, fresh, order := contentOf(j.Seed, n, j.Latest), contentOf(j.Seed, n, j.Latest+1), j.order()
	at := func(i int) int64 { return j.Data.offset(order(i), j.Rank, j.Clients) }
	return &work{
		count: j.Data.transfers(), buffer: int(j.Data.Transfer),
		before: func(i int, p []byte) {
			if j.renews(at(i)) {
				fresh.fill(p, at(i))
			}
		},
		do: func(i int, p []byte) (int64, error) {
			move := f.ReadAt
			if j.renews(at(i)) {
				move = f.WriteAt
			}
			n, err := move(p, at(i))
			if n == len(p) && err == io.EOF {
				err = nil
			}
			return int64(n), err
		},
		after: func(i int, p []byte) error {
			if j.renews(at(i)) {
				return nil
			}
			return old.check(name, p, at(i))
		},
		end: func() error {
			if j.Fsync {
				err = f.Sync()
			}
			return errors.Join(err, f.Close())
		},
	}, nil
}
