package store

import (
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net/http"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/tsdb/chunkenc"

	"github.com/benchfs/benchfs/internal/vfs/memfs"
)

// TestPowerCuts cuts the power while three writers write and blocks are made all the time. Of each writer's samples, which
// count up, all that were answered with 204 must be there, each once. BENCHFS_TEST_FULL=1 cuts it 60 times.
func TestPowerCuts(t *testing.T) {
	cuts := 4
	if os.Getenv("BENCHFS_TEST_FULL") != "" {
		cuts = 60
	}
	seed := uint64(time.Now().UnixNano())
	rnd := rand.New(rand.NewPCG(seed, 0))
	for i := range cuts {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			c := &cutter{t: t, disk: &cutDisk{FS: memfs.New()}, blocks: t.TempDir(), copy: t.TempDir(), seed: rnd.Uint64(), begin: time.Now().Add(-23 * time.Hour).UnixMilli()}
			c.run(rnd.IntN(2) == 0, rnd.IntN(12), time.Duration(rnd.IntN(400))*time.Millisecond)
			c.check()
			if t.Failed() {
				t.Logf("seed %d", seed)
			}
		})
	}
}

// cutDisk tells of each file that is renamed or removed, which happens only while memory is moved into blocks.
type cutDisk struct {
	*memfs.FS
	before func()
}

func (d *cutDisk) Rename(from, to string) error { d.before(); return d.FS.Rename(from, to) }
func (d *cutDisk) Remove(name string) error     { d.before(); return d.FS.Remove(name) }

// cutter runs a store until the power is cut.
type cutter struct {
	t            *testing.T
	disk         *cutDisk
	blocks, copy string // directories of the blocks, now and after the cut
	seed         uint64
	begin        int64 // time of the first samples, milliseconds

	mu       sync.Mutex
	accepted [3]int
	left     *memfs.FS // after the cut
	wanted   [3]int    // accepted before it
}

// cut notes what is left if the power goes now. Nobody may be making blocks, except the caller.
func (c *cutter) cut() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.left != nil {
		return
	}
	c.left, c.wanted = c.disk.Crash(c.seed), c.accepted
	if err := os.CopyFS(c.copy, blocksOnly{os.DirFS(c.blocks)}); err != nil {
		c.t.Error(err)
	}
}

// blocksOnly hides the database's memory, whose files come and go at any time and are not read after a start.
type blocksOnly struct{ fs.FS }

func (b blocksOnly) ReadDir(name string) ([]fs.DirEntry, error) {
	if name == "chunks_head" {
		return nil, nil
	}
	return fs.ReadDir(b.FS, name)
}

func (c *cutter) over() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.left != nil
}

// run cuts the power at the given change of a name, or when some time is over.
func (c *cutter) run(byTime bool, change int, after time.Duration) {
	c.disk.before = func() {
		if change--; change < 0 && !byTime {
			c.cut()
		}
	}
	st, err := Open(Config{Dir: "/metrics", FS: c.disk, Blocks: c.blocks, blockDuration: 5 * time.Minute, upkeep: time.Millisecond})
	if err != nil {
		c.t.Fatal(err)
	}
	s := serveStore(c.t, st)
	var writers sync.WaitGroup
	for w := range c.accepted {
		writers.Go(func() { c.write(s, w) })
	}
	if byTime {
		time.Sleep(after)
		s.tidying.Lock()
		c.cut()
		s.tidying.Unlock()
	}
	s.until(c.over)
	writers.Wait()
}

// write writes numbers, a second apart. The second writer sends every other pair in the wrong order.
func (c *cutter) write(s *testStore, w int) {
	for i := 0; !c.over(); i += 4 {
		for head := s.db.Head(); head.MaxTime()-head.MinTime() > 500_000 && !c.over(); {
			time.Sleep(time.Millisecond) // so that blocks are made as fast as there is something for them
		}
		order := []int{i, i + 1, i + 2, i + 3}
		if w == 1 {
			order = []int{i + 2, i + 3, i, i + 1}
		}
		for _, half := range [][]int{order[:2], order[2:]} {
			ts := series(fmt.Sprint("w", w), 0, 0)
			ts.Samples = nil
			for _, n := range half {
				ts.Samples = append(ts.Samples, prompb.Sample{Timestamp: c.begin + int64(n)*1000, Value: float64(n)})
			}
			if code, err := s.tryWrite1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{ts}}); code != http.StatusNoContent || err != nil {
				c.t.Errorf("writer %d: %d, %v", w, code, err)
				return
			}
		}
		c.mu.Lock()
		c.accepted[w] = i + 4
		c.mu.Unlock()
	}
}

// check opens what is left and reads every sample.
func (c *cutter) check() {
	s := open(c.t, Config{Dir: "/metrics", FS: c.left, Blocks: c.copy})
	q, err := s.db.Querier(0, time.Now().UnixMilli())
	if err != nil {
		c.t.Fatal(err)
	}
	defer q.Close()
	for w, wanted := range c.wanted {
		set := q.Select(c.t.Context(), false, nil, labels.MustNewMatcher(labels.MatchEqual, "__name__", fmt.Sprint("w", w)))
		found := map[int]int{}
		for set.Next() {
			it := set.At().Iterator(nil)
			for it.Next() == chunkenc.ValFloat {
				at, v := it.At()
				if at != c.begin+int64(v)*1000 {
					c.t.Errorf("writer %d: sample %g is at %d", w, v, at)
				}
				found[int(v)]++
			}
			if it.Err() != nil {
				c.t.Error(it.Err())
			}
		}
		for n := range wanted {
			if found[n] != 1 {
				c.t.Errorf("writer %d: sample %d of %d that were accepted is there %d times", w, n, wanted, found[n])
				return
			}
		}
	}
}
