package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/bufpool"
)

// Limit is what the machine itself can do.
type Limit struct {
	Name  string  `json:"name"`
	Value float64 `json:"value"`
	Unit  string  `json:"unit"`
	By    string  `json:"by"` // how it was measured
}

// Units of figures.
const (
	MiBps  = "MiB/s"
	Persec = "1/s"
)

// Names of limits.
const (
	MemoryCopy  = "memory_copy"
	DiskWrite   = "disk_write"
	DiskRead    = "disk_read"
	DiskWrite4K = "disk_write_4k"
	DiskRead4K  = "disk_read_4k"
	DiskSync    = "disk_fsync"
	TCP         = "tcp"
	TCP4K       = "tcp_4k"
)

// Limits measures what a machine can do. Its zero value is not of use: Dir is required.
type Limits struct {
	Dir   string            // on the disk to measure
	Bytes int64             // of the file that is written there; 0 means 256 MiB
	Time  time.Duration     // of each measurement that does not move a set number of bytes; 0 means 300 ms
	Begin func(name string) // told what is measured next; may be nil
}

const (
	large      = 4 << 20
	largeDepth = 16
	smallDepth = 32
	tries      = 3 // the best counts: whatever else the machine does only makes it slower
)

func (l Limits) withDefaults() Limits {
	if l.Bytes == 0 {
		l.Bytes = 256 << 20
	}
	l.Bytes = max(l.Bytes/large, 1) * large
	if l.Time == 0 {
		l.Time = 300 * time.Millisecond
	}
	if l.Begin == nil {
		l.Begin = func(string) {}
	}
	return l
}

// Measure takes the named limits, or all there are and those by fio, if that is installed, when no name is given.
func (l Limits) Measure(ctx context.Context, names ...string) (found []Limit, err error) {
	l = l.withDefaults()
	all := len(names) == 0
	if all {
		names = []string{MemoryCopy, DiskWrite, DiskRead, DiskWrite4K, DiskRead4K, DiskSync, TCP, TCP4K}
	}
	d := disk{Limits: l}
	defer func() { err = errors.Join(err, d.close()) }()
	ways := map[string]func(context.Context) (Limit, error){
		MemoryCopy: l.memory, TCP: l.tcp, TCP4K: l.tcp4K,
		DiskWrite: d.write, DiskRead: d.read, DiskWrite4K: d.write4K, DiskRead4K: d.read4K, DiskSync: d.sync,
	}
	for _, name := range names {
		l.Begin(name)
		var best Limit
		for range tries {
			got, err := ways[name](ctx)
			if err != nil {
				return nil, fmt.Errorf("measure %s: %w", name, err)
			}
			if got.Value > best.Value {
				best = got
			}
		}
		best.Name = name
		found = append(found, best)
	}
	if !all {
		return found, nil
	}
	more, err := l.byFio(ctx)
	return append(found, more...), err
}

// crowd has n goroutines call fn until it is told that time is over, and returns the calls per second.
func (l Limits) crowd(ctx context.Context, n int, fn func(worker, call int) error) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, l.Time)
	defer cancel()
	var calls atomic.Int64
	var g errgroup.Group
	start := time.Now()
	for w := range n {
		g.Go(func() error {
			for i := 0; ctx.Err() == nil; i++ {
				if err := fn(w, i); err != nil {
					return err
				}
				calls.Add(1)
			}
			return nil
		})
	}
	err := g.Wait()
	if errors.Is(ctx.Err(), context.Canceled) {
		err = errors.Join(err, ctx.Err())
	}
	return float64(calls.Load()) / time.Since(start).Seconds(), err
}

