package attach

import (
	"context"
	"fmt"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/job/attach/pace"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/treetest"
)

// restoredJob is a cluster whose /out has the released files d/00, d/01 and so on, from the newest to the oldest. It
// is also their source, and takes a second for each.
type restoredJob struct {
	source
	fsys        *client.FS
	destination *Attachment

	mu      sync.Mutex
	fetched []string
}

const restoredFiles = 3 * idleRequests

func (j *restoredJob) Read(ctx context.Context, b *wire.Blob, p []byte) error {
	j.mu.Lock()
	j.fetched = append(j.fetched, b.Path)
	j.mu.Unlock()
	time.Sleep(time.Second)
	return j.source.Read(ctx, b, p)
}

func (j *restoredJob) listFetched() []string {
	j.mu.Lock()
	defer j.mu.Unlock()
	return slices.Clone(j.fetched)
}

func withRestoredJob(t *testing.T, test func(*testing.T, *restoredJob)) {
	dir := t.TempDir()
	treetest.Must(t, os.Mkdir(dir+"/d", 0o755), os.Symlink("d", dir+"/latest"))
	for i := range restoredFiles {
		name := fmt.Sprintf("%s/d/%02d", dir, i)
		treetest.Must(t, os.WriteFile(name, []byte("data"), 0o644))
		treetest.Must(t, os.Chtimes(name, time.Time{}, time.Unix(int64(restoredFiles-i), 0)))
	}

	synctest.Test(t, func(t *testing.T) {
		// Unlike the rest of a simulated node, its cache needs a real directory.
		c := simulate.Up(t, 1, 1, 1<<20, func(cfg *config.Config) { cfg.Node.DataDir = t.TempDir() })
		defer c.Down()
		j := &restoredJob{fsys: c.Client()}
		defer j.fsys.Close()

		location := store.Location{Path: store.RawString(dir)}
		spec := stage.Spec{External: dir, Path: "/out"}
		_, err := stage.Restore(t.Context(), j.fsys, spec, location, stage.RestoreOptions{})
		treetest.Must(t, err)
		j.destination, err = PlanDestination(t.Context(), location, "")
		treetest.Must(t, err)
		j.destination.Source.Route.Dir = "/out"

		fetcher, err := j.destination.NewFetcher(j.fsys, pace.NewGate(64), func(text string) { t.Error(text) })
		treetest.Must(t, err)
		j.source = fetcher.source
		fetcher.source = j
		ctx, cancel := context.WithCancel(t.Context())
		var fetching sync.WaitGroup
		fetching.Go(func() { fetcher.Run(ctx) })
		defer fetching.Wait()
		defer cancel()
		test(t, j)
	})
}

func TestRestoreFillGoesLast(t *testing.T) {
	withRestoredJob(t, func(t *testing.T, j *restoredJob) {
		var isDraining atomic.Bool
		done := make(chan error)
		go func() { done <- j.destination.NewRestoreFill(j.fsys, []string{"."}, isDraining.Load).Run(t.Context()) }()

		read := []string{"d/20", "d/21", "d/22"}
		for _, name := range read {
			time.Sleep(idleTime * 3 / 4)
			_, err := j.fsys.ReadFile("/out/" + name)
			treetest.Must(t, err)
		}
		isDraining.Store(true)
		time.Sleep(3 * idleTime)
		if got := j.listFetched(); !slices.Equal(got, read) {
			t.Errorf("fetched %q beside a reader and the drain", got)
		}

		treetest.Must(t, j.fsys.Remove("/out/d/10"), j.fsys.WriteFile("/out/d/11", []byte("new"), 0o644))
		isDraining.Store(false)
		treetest.Must(t, <-done)
		filled := j.listFetched()[len(read):]
		if len(filled) != restoredFiles-len(read)-2 || slices.Max(filled[:idleRequests]) != "d/07" {
			t.Errorf("filled %q", filled)
		}
	})
}

func TestRestoreFillOfChosenPathsStartsAtOnce(t *testing.T) {
	withRestoredJob(t, func(t *testing.T, j *restoredJob) {
		start := time.Now()
		paths := []string{"d/23", "missing", "latest"}
		fill := j.destination.NewRestoreFill(j.fsys, paths, func() bool { return false })
		treetest.Must(t, fill.Run(t.Context()))

		want := Progress{Listed: true, Files: restoredFiles, Bytes: 4 * restoredFiles, CachedBytes: 4 * restoredFiles}
		if fill.Progress() != want || j.listFetched()[0] != "d/23" || time.Since(start) >= idleTime {
			t.Errorf("%v after %v: %q", fill.Progress(), time.Since(start), j.listFetched())
		}
	})
}

func TestRestoreFillSkipsWritableAttachment(t *testing.T) {
	withRestoredJob(t, func(t *testing.T, j *restoredJob) {
		// It has no fetcher, so an import would fail.
		a := &Attachment{Secret: "secret", Writable: true}
		a.Source.Route.Dir = "/out/d/data"
		treetest.Must(t, a.Publish(t.Context(), j.fsys))

		fill := j.destination.NewRestoreFill(j.fsys, []string{"d"}, func() bool { return false })
		if err := fill.Run(t.Context()); err != nil || fill.Progress().Files != restoredFiles {
			t.Errorf("%v: %v", fill.Progress(), err)
		}
	})
}
