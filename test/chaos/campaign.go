// Package chaos runs real daemons under load while a seeded nemesis kills, stops and breaks them, and then holds what the
// clients were told against what is there: every history has to be linearizable, with the reads of a fresh client after
// healing as its end, and all copies have to be the same.
package chaos

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/test/e2e"
	"github.com/benchfs/benchfs/transport/tcp"
)

const (
	nodes      = 3
	nodesApart = 5 // fewer make neither halves nor a ring
)

// Spec says what a campaign is to be. The same seed gives the same faults, not the same timing.
type Spec struct {
	Seed     uint64
	Replicas int
	Faults   time.Duration // how long there are faults; healing and checking come on top
	Only     string        // kinds of faults that have this in their name
	Apart    bool          // the nodes have a network and a disk each, which fail too
}

// Run carries out a campaign. It fails the test on every broken promise, and when there was too little to break one.
func Run(t testing.TB, s Spec) *Figures {
	t.Helper()
	f := newFigures(s)
	n := &nemesis{t: t, r: rand.New(rand.NewPCG(s.Seed, 0)), only: s.Only, figures: f}
	env := []string{fmt.Sprintf("BENCHFS_STORAGE_REPLICAS=%d", s.Replicas), "BENCHFS_STORAGE_CHUNK_SIZE=" + strconv.Itoa(chunkBytes)}
	if s.Apart {
		n.upApart(env)
	} else {
		n.c = e2e.Up(t, nodes, env...)
	}
	c := n.c
	clients := []*client.FS{c.Client(), c.Client(), c.Client(), c.Client()}
	l := newLoad(clients[0], s.Replicas == 1)
	n.l, n.status = l, clients[1]

	n.awaitVotes()
	ctx, stop := context.WithCancel(context.Background())
	ended := make(chan struct{})
	go func() { defer close(ended); l.run(ctx, s.Seed, clients) }()
	defer func() { stop(); <-ended }()
	n.run(time.Now().Add(s.Faults))
	progress(t, l)
	stop()
	<-ended

	c.Run("cluster", "rebalance") // returns when all copies are there
	readAll(t, l, c.Client())
	check(t, l, f)
	sameEverywhere(t, c, l, f)
	for _, check := range [][]string{{"scrub", "--wait"}, {"fsck"}} {
		if out, errs, code := c.Try(check...); code != 0 {
			t.Errorf("benchfs %s: exit %d\n%s%s", check[0], code, out, errs)
		}
	}
	noLeaks(t, c, f)
	f.enough(t)
	return f
}

// progress fails unless the healed cluster goes on.
func progress(t testing.TB, l *load) {
	healed := l.now()
	for l.ackedSince(healed) < workers {
		if l.now() > healed+time.Minute {
			t.Fatal("nothing is acknowledged a minute after healing")
		}
		time.Sleep(time.Millisecond)
	}
}

// readAll ends every history with what a client finds that has not been there before.
func readAll(t testing.TB, l *load, f *client.FS) {
	ctx := context.Background()
	final := func(h *history, in any, do func() (answer, error)) {
		begun := l.now()
		out, err := do()
		if err != nil || out.unknown {
			t.Errorf("%s after healing: %v, %v", h.name, out, err)
			return
		}
		h.add(2*workers, in, out, begun, l.now())
	}
	parallel(l.dirs.all, func(c *cell) {
		for slot := range slots {
			op := nameOp{kind: readLink, slot: slot}
			final(c.hist[0], op, func() (answer, error) { return op.do(ctx, f, c.name) })
		}
	})
	parallel(l.files.all, func(c *cell) {
		file, err := f.Open(c.name)
		if err != nil {
			t.Errorf("after healing: %v", err)
			return
		}
		defer file.Close()
		for i, h := range c.hist {
			final(h, blockOp{}, func() (answer, error) { return blockAt(c.id, i).do(ctx, volume.Unwrap(file), blockOp{}) })
		}
	})
}

func check(t testing.TB, l *load, f *Figures) {
	for _, err := range l.faults[:min(len(l.faults), 10)] {
		t.Errorf("a client got: %v", err)
	}
	var bad atomic.Int64
	all := func(cells []*cell, m porcupine.Model) {
		parallel(cells, func(c *cell) {
			for _, h := range c.hist {
				if ok, picture := h.check(m); !ok && bad.Add(1) <= 10 {
					t.Errorf("%s: no order of its %d operations explains their answers, see %s", h.name, len(h.ops), picture)
				}
			}
		})
	}
	all(l.dirs.all, nameModel)
	all(l.files.all, blockModel)
	f.count(l)
	f.Violations = int(bad.Load()) + len(l.faults)
}

func sameEverywhere(t testing.TB, c *e2e.Cluster, l *load, f *Figures) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	peers := rpc.NewClient(rpc.ClientConfig{Transport: tcp.New(tcp.Config{})})
	defer peers.Close()
	files, err := l.layouts(c.Client())
	if err == nil {
		f.Copies, err = sameReplicas(ctx, peers, c.Servers[0], files)
	}
	if err != nil {
		t.Errorf("copies: %v", err)
	}
}

// parallel calls fn for all cells, a few at a time.
func parallel(cells []*cell, fn func(*cell)) {
	var next atomic.Int64
	var g sync.WaitGroup
	for range 4 {
		g.Go(func() {
			for i := next.Add(1) - 1; i < int64(len(cells)); i = next.Add(1) - 1 {
				fn(cells[i])
			}
		})
	}
	g.Wait()
}

// commit names the source that was tested.
func commit() string { return os.Getenv("CHAOS_COMMIT") }