// memory copies pieces of 4 MiB out of more than processors' caches hold.
func (l Limits) memory(ctx context.Context) (Limit, error) {
	const pieces = 16
	n := runtime.GOMAXPROCS(0)
	bufs := make([]*bufpool.Buffer, n)
	for i := range bufs {
		bufs[i] = bufpool.Get(pieces * large)
		defer bufs[i].Release()
		clear(bufs[i].B) // the first touch of memory costs more than a copy
	}
	rate, err := l.crowd(ctx, n, func(w, i int) error {
		from, to := i%pieces*large, (i+pieces/2)%pieces*large
		copy(bufs[w].B[to:to+large], bufs[w].B[from:from+large])
		return nil
	})
	return Limit{Value: rate * large / (1 << 20), Unit: MiBps, By: fmt.Sprintf("copies of 4 MiB on %d processors", n)}, err
}

// disk is a file past the kernel's cache.
type disk struct {
	Limits
	f *os.File
}

func (d *disk) close() error {
	if d.f == nil {
		return nil
	}
	return d.f.Close()
}

// open makes the file, whose name goes at once, and writes all of it.
func (d *disk) open(ctx context.Context) error {
	if d.f != nil {
		return nil
	}
	name := filepath.Join(d.Dir, fmt.Sprintf(".benchfs-limit-%d", os.Getpid()))
	f, err := os.OpenFile(name, os.O_RDWR|os.O_CREATE|os.O_EXCL|unix.O_DIRECT, 0o600)
	if err != nil {
		return err
	}
	d.f = f
	if err := os.Remove(name); err != nil {
		return err
	}
	_, err = d.pass(ctx, f.WriteAt)
	return err
}

// pass moves the whole file once, in pieces of 4 MiB, and returns bytes per second.
func (d *disk) pass(ctx context.Context, move func(p []byte, off int64) (int, error)) (float64, error) {
	var next atomic.Int64
	g, ctx := errgroup.WithContext(ctx)
	bufs := make([]*bufpool.Buffer, largeDepth)
	for i := range bufs {
		bufs[i] = bufpool.Get(large)
		defer bufs[i].Release()
		contentOf(1, i, 0).fill(bufs[i].B, 0)
	}
	start := time.Now()
	for _, b := range bufs {
		g.Go(func() error {
			for ctx.Err() == nil {
				off := (next.Add(1) - 1) * large
				if off >= d.Bytes {
					return nil
				}
				if _, err := move(b.B, off); err != nil {
					return err
				}
			}
			return ctx.Err()
		})
	}
	err := g.Wait()
	if err == nil {
		err = unix.Fdatasync(int(d.f.Fd()))
	}
	return float64(d.Bytes) / time.Since(start).Seconds(), err
}

func (d *disk) write(ctx context.Context) (Limit, error) {
	if err := d.open(ctx); err != nil {
		return Limit{}, err
	}
	rate, err := d.pass(ctx, d.f.WriteAt)
	return Limit{Value: rate / (1 << 20), Unit: MiBps, By: "O_DIRECT, 4 MiB, depth 16, fdatasync at the end"}, err
}

func (d *disk) read(ctx context.Context) (Limit, error) {
	if err := d.open(ctx); err != nil {
		return Limit{}, err
	}
	rate, err := d.pass(ctx, d.f.ReadAt)
	return Limit{Value: rate / (1 << 20), Unit: MiBps, By: "O_DIRECT, 4 MiB, depth 16"}, err
}

func (d *disk) small(ctx context.Context, move func(p []byte, off int64) (int, error)) (Limit, error) {
	if err := d.open(ctx); err != nil {
		return Limit{}, err
	}
	bufs := make([]*bufpool.Buffer, smallDepth)
	for i := range bufs {
		bufs[i] = bufpool.Get(unit)
		defer bufs[i].Release()
		contentOf(1, i, 0).fill(bufs[i].B, 0)
	}
	places := uint64(d.Bytes / unit)
	rate, err := d.crowd(ctx, smallDepth, func(w, i int) error {
		_, err := move(bufs[w].B, int64(mix(uint64(w)<<32|uint64(i))%places)*unit)
		return err
	})
	return Limit{Value: rate, Unit: Persec, By: "O_DIRECT, 4 KiB at random, depth 32"}, err
}

