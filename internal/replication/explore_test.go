package replication

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"io"
	"maps"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// register is a chunk as its clients see it: an input above 0 is written, 0 reads, and a negative output is no answer.
var register = porcupine.Model{
	Init: func() any { return 0 },
	Step: func(state, in, out any) (bool, any) {
		if in.(int) > 0 {
			return true, in
		}
		return out == state, state
	},
}

// TestExplore takes a chain of three targets through the orders in which two writers' and two readers' messages, two faults and what
// the metadata does about them can come. No client may ever see that there is more than one copy, and in the end all copies are
// the same. CHAIN_EXPLORE=10m goes on for longer than some seconds, or until there is no state left that was not seen.
func TestExplore(t *testing.T) {
	limit := 4 * time.Second
	if text := os.Getenv("CHAIN_EXPLORE"); text != "" {
		var err error
		if limit, err = time.ParseDuration(text); err != nil {
			t.Fatal(err)
		}
	}
	e := explorer{seen: map[uint64]bool{}, rand: rand.New(rand.NewPCG(1, 1)), todo: [][]string{nil}}
	for _, steps := range narrow {
		synctest.Test(t, func(t *testing.T) {
			if taken := e.run(t, steps); taken < len(steps) {
				t.Errorf("there is no way %q any more", steps[taken])
			}
		})
	}
	runs := 0
	for begun := time.Now(); len(e.todo) > 0 && time.Since(begun) < limit && !t.Failed(); runs++ {
		// From anywhere: neighbours are alike.
		i := e.rand.IntN(len(e.todo))
		steps := e.todo[i]
		e.todo[i] = e.todo[len(e.todo)-1]
		e.todo = e.todo[:len(e.todo)-1]
		synctest.Test(t, func(t *testing.T) { e.run(t, steps) })
	}
	t.Logf("%d states in %d runs, %d known ways left", len(e.seen), runs, len(e.todo))
	if len(e.seen) < 100 {
		t.Error("that is too little to prove anything")
	}
}

// narrow has the beginnings of ways on which much depends on one rule, and which chance takes a while to find.
var narrow = [][]string{
	{ // a target that was replaced is asked by somebody who does not know
		"c's 0 to 1", "3 is cut off from the metadata", "3 is taken for dead", "1 gets the map", "2 gets the map",
		"b's 2 to 1", "b's 2 to 1", "version 200000000 to 2", "c's 0 to 3",
	},
	{ // a change comes after a target was copied to, and before that may serve
		"3 dies", "3 is taken for dead", "1 gets the map", "2 gets the map", "a's 1 to 1", "a's 1 to 1", "version 200000000 to 2",
		"3 starts", "1 gets the map", "2 gets the map", "1 syncs",
	},
	{ // the head dies when one of two others has its change
		"a's 1 to 1", "version 100000000 to 2", "1 dies", "1 is taken for dead", "2 gets the map", "3 gets the map",
	},
	{ // the next head dies while it gives the third the whole chunk
		"a's 1 to 1", "version 100000000 to 2", "version 100000000 to 3", "b's 2 to 1", "version 100000001 to 2", "1 dies", "1 is taken for dead",
		"2 gets the map", "3 gets the map", "c's 0 to 1", "c's 0 to 2", "version 200000000 to 3", "version 1 to 3", "2 dies",
	},
	{ // the head that died is back, and is to be the head again, before the third has its change
		"a's 1 to 1", "version 100000000 to 2", "1 dies", "1 is taken for dead", "2 gets the map", "3 gets the map",
		"1 starts", "2 gets the map", "3 gets the map", "2 syncs",
	},
	{ // the head takes back a change that only the others could apply, and dies before its client comes again
		"a's 1 to 1", "version 100000000 to 2", "version 100000000 to 3", "1 will refuse a write", "b's 2 to 1", "version 100000001 to 2", "version 100000001 to 3",
		"c's 0 to 1", "version 100000002 to 2", "version 100000002 to 3", "version 1 to 3", "version 1 to 3", "version 100000002 to 3",
		"version 1 to 2", "version 1 to 2", "version 100000002 to 2", "1 dies", "1 is taken for dead", "2 gets the map", "3 gets the map", "b's 2 to 1", "b's 2 to 2",
	},
	{ // a member asks the head about such a change, whose version must not be given again
		"a's 1 to 1", "version 100000000 to 2", "version 100000000 to 3", "1 will refuse a write", "b's 2 to 1", "version 100000001 to 2", "version 100000001 to 3",
		"2 syncs", "2 syncs", "version 100000002 to 2",
	},
}

// explorer remembers where it was and where it has not gone yet.
type explorer struct {
	seen map[uint64]bool
	todo [][]string // steps from the beginning
	rand *rand.Rand
}

