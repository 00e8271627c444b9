package extent

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync/atomic"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/chunkstore/uring"
	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/vfs"
)

// transfer moves whole sectors between memory and a data file.
type transfer struct {
	file  *dataFile
	buf   []byte
	off   int64
	write bool
}

// driver carries out transfers.
type driver interface {
	do(list []transfer) error   // returns when all have ended, with the first error
	settleIn([]*dataFile) error // is called now and then by one goroutine
	close() error
}

// rings are the drivers that work through io_uring. Build tag giouring adds one.
var rings = map[string]func() (*uring.Ring, error){"uring": uring.New}

// driverNames returns every value for [Config.Driver].
func driverNames() []string { return append(slices.Sorted(maps.Keys(rings)), "sync") }

// newDriver returns the driver of that name, or the sync driver where the kernel refuses it.
func newDriver(name string, log *zap.Logger) driver {
	setup := rings[name]
	if setup == nil {
		return syncDriver{}
	}
	ring, err := setup()
	if err != nil {
		log.Info("no io_uring here; using pread and pwrite", zap.Error(err))
		return syncDriver{}
	}
	return &uringDriver{ring: ring}
}

// syncDriver uses one system call for each transfer, and several threads for several.
type syncDriver struct{}

const syncThreads = 16

func (syncDriver) do(list []transfer) error {
	if len(list) == 1 {
		return list[0].run()
	}
	var g errgroup.Group
	g.SetLimit(syncThreads)
	for i := range list {
		g.Go(list[i].run)
	}
	return g.Wait()
}

func (syncDriver) settleIn([]*dataFile) error { return nil }

func (syncDriver) close() error { return nil }

func (t *transfer) run() error { return t.on(t.file) }

func (t *transfer) on(f vfs.File) error {
	var err error
	if t.write {
		_, err = f.WriteAt(t.buf, t.off)
	} else if _, err = f.ReadAt(t.buf, t.off); errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	return err
}

// uringDriver hands all transfers of a caller to the kernel at once.
type uringDriver struct {
	ring  *uring.Ring
	moved atomic.Int64 // bytes

	known   int // regions of the arena
	refused error
}

func (d *uringDriver) do(list []transfer) error {
	var few [4]uring.Transfer
	batch, bytes := few[:0], 0
	for i := range list {
		t := &list[i]
		if t.file.fd < 0 {
			return syncDriver{}.do(list)
		}
		batch = append(batch, uring.Transfer{FD: t.file.fd, Buf: t.buf, Off: t.off, Write: t.write})
		bytes += len(t.buf)
	}
	d.moved.Add(int64(bytes))
	return d.ring.Do(batch)
}

func (d *uringDriver) close() error { return d.ring.Close() }

// busyBytes is what a store has moved when locking its buffers in memory pays.
const busyBytes = 1 << 30

// settleIn tells the kernel of the arena and the files once the store is busy: large transfers then take less than half of the processor's time.
// It returns an error once when the kernel refuses.
func (d *uringDriver) settleIn(files []*dataFile) error {
	if d.moved.Load() < busyBytes || d.refused != nil {
		return nil
	}
	for _, f := range files {
		if d.refused = d.ring.RegisterFile(f.fd); d.refused != nil {
			return fmt.Errorf("register files: %w", d.refused)
		}
	}
	for _, m := range bufpool.Regions()[d.known:] {
		if d.refused = d.ring.Register(m); d.refused != nil {
			return fmt.Errorf("register buffers: %w", d.refused)
		}
		d.known++
	}
	return nil
}
