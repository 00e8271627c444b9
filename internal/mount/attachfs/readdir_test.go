package attachfs

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/rpc/wire"
)

// changingDir has some lasting names. Its other names, and its pages, differ with each request.
type changingDir struct {
	lister
	lasting []string
	seed    atomic.Uint64
}

func (d *changingDir) ReadListing(_ context.Context, b wire.Blob) (*wire.SourceListing, error) {
	r := rand.New(rand.NewPCG(d.seed.Add(1), 0))
	l := &wire.SourceListing{}
	for _, lasting := range d.lasting {
		for _, name := range []string{lasting, lasting + "~"}[:1+r.IntN(2)] {
			if b.Kind == wire.BlobListing && (l.Pages == nil || r.IntN(5) == 0) {
				l.Pages = append(l.Pages, name)
			} else if b.Kind == wire.BlobPage && name >= b.From && (b.To == "" || name < b.To) {
				l.Entries = append(l.Entries, wire.SourceEntry{Name: name})
			}
		}
	}
	return l, nil
}

func TestEvictionLosesAndRepeatsNoEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := &changingDir{}
		for i := range 500 {
			d.lasting = append(d.lasting, fmt.Sprintf("%03d", i))
		}
		tasks := wait.NewGroup()
		defer func() { tasks.Stop()() }()
		c := newListings(tasks)
		c.maxBytes = 1
		dir := dirKey{d, "."}

		r := rand.New(rand.NewPCG(1, 1))
		var stream dirStream
		var got []string
		for pos := uint64(0); ; {
			entries, at, err := stream.read(t.Context(), c, dir, pos)
			if err != nil || len(entries) == 0 {
				break
			}
			pos = at
			for _, e := range entries[:1+r.IntN(len(entries))] {
				pos++
				if !strings.HasSuffix(e.Name, "~") {
					got = append(got, e.Name)
				}
			}

			name := d.lasting[r.IntN(len(d.lasting))]
			if e, err := c.find(t.Context(), dir, name); e == nil || e.Name != name {
				t.Fatalf("lookup of %s: %v, %v", name, e, err)
			}
			synctest.Wait()
			if c.cached.Len() != 1 {
				t.Fatalf("%d listings are cached beyond the budget", c.cached.Len())
			}
		}
		if !slices.Equal(got, d.lasting) {
			t.Errorf("listed %v", got)
		}
	})
}