const maxSteps = 40

// run takes the given steps in a new world, and then goes on by chance until it comes to a state that was seen before. It returns the
// number of steps.
func (e *explorer) run(t *testing.T, steps []string) int {
	w := newWorld(2)
	defer w.end()
	w.client("a", func(c *user) { c.write(1); c.read(2) })
	w.client("b", func(c *user) { c.write(2); c.read(1) })
	w.client("c", func(c *user) { c.read(0); c.read(2) })
	w.settle()
	taken, taste := []string{}, e.rand.Uint64()
	own := map[uint64]bool{} // states that this run was the first to see
	for ; len(taken) < maxSteps; w.moment++ {
		ways := w.ways()
		var next string
		if len(taken) < len(steps) {
			next = steps[len(taken)]
		} else {
			state := w.hash()
			if own[state] {
				break
			} else if e.seen[state] {
				return len(taken)
			}
			e.seen[state], own[state] = true, true
			names := slices.Sorted(maps.Keys(ways))
			if len(names) == 0 {
				break
			}
			i := e.choose(names, taste)
			next = names[i]
			for _, other := range slices.Delete(names, i, i+1) {
				e.todo = append(e.todo, append(slices.Clone(taken), other))
			}
		}
		if ways[next] == nil {
			return len(taken) // a select has chosen otherwise this time
		}
		taken = append(taken, next)
		ways[next]()
		w.settle()
	}
	if err := w.heal(e.rand); err != nil {
		t.Errorf("%v, after:\n%s", err, strings.Join(taken, "\n"))
	}
	return len(taken)
}

// choose returns the index of the next step. A run has its taste, so that it holds one message back for long and prefers another; by
// chance alone all would come in nearly the order in which they were sent.
func (e *explorer) choose(names []string, taste uint64) int {
	if e.rand.IntN(8) == 0 {
		return e.rand.IntN(len(names))
	}
	liking := func(name string) uint64 { return maphash.String(seed, fmt.Sprint(taste, name)) }
	best := 0
	for i := range names {
		if liking(names[i]) > liking(names[best]) {
			best = i
		}
	}
	return best
}

// settle returns when nothing happens any more without a step.
func (w *world) settle() {
	time.Sleep(2 * noticeDelay)
	synctest.Wait()
}

// ways returns the steps that are possible now.
func (w *world) ways() map[string]func() {
	ways := map[string]func(){}
	for what, pass := range w.held {
		ways[what] = func() { close(pass) }
	}
	chain := w.cluster.Pools[2][group]
	for _, m := range w.members {
		way := func(what string, possible bool, do func()) {
			if possible {
				ways[fmt.Sprintf("%d %s", m.id, what)] = do
			}
		}
		alive := m.Target != nil
		way("dies", alive && w.faults > 0, func() { w.faults--; m.crash() })
		way("will refuse a write", alive && !m.store.refuses.Load() && w.faults > 0, func() { w.faults--; m.store.refuses.Store(true) })
		way("is cut off from the metadata", alive && !m.cut && w.faults > 0, func() { w.faults--; m.cut = true })
		way("is taken for dead", (!alive || m.cut) && !slices.Contains(chain.Away, m.id), func() { w.change(func(c *placement.Chain) { down(c, m.id) }) })
		way("starts", !alive, func() { w.restart(m) })
		way("is back", alive && m.cut, func() { w.rejoin(m) })
		way("gets the map", alive && !m.cut && m.known.Epoch < w.cluster.Epoch, m.learn)
		way("syncs", alive && !m.syncing && (len(m.unsure) > 0 || m.heads() && len(m.known.Pools[2][group].Syncing) > 0), m.sync)
	}
	return ways
}

func (m *member) heads() bool { return m.known.Pools[2][group].Serving[0] == m.id }

// restart starts a daemon. Whatever else is dead is first taken out of the chain, so that this one goes on if nobody else does.
func (w *world) restart(m *member) {
	w.change(func(c *placement.Chain) {
		for _, other := range w.members {
			if other.Target == nil && other != m {
				down(c, other.id)
			}
		}
		down(c, m.id)
		up(c, m.id)
	})
	m.start()
}

func (w *world) rejoin(m *member) {
	w.change(func(c *placement.Chain) { up(c, m.id) })
	m.learn()
	m.cut = false
}

// hash tells states apart.
func (w *world) hash() uint64 {
	var s strings.Builder
	fmt.Fprint(&s, w.faults, w.cluster.Pools[2][group], slices.Sorted(maps.Keys(w.held)))
	for _, m := range w.members {
		data, version := m.copy()
		fmt.Fprint(&s, m.Target != nil, m.cut, m.store.refuses.Load(), m.syncing, m.known.Epoch, data, version)
		if m.Target != nil {
			fmt.Fprint(&s, m.unsure)
		}
	}
	for _, op := range w.history {
		fmt.Fprint(&s, op)
	}
	return maphash.String(seed, s.String())
}

