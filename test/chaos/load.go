package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/volume"
)

const (
	workers   = 6                    // of each kind, spread over the clients
	hurry     = 3 * time.Millisecond // the usual pace
	impatient = 40                   // one in so many calls is given up early, so that its outcome is not known
	revisits  = 10                   // one in so many operations goes to an older object
)

// cell is a directory or a file that takes some operations before the load moves on to the next.
type cell struct {
	id   uint64
	name string
	left atomic.Int32
	hist []*history // of the directory, or of each block of the file
}

// load is what the clients of a campaign do and have seen.
type load struct {
	start  time.Time
	single bool          // there is one copy of each chunk
	pace   time.Duration // between two operations of a worker
	seq    atomic.Uint64 // numbers everything that is written
	dirs   cells
	files  cells
	full   atomic.Bool  // a disk has been full, so that changes may be refused
	dark   atomic.Bool  // all nodes have lost their power, which fsync may tell of
	still  atomic.Bool  // nobody is to begin with a block
	busy   atomic.Int32 // workers that use one

	mu     sync.Mutex
	acked  []time.Duration // when changes of names were acknowledged
	faults []error         // answers that no client may get
}

// cells hands out the places for operations.
type cells struct {
	make func(id uint64) (*cell, error)

	turn chan struct{} // holds one element while nobody uses all; a simulation's time stands still while one waits for a mutex
	all  []*cell
}

// take returns a cell that has room for one more operation: the current one or, now and then, an older one.
func (c *cells) take(r *rand.Rand) (*cell, error) {
	<-c.turn
	defer func() { c.turn <- struct{}{} }()
	if n := len(c.all); n > 0 && r.IntN(revisits) == 0 {
		if old := c.all[r.IntN(n)]; old.left.Add(-1) >= 0 {
			return old, nil
		}
	}
	// The last tenth is kept for those who come back.
	if n := len(c.all); n > 0 && c.all[n-1].left.Add(-1) >= cellOps/10 {
		return c.all[n-1], nil
	}
	next, err := c.make(uint64(len(c.all) + 1))
	if err != nil {
		return nil, err
	}
	next.left.Store(cellOps - 1)
	c.all = append(c.all, next)
	return next, nil
}

func newLoad(f *client.FS, single bool) *load {
	l := &load{start: time.Now(), single: single, pace: hurry}
	for _, c := range []*cells{&l.dirs, &l.files} {
		c.turn = make(chan struct{}, 1)
		c.turn <- struct{}{}
	}
	l.dirs.make = func(id uint64) (*cell, error) {
		c := &cell{id: id, name: fmt.Sprintf("/dir%d", id)}
		c.hist = []*history{{name: c.name}}
		return c, f.Mkdir(c.name, 0o755)
	}
	l.files.make = func(id uint64) (*cell, error) {
		c := &cell{id: id, name: fmt.Sprintf("/file%d", id)}
		for i := range blocks {
			c.hist = append(c.hist, &history{name: fmt.Sprintf("%s-%d", c.name, i)})
		}
		return c, f.WriteFile(c.name, nil, 0o644)
	}
	return l
}

func (l *load) now() time.Duration { return time.Since(l.start) }

func (l *load) fault(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.faults = append(l.faults, err)
}

// ackedSince counts the changes of names that were acknowledged after a moment.
func (l *load) ackedSince(t time.Duration) (n int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := len(l.acked) - 1; i >= 0 && l.acked[i] > t; i-- {
		n++
	}
	return n
}

// gap returns the longest time in which no change of a name was acknowledged, from one moment to another.
func (l *load) gap(from, to time.Duration) (longest time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	last := from
	for _, t := range l.acked {
		if t > from && t <= to {
			longest, last = max(longest, t-last), t
		}
	}
	return max(longest, to-last)
}

