package replication

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/rpc/wire"
)

// testAppend is a client's only request.
type testAppend struct {
	client uint64
	text   string
	minOff int64
	want   error

	cancel func()
}

// run retries like a client, and checks that every member has the record at the offset that was returned.
func (a *testAppend) run(ctx context.Context, t *testing.T, sim *simulation) {
	r := &wire.WriteChunkRequest{
		Target: 1, Epoch: 1, Chunk: chunk, Layout: layout,
		RequestID: chunkmeta.RequestID{Client: a.client, Number: 1, OldestPending: 1}, Off: a.minOff,
	}
	off, _, err := sim.members[0].Append(ctx, r, []byte(a.text))
	if err != nil && ctx.Err() != nil {
		err = ctx.Err()
	}
	for try := 0; try < 3 && !errors.Is(err, a.want); try++ {
		off, _, err = sim.members[0].Append(sim.ctx, r, []byte(a.text))
	}
	if !errors.Is(err, a.want) {
		t.Errorf("client %d: %v, want %v", a.client, err, a.want)
	}
	for _, m := range sim.members {
		got := make([]byte, len(a.text))
		_, _ = m.store.ReadAt(sim.ctx, chunk, got, off)
		if err == nil && string(got) != a.text {
			t.Errorf("member %d has %q at %d, want %q", m.id, got, off, a.text)
		}
	}
}

func TestAppendGroups(t *testing.T) {
	a, b, c := testAppend{client: 1, text: "a"}, testAppend{client: 2, text: "bb"}, testAppend{client: 3, text: "ccc"}
	long := testAppend{client: 4, text: strings.Repeat("d", 4094), want: wire.ErrChunkFull}
	for name, tt := range map[string]struct {
		group  []testAppend // waits for the lock together, after a
		fault  func(*simulation, []testAppend)
		want   string
		writes uint64 // 0 if unknown
	}{
		"one write":       {group: []testAppend{b, c}, want: "abbccc", writes: 1},
		"duplicate":       {group: []testAppend{b, a, c}, want: "abbccc", writes: 2},
		"duplicate leads": {group: []testAppend{a, b}, want: "abb", writes: 1},
		"end of chunk":    {group: []testAppend{b, long, c}, want: "abbccc", writes: 2},
		"hole":            {group: []testAppend{b, {client: 3, text: "c", minOff: 4}}, want: "abb\x00c", writes: 2},
		"member fails": {
			group: []testAppend{b, c}, want: "abbccc",
			fault: func(sim *simulation, _ []testAppend) { sim.members[2].store.failNext.Store(true) },
		},
		"leader canceled": {
			group: []testAppend{{client: 2, text: "bb", want: context.Canceled}, c}, want: "accc",
			fault: func(_ *simulation, group []testAppend) { group[0].cancel() },
		},
		"head full": {
			group: []testAppend{
				{client: 2, text: "b", want: syscall.ENOSPC}, {client: 3, text: "c", want: syscall.ENOSPC},
			},
			fault: func(sim *simulation, _ []testAppend) { sim.members[0].store.full.Store(true) }, want: "a",
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				sim := newSimulation(0)
				defer sim.shutdown()
				sim.clients.Go(sim.deliverAll)
				a.run(sim.ctx, t, sim)
				unlock, _ := sim.members[0].locks.lockExclusive(sim.ctx, chunk)
				for i := range tt.group {
					var ctx context.Context
					ctx, tt.group[i].cancel = context.WithCancel(sim.ctx)
					sim.clients.Go(func() { tt.group[i].run(ctx, t, sim) })
					synctest.Wait()
				}
				if tt.fault != nil {
					tt.fault(sim, tt.group)
					synctest.Wait()
				}
				unlock()
				time.Sleep(time.Second)
				for _, m := range sim.members {
					got := make([]byte, 100)
					n, _ := m.store.ReadAt(sim.ctx, chunk, got, 0)
					_, version := m.replica()
					if !bytes.Equal(got[:n], []byte(tt.want)) || tt.writes != 0 && version != 1<<32+tt.writes {
						t.Errorf("member %d has %q at version %x, want %q", m.id, got[:n], version, tt.want)
					}
				}
			})
		})
	}
}

func TestCommitDelay(t *testing.T) {
	const ms = time.Millisecond
	for name, tt := range map[string]struct {
		writers             int
		write, arrive, want time.Duration // the last write's duration, and when a second append arrives
	}{
		"one writer":     {1, ms, ms / 2, 0},
		"writer returns": {2, ms, ms / 2, ms / 2},
		"writer is gone": {3, ms, ms / 2, ms},
		"slow write":     {2, time.Second, time.Second, maxCommitDelay},
	} {
		synctest.Test(t, func(t *testing.T) {
			var groups appendGroups
			start, key := time.Now(), appendKey{token: 1}
			groups.recordWrite(key, &appendGroup{merged: tt.writers}, start.Add(-tt.write))
			g, _ := groups.join(key, &mutation{})
			defer time.AfterFunc(tt.arrive, func() { groups.join(key, &mutation{}) }).Stop()
			groups.awaitWriters(key, g)
			if time.Since(start) != tt.want {
				t.Errorf("%s: waited for %v, want %v", name, time.Since(start), tt.want)
			}
		})
	}
}