var seed = maphash.MakeSeed()

// copy returns what the member's store has.
func (m *member) copy() (data []byte, version uint64) {
	data = make([]byte, 2)
	_, _ = m.store.ReadAt(context.Background(), chunk, data, 0)
	info, _ := m.store.Stat(context.Background(), chunk)
	return data, info.Version
}

// heal lets everything through until all members serve, and returns what is wrong then.
func (w *world) heal(r *rand.Rand) error {
	w.faults = 0
	for round := 0; ; round++ {
		ways := w.ways()
		if len(ways) == 0 {
			break
		}
		if round > 500 {
			return fmt.Errorf("the chain does not heal: %v", slices.Sorted(maps.Keys(ways)))
		}
		names := slices.Sorted(maps.Keys(ways))
		if len(w.held) > 0 { // messages are faster than what happens from time to time
			names = slices.Sorted(maps.Keys(w.held))
		}
		if what := names[r.IntN(len(names))]; !strings.HasSuffix(what, "taken for dead") {
			ways[what]()
			w.settle()
		}
	}
	if chain := w.cluster.Pools[2][group]; len(chain.Serving) < 3 {
		return fmt.Errorf("the chain does not heal: %+v", chain)
	}
	for i := range w.members {
		w.client("last", func(c *user) { c.read(i) })
		for w.settle(); len(w.held) > 0; w.settle() {
			for _, pass := range w.held {
				close(pass)
				break
			}
		}
		w.moment++
	}
	first, version := w.members[0].copy()
	for _, m := range w.members[1:] {
		if data, v := m.copy(); !bytes.Equal(data, first) || v != version {
			return fmt.Errorf("copies differ: %v, version %x, and %v, version %x", first, version, data, v)
		}
	}
	if !porcupine.CheckOperations(register, w.history) {
		return fmt.Errorf("no order explains %+v", w.history)
	}
	return nil
}

// end stops all daemons.
func (w *world) end() {
	for _, m := range w.members {
		if m.Target != nil {
			m.crash()
		}
	}
	w.stop()
	w.clients.Wait()
}

// user is a client with a cluster map that may be old.
type user struct {
	*world
	name string
	id   int
	view *placement.Map
}

func (w *world) client(name string, program func(*user)) {
	w.users++
	u := &user{world: w, name: name, id: w.users, view: w.cluster}
	w.clients.Go(func() { program(u) })
}

const attempts = 3

// call sends a request until it is answered, first to the given member of the chain, and notes it in the history.
func (u *user) call(place, in int, do func(*member, *wire.Place) (int, error)) {
	op := porcupine.Operation{ClientId: u.id, Input: in, Output: -1, Call: -1, Return: math.MaxInt64}
	for range attempts {
		chain := u.view.Pools[2][group]
		to := chain.Serving[min(place, len(chain.Serving)-1)]
		if u.hold(u.ctx, fmt.Sprintf("%s's %d to %d", u.name, in, to)) != nil {
			return
		}
		if op.Call < 0 {
			op.Call = 2 * u.moment
		}
		m := u.members[to-1]
		err := errors.New("nobody there")
		if m.Target != nil {
			op.Output, err = do(m, &wire.Place{Target: to, Epoch: u.view.Epoch, Chunk: chunk, Layout: layout})
		}
		if err == nil {
			op.Return = 2*u.moment + 1
			break
		}
		place, u.view = 0, u.cluster
	}
	if in > 0 || op.Return < math.MaxInt64 {
		u.mu.Lock()
		defer u.mu.Unlock()
		u.history = append(u.history, op)
	}
}

func (u *user) write(value int) {
	by := chunkstore.Ticket{Client: uint64(u.id), Number: uint64(value), Done: uint64(value)}
	u.call(0, value, func(m *member, at *wire.Place) (int, error) {
		return 0, m.Change(m.ctx, at, by, wire.ChangeWrite, 0, 0, []byte{byte(value), byte(value)})
	})
}

func (u *user) read(place int) {
	u.call(place, 0, func(m *member, at *wire.Place) (int, error) {
		p := make([]byte, 2)
		_, err := m.ReadAt(m.ctx, at, p, 0)
		if errors.Is(err, io.EOF) || errors.Is(err, chunkstore.ErrNotFound) {
			err = nil
		}
		if err == nil && p[0] != p[1] {
			return -2, nil // torn
		}
		return int(p[0]), err
	})
}