// run has the workers work until ctx ends, and returns when all have their last answers.
func (l *load) run(ctx context.Context, seed uint64, clients []*client.FS) {
	var g sync.WaitGroup
	for i := range 2 * workers {
		r := rand.New(rand.NewPCG(seed, uint64(i)))
		f := clients[i%len(clients)]
		do := l.nameWorker(i, f, r)
		if i >= workers {
			do = l.blockWorker(i, f, r)
		}
		g.Go(func() {
			for ctx.Err() == nil {
				if err := do(); errors.Is(err, syscall.ENOSPC) && l.full.Load() {
					time.Sleep(10 * time.Millisecond) // a name was refused, until another node leads; the histories must do without it
				} else if err != nil {
					l.fault(err)
				}
				time.Sleep(l.pace)
			}
		})
	}
	g.Wait()
}

// patience returns the context of one call: a few are given up soon.
func patience(r *rand.Rand) (context.Context, context.CancelFunc) {
	if r.IntN(impatient) != 0 {
		return context.WithCancel(context.Background())
	}
	return context.WithTimeout(context.Background(), time.Duration(r.IntN(20_000))*time.Microsecond)
}

func (l *load) nameWorker(id int, f *client.FS, r *rand.Rand) func() error {
	return func() error {
		c, err := l.dirs.take(r)
		if err != nil {
			return err
		}
		ctx, cancel := patience(r)
		defer cancel()
		op := randomNameOp(r, l.seq.Add(1))
		begun := l.now()
		out, err := op.do(ctx, f, c.name)
		ended := l.now()
		if err != nil {
			return err
		}
		if op.changes() && !out.unknown {
			l.mu.Lock()
			l.acked = append(l.acked, ended)
			l.mu.Unlock()
		}
		if op.changes() || !out.unknown {
			c.hist[0].add(id, op, out, begun, ended)
		}
		return nil
	}
}

func (l *load) blockWorker(id int, f *client.FS, r *rand.Rand) func() error {
	var open *client.File
	var name string
	return func() error {
		l.busy.Add(1)
		defer l.busy.Add(-1)
		if l.still.Load() {
			return nil
		}
		c, err := l.files.take(r)
		if err != nil {
			return err
		}
		if open == nil || name != c.name {
			if open != nil {
				_ = open.Close()
			}
			if open, err = f.OpenFile(c.name, os.O_RDWR, 0); err != nil {
				open = nil
				return fmt.Errorf("open of a file that is there: %w", err)
			}
			name = c.name
		}
		ctx, cancel := patience(r)
		defer cancel()
		i, op := r.IntN(blocks), blockOp{}
		if r.IntN(2) == 0 {
			op.seq = l.seq.Add(1)
		}
		begun := l.now()
		out, err := blockAt(c.id, i).do(ctx, volume.Unwrap(open), op)
		switch {
		case errors.Is(err, syscall.ESTALE): // the cluster took this client for dead
			open, out, err = nil, answer{unknown: true}, nil
		case errors.Is(err, syscall.ENOSPC) && l.full.Load() && op.seq != 0: // other copies may have it
			out, err = answer{unknown: true}, nil
		case errors.Is(err, syscall.EIO) && l.single: // a failed disk, and nobody else has the data
			out, err = answer{unknown: true}, nil
		}
		if err != nil {
			return fmt.Errorf("%s, block %d, write %d: %w", c.name, i, op.seq, err)
		}
		ended := l.now()
		if op.seq != 0 || !out.unknown {
			c.hist[i].add(id, op, out, begun, ended)
		}
		if r.IntN(20) == 0 && open != nil {
			return l.sync(ctx, open)
		}
		return nil
	}
}

func (l *load) sync(ctx context.Context, f *client.File) error {
	err := volume.Unwrap(f).Sync(ctx)
	if told := l.dark.Load() && errors.Is(err, syscall.EIO); err != nil && !told && !noAnswer(err) && !errors.Is(err, syscall.ESTALE) {
		return fmt.Errorf("sync %s: %w", f.Name(), err)
	}
	return nil
}
