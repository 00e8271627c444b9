package attach

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/job/attach/spool"
	"github.com/benchfs/benchfs/internal/volume/attached"
	"github.com/benchfs/benchfs/rpc/wire"
)

const shuffledEntries = 2*spool.RunEntries + 77

// shuffledSource lists the same names in another order each time, and throttles near the end of each scan.
type shuffledSource struct {
	scriptedSource
	scans atomic.Uint64
}

func (s *shuffledSource) Scan(
	_ context.Context, _ string, retry func(error) bool, visit func([]wire.SourceEntry),
) error {
	r := rand.New(rand.NewPCG(s.scans.Add(1), 0))
	for numbers := range slices.Chunk(r.Perm(shuffledEntries), 1000) {
		if len(numbers) < 1000 && !retry(syscall.EIO) {
			return syscall.EIO
		}
		var page []wire.SourceEntry
		for _, i := range numbers {
			page = append(page, wire.SourceEntry{Name: fmt.Sprintf("%06d", i)})
		}
		visit(page)
	}
	return nil
}

func TestPagedListingSurvivesFaults(t *testing.T) {
	for seed, fault := range []string{"fetcher dies", "fetchers join", "node dies", "disks fill"} {
		runWithCluster(t, func(f *fixture) {
			s := &shuffledSource{}
			stop := f.startFetcherOf(s)
			faultAt := rand.New(rand.NewPCG(uint64(seed), 0)).IntN(shuffledEntries / 2)
			wantScans := uint64(1)
			n := 0
			tree := &attached.Tree{Cluster: f.volume.Cluster, ID: secret.ID()}
			for e, err := range tree.Entries(f.ctx, ".") {
				if err != nil || e.Name != fmt.Sprintf("%06d", n) {
					f.t.Fatalf("%s: entry %d is %v, %v", fault, n, e, err)
				}
				n++
				if n != faultAt {
					continue
				}
				for range 3 {
					f.startFetcherOf(s)
				}
				switch fault {
				case "fetcher dies":
					stop()
					wantScans++
				case "node dies":
					f.cluster.Nodes[1].Stop()
				case "disks fill":
					for _, node := range f.cluster.Nodes {
						node.FillDisk()
					}
				}
			}
			if n != shuffledEntries || s.scans.Load() != wantScans {
				f.t.Errorf("%s: %d entries from %d scans, want %d from %d",
					fault, n, s.scans.Load(), shuffledEntries, wantScans)
			}
		})
	}
}

func TestSourceStallsCallsLikeALostNode(t *testing.T) {
	for _, tt := range []struct {
		name      string
		lasts     time.Duration
		err, want error // without err, the source hangs
		waits     time.Duration
		warnings  int64
	}{
		{"one failure", time.Second / 2, syscall.EIO, nil, 0, 0},
		{"bad minute", time.Minute, syscall.EIO, nil, time.Minute, 2},
		{"long outage", time.Hour, syscall.EIO, attached.ErrUnavailable, timeout, 1},
		{"hang", time.Hour, nil, syscall.EIO, timeout + 20*time.Second, 1},
		{"denied", time.Hour, syscall.EACCES, syscall.EACCES, 0, 10},
	} {
		runWithCluster(t, func(f *fixture) {
			var end atomic.Pointer[time.Time]
			f.startFetcher(func(func()) error {
				if time.Now().After(*end.Load()) {
					return nil
				} else if tt.err == nil {
					<-f.ctx.Done()
				}
				return tt.err
			})
			end.Store(new(time.Now().Add(tt.lasts)))
			took := f.expectListings(10, tt.want)
			if took < tt.waits || took > tt.waits+3*time.Second || f.warnings.Load() != tt.warnings {
				f.t.Errorf("%s: waited %v with %d warnings, want %v with %d",
					tt.name, took, f.warnings.Load(), tt.waits, tt.warnings)
			}
		})
	}
}