func (d *disk) write4K(ctx context.Context) (Limit, error) {
	return d.small(ctx, func(p []byte, off int64) (int, error) { return d.f.WriteAt(p, off) })
}

func (d *disk) read4K(ctx context.Context) (Limit, error) {
	return d.small(ctx, func(p []byte, off int64) (int, error) { return d.f.ReadAt(p, off) })
}

// sync overwrites one block after the other and has each survive a loss of power.
func (d *disk) sync(ctx context.Context) (Limit, error) {
	if err := d.open(ctx); err != nil {
		return Limit{}, err
	}
	b := bufpool.Get(unit)
	defer b.Release()
	clear(b.B)
	rate, err := d.crowd(ctx, 1, func(_, i int) error {
		if _, err := d.f.WriteAt(b.B, int64(i)*unit%d.Bytes); err != nil {
			return err
		}
		return unix.Fdatasync(int(d.f.Fd()))
	})
	return Limit{Value: rate, Unit: Persec, By: "4 KiB and fdatasync, one at a time"}, err
}

// line is a connection over the loopback interface.
type line struct{ near, far net.Conn }

func dialSelf() (l line, err error) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return l, err
	}
	defer ln.Close()
	if l.near, err = net.Dial("tcp", ln.Addr().String()); err != nil {
		return l, err
	}
	l.far, err = ln.Accept()
	return l, err
}

// tcp sends as fast as another goroutine receives.
func (l Limits) tcp(ctx context.Context) (Limit, error) {
	const lines = 2
	var g errgroup.Group
	var ends [lines]line
	var bufs [lines]*bufpool.Buffer
	for i := range ends {
		var err error
		if ends[i], err = dialSelf(); err != nil {
			return Limit{}, err
		}
		in := bufpool.Get(large)
		bufs[i] = bufpool.Get(large)
		defer bufs[i].Release()
		clear(bufs[i].B)
		g.Go(func() error {
			defer in.Release()
			defer ends[i].far.Close()
			for {
				if _, err := io.ReadFull(ends[i].far, in.B); err != nil {
					return nil // the sender has enough
				}
			}
		})
	}
	rate, err := l.crowd(ctx, lines, func(w, _ int) error {
		_, err := ends[w].near.Write(bufs[w].B)
		return err
	})
	for _, e := range ends {
		err = errors.Join(err, e.near.Close())
	}
	return Limit{Value: rate * large / (1 << 20), Unit: MiBps, By: "2 connections over loopback, 4 MiB writes"}, errors.Join(err, g.Wait())
}

// tcp4K asks for 4 KiB with 32 bytes.
func (l Limits) tcp4K(ctx context.Context) (Limit, error) {
	var g errgroup.Group
	var ends [smallDepth]line
	var bufs [smallDepth][unit]byte
	for i := range ends {
		var err error
		if ends[i], err = dialSelf(); err != nil {
			return Limit{}, err
		}
		g.Go(func() error {
			defer ends[i].far.Close()
			var p [unit]byte
			for {
				if _, err := io.ReadFull(ends[i].far, p[:32]); err != nil {
					return nil // the asker has enough
				}
				if _, err := ends[i].far.Write(p[:]); err != nil {
					return err
				}
			}
		})
	}
	rate, err := l.crowd(ctx, smallDepth, func(w, _ int) error {
		if _, err := ends[w].near.Write(bufs[w][:32]); err != nil {
			return err
		}
		_, err := io.ReadFull(ends[w].near, bufs[w][:])
		return err
	})
	for _, e := range ends {
		err = errors.Join(err, e.near.Close())
	}
	return Limit{Value: rate, Unit: Persec, By: "4 KiB answers to 32 bytes over loopback, 32 connections"}, errors.Join(err, g.Wait())
}
