package attach

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/attached"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/simulate"
)

const secret wire.AttachmentSecret = "secret"

// scriptedSource has only empty directories.
type scriptedSource struct {
	source
	list func(progress func()) error
}

func (s scriptedSource) Scan(_ context.Context, _ string, _ func(error) bool, visit func([]wire.SourceEntry)) error {
	return s.list(func() { visit(nil) })
}

func (scriptedSource) Explain(name string, err error) (errno syscall.Errno, _ string) {
	errors.As(err, &errno)
	return errno, name
}

// fixture is a simulated cluster of two nodes.
type fixture struct {
	t        *testing.T
	ctx      context.Context
	volume   *volume.Volume
	fetchers sync.WaitGroup
	warnings atomic.Int64
}

func runWithCluster(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, 2, 1, 16<<10)
		defer c.Down()
		ctx, cancel := context.WithCancel(t.Context())
		f := &fixture{t: t, ctx: ctx, volume: volume.Unwrap(c.Client())}
		defer f.volume.Close()
		defer f.fetchers.Wait()
		defer cancel()
		test(f)
	})
}

// startFetcher allows four requests at a time.
func (f *fixture) startFetcher(list func(progress func()) error) {
	fetcher := &Fetcher{
		secret: secret, source: scriptedSource{list: list}, volume: f.volume, slots: make(chan struct{}, 4),
		warn: func(string) { f.warnings.Add(1) }, warned: map[string]bool{},
	}
	f.fetchers.Go(func() { fetcher.Run(f.ctx) })
	time.Sleep(3 * time.Second) // until it has found all nodes
}

// expectListings lists that many directories at once.
func (f *fixture) expectListings(n int, want error) time.Duration {
	tree, start := &attached.Tree{Cluster: f.volume.Cluster, ID: secret.ID()}, time.Now()
	var readers sync.WaitGroup
	for i := range n {
		readers.Go(func() {
			if _, err := tree.List(f.ctx, fmt.Sprint(i)); !errors.Is(err, want) {
				f.t.Errorf("got %v, want %v", err, want)
			}
		})
	}
	readers.Wait()
	return time.Since(start)
}

func TestRequestsAreBoundedAcrossNodes(t *testing.T) {
	runWithCluster(t, func(f *fixture) {
		f.startFetcher(func(func()) error {
			time.Sleep(time.Second)
			return nil
		})
		if took := f.expectListings(20, nil); took.Round(time.Second) != 5*time.Second {
			f.t.Errorf("20 requests of 1 s took %v, four at a time", took)
		}
	})
}

func TestHungListingFailsOver(t *testing.T) {
	runWithCluster(t, func(f *fixture) {
		f.startFetcher(func(func()) error { return nil })
		f.startFetcher(func(progress func()) error {
			progress()
			<-f.t.Context().Done() // only after Run has returned
			return nil
		})
		f.expectListings(40, nil)
		if f.warnings.Load() != 1 {
			f.t.Errorf("%d warnings, want 1", f.warnings.Load())
		}
	})
}

func TestLongListingIsNoStall(t *testing.T) {
	runWithCluster(t, func(f *fixture) {
		f.startFetcher(func(progress func()) error {
			for range 3 {
				time.Sleep(stallAfter * 2 / 5)
				progress()
			}
			return nil
		})
		f.expectListings(1, nil)
		if f.warnings.Load() != 0 {
			f.t.Error("it was reported as stalled")
		}
	})
}

func TestOnlyTransientErrorsAreRetried(t *testing.T) {
	for _, tt := range []struct {
		failures  int64
		err, want error
	}{{3, syscall.EIO, nil}, {100, syscall.EIO, syscall.EIO}, {1, syscall.EACCES, syscall.EACCES}} {
		runWithCluster(t, func(f *fixture) {
			var calls atomic.Int64
			f.startFetcher(func(func()) error {
				if calls.Add(1) > tt.failures {
					return nil
				}
				return tt.err
			})
			f.expectListings(1, tt.want)
		})
	}
}
