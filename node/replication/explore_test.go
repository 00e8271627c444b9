package replication

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/support/tier"
)

// register models a chunk for the linearizability checker. A positive input is a write and 0 is a
// read. A negative output means that there was no valid response.
var register = porcupine.Model{
	Init: func() any { return 0 },
	Step: func(state, in, out any) (bool, any) {
		if in.(int) > 0 {
			return true, in
		}
		return out == state, state
	},
}

// TestExplore model-checks a chain of three targets. It explores interleavings of concurrent writes
// and reads, two faults or decommissions, and the resulting cluster map changes.
// Every history must be linearizable, and the replicas must converge.
//
// CHAIN_EXPLORE overrides the number of runs.
func TestExplore(t *testing.T) {
	limit, seed := 800, tier.Seed(t)
	if tier.Is(tier.Long) {
		limit = 10_000
	}
	if text := os.Getenv("CHAIN_EXPLORE"); text != "" {
		var err error
		limit, err = strconv.Atoi(text)
		if err != nil {
			t.Fatal(err)
		}
	}
	e := explorer{seen: map[uint64]bool{}, rand: rand.New(rand.NewPCG(seed, 1)), todo: [][]string{nil}}
	for _, steps := range seedSchedules {
		synctest.Test(t, func(t *testing.T) {
			if taken := e.run(t, steps); taken < len(steps) {
				t.Errorf("scripted step %q is no longer possible", steps[taken])
			}
		})
	}
	runs := 0
	for ; len(e.todo) > 0 && runs < limit && !t.Failed(); runs++ {
		// Pick at random: adjacent entries are similar.
		i := e.rand.IntN(len(e.todo))
		steps := e.todo[i]
		e.todo[i] = e.todo[len(e.todo)-1]
		e.todo = e.todo[:len(e.todo)-1]
		synctest.Test(t, func(t *testing.T) { e.run(t, steps) })
	}
	t.Logf("%d states in %d runs, %d schedules unexplored", len(e.seen), runs, len(e.todo))
	if len(e.seen) < 100 {
		t.Error("explored too few states for a meaningful result")
	}
}

// seedSchedules are schedule prefixes that each exercise one protocol rule and that random search
// is slow to find.
var seedSchedules = [][]string{
	{ // a pipelined write fails after its predecessor has committed
		"a's 1 to 1", "b's 2 to 1", "version 100000000 to 2", "version 100000000 to 3", "3 will fail a write",
		"version 100000001 to 2", "version 100000001 to 3", "c's 0 to 1",
	},
	{ // the head crashes when its second pipelined write has overtaken the first
		"a's 1 to 1", "b's 2 to 1", "version 100000001 to 2", "1 crashes",
	},
	{ // a client with a stale map reads from a replaced target
		"c's 0 to 1", "3 is partitioned from the metadata", "3 is marked down", "1 gets the map", "2 gets the map",
		"b's 2 to 1", "b's 2 to 1", "version 200000000 to 2", "c's 0 to 3",
	},
	{ // a mutation arrives after a resync but before the target starts serving
		"3 crashes", "3 is marked down", "1 gets the map", "2 gets the map", "a's 1 to 1", "a's 1 to 1",
		"version 200000000 to 2",
		"3 starts", "1 gets the map", "2 gets the map", "1 resyncs",
	},
	{ // the head crashes when only one other member has its mutation
		"a's 1 to 1", "version 100000000 to 2", "1 crashes", "1 is marked down", "2 gets the map", "3 gets the map",
	},
	{ // the new head crashes while repairing the third member
		"a's 1 to 1", "version 100000000 to 2", "version 100000000 to 3", "b's 2 to 1", "version 100000001 to 2",
		"1 crashes", "1 is marked down",
		"2 gets the map", "3 gets the map", "c's 0 to 1", "c's 0 to 2", "version 200000000 to 3",
		"version 1 to 3", "2 crashes",
	},
	{ // the old head rejoins and is due to lead again before the third member has its mutation
		"a's 1 to 1", "version 100000000 to 2", "1 crashes", "1 is marked down", "2 gets the map", "3 gets the map",
		"1 starts", "2 gets the map", "3 gets the map", "2 resyncs",
		"version 300000000 to 3", // the resync must bring that member up to date too
	},
	{ // the head rolls back a mutation that failed only there, and crashes before the retry
		"a's 1 to 1", "version 100000000 to 2", "version 100000000 to 3", "1 will fail a write", "b's 2 to 1",
		"version 100000001 to 2", "version 100000001 to 3",
		"c's 0 to 1", "version 100000002 to 2", "version 100000002 to 3", "version 1 to 3", "version 1 to 3",
		"version 100000002 to 3",
		"version 1 to 2", "version 1 to 2", "version 100000002 to 2", "1 crashes", "1 is marked down", "2 gets the map",
		"3 gets the map", "b's 2 to 1", "b's 2 to 2",
	},
	{ // a member requests reconciliation of such a mutation, whose version must not be reused
		"a's 1 to 1", "version 100000000 to 2", "version 100000000 to 3", "1 will fail a write", "b's 2 to 1",
		"version 100000001 to 2", "version 100000001 to 3",
		"2 resyncs", "2 resyncs", "version 100000002 to 2",
	},
	{ // the head rolls back a chunk's first write, and its notices are still in flight during the next write
		"1 will fail a write", "a's 1 to 1", "version 100000000 to 2", "version 100000000 to 3",
		"1 will fail a write", "c's 0 to 1",
		"version 100000001 to 2", "version 100000001 to 3", "version 100000001 to 3",
		"version 100000001 to 2", "b's 2 to 1",
		"version 100000002 to 2", "version 100000002 to 3",
	},
	{ // the old head leads again while requests wait for the lock on its substitute
		"a's 1 to 1", "b's 2 to 1", "version 100000001 to 2", "1 crashes", "1 starts", "3 gets the map",
		"2 gets the map", "2 resyncs",
		"version 0 to 1", "1 resyncs", "c's 0 to 1", "c's 0 to 2", "report that 1 is in sync", "2 gets the map",
		"1 gets the map",
	},
	{ // the old head's pipelined write waits on the new head, whose own write waits for the old head's lock
		"b's 2 to 1", "1 is partitioned from the metadata", "1 is marked down", "a's 1 to 1",
		"version 100000001 to 2", "1 rejoins",
		"2 gets the map", "3 gets the map", "version 100000000 to 2", "b's 2 to 2", "version 300000000 to 3",
		"version 300000000 to 1",
	},
	{ // a retry waits for the lock on a head that is then deposed, and forgets that its chunk is dirty
		"2 will fail a write", "a's 1 to 1", "version 100000000 to 2", "version 100000000 to 3",
		"c's 0 to 1", "a's 1 to 1",
		"1 is partitioned from the metadata", "1 is marked down", "2 gets the map", "3 gets the map",
		"1 reconnects", "1 resyncs", "1 resyncs", "version 100000001 to 2",
		"c's 0 to 2", "version 200000000 to 3", "version 200000000 to 3",
		"c's 0 to 3", "c's 0 to 2", // this read starts after the retry's response, and before b's write can hide a loss
	},
	{ // a client with a stale map reads from a live target that is leaving the chain
		"c's 0 to 1", "3 is decommissioned", "1 gets the map", "2 gets the map", "1 resyncs",
		"b's 2 to 1", "b's 2 to 1", "version 200000000 to 2", "c's 0 to 3",
	},
}

// explorer tracks visited states and unexplored schedules.
type explorer struct {
	seen map[uint64]bool
	todo [][]string // schedule prefixes
	rand *rand.Rand
}

const maxSteps = 40

// run replays steps in a new simulation and continues randomly until it reaches a visited state. It
// returns the number of steps taken.
func (e *explorer) run(t *testing.T, steps []string) int {
	sim := newSimulation(2)
	defer sim.shutdown()
	sim.cluster.Pools[2][group].Goal = []placement.TargetID{1, 2, 3}
	sim.startClient("a", func(c *simClient) {
		c.write(1)
		c.read(2)
	})
	sim.startClient("b", func(c *simClient) {
		c.write(2)
		c.read(1)
	})
	sim.startClient("c", func(c *simClient) {
		c.read(0)
		c.read(2)
	})
	sim.waitIdle()
	taken, prioritySeed := []string{}, e.rand.Uint64()
	own := map[uint64]bool{} // states first visited by this run
	for ; len(taken) < maxSteps; sim.clock.Add(1) {
		enabled := sim.enabledSteps()
		var next string
		if len(taken) < len(steps) {
			next = steps[len(taken)]
		} else {
			state := sim.hash()
			if own[state] {
				break
			} else if e.seen[state] {
				return len(taken)
			}
			e.seen[state], own[state] = true, true
			names := slices.Sorted(maps.Keys(enabled))
			if len(names) == 0 {
				break
			}
			i := e.chooseStep(names, prioritySeed)
			next = names[i]
			for _, other := range slices.Delete(names, i, i+1) {
				e.todo = append(e.todo, append(slices.Clone(taken), other))
			}
		}
		if enabled[next] == nil {
			return len(taken) // replay diverged: select is nondeterministic
		}
		taken = append(taken, next)
		enabled[next]()
		sim.waitIdle()
	}
	if err := sim.recoverAndCheck(e.rand); err != nil {
		t.Errorf("%v, after:\n%s", err, strings.Join(taken, "\n"))
	}
	return len(taken)
}

// chooseStep returns the index of the next step. Each run assigns its own pseudo-random priorities,
// so that some messages are delayed for long. Uniform choice would deliver them almost in order.
func (e *explorer) chooseStep(names []string, prioritySeed uint64) int {
	if e.rand.IntN(8) == 0 {
		return e.rand.IntN(len(names))
	}
	priority := func(name string) uint64 { return xxhash.Sum64String(fmt.Sprint(prioritySeed, name)) }
	best := 0
	for i := range names {
		if priority(names[i]) > priority(names[best]) {
			best = i
		}
	}
	return best
}

// waitIdle returns when the simulation cannot progress without another step.
func (sim *simulation) waitIdle() {
	synctest.Sleep(2 * noticeDelay)
}

// enabledSteps returns the currently possible steps by name.
func (sim *simulation) enabledSteps() map[string]func() {
	enabled := map[string]func(){}
	for label, release := range sim.copyHeld() {
		enabled[label] = func() { close(release) }
	}
	chain := sim.cluster.Pools[2][group]
	for _, m := range sim.members {
		addStep := func(label string, possible bool, do func()) {
			if possible {
				enabled[fmt.Sprintf("%d %s", m.id, label)] = do
			}
		}
		alive := m.Target != nil
		addStep("crashes", alive && sim.faults > 0, func() {
			sim.faults--
			m.crash()
		})
		addStep("will fail a write", alive && !m.store.failNext.Load() && sim.faults > 0, func() {
			sim.faults--
			m.store.failNext.Store(true)
		})
		addStep("is partitioned from the metadata", alive && !m.partitioned && sim.faults > 0, func() {
			sim.faults--
			m.partitioned = true
		})
		addStep("is marked down", (!alive || m.partitioned) && !slices.Contains(chain.Offline, m.id), func() {
			sim.updateChain(func(c *placement.Chain) { markDown(c, m.id) })
		})
		addStep("starts", !alive, func() { sim.restart(m) })
		isOffline := slices.Contains(chain.Offline, m.id)
		addStep("reconnects", alive && m.partitioned && isOffline, m.reconnect)
		addStep("rejoins", alive && (m.partitioned || isOffline), func() { sim.rejoin(m) })
		addStep("is decommissioned", len(chain.Goal) == len(sim.members) && sim.faults > 0, func() {
			sim.faults--
			isMember := func(id placement.TargetID) bool { return id == m.id }
			sim.updateChain(func(c *placement.Chain) { c.Goal = slices.DeleteFunc(c.Goal, isMember) })
		})
		addStep("is recommissioned", !slices.Contains(chain.Goal, m.id), func() {
			sim.updateChain(func(c *placement.Chain) { c.Goal = []placement.TargetID{1, 2, 3} })
		})
		addStep("gets the map", alive && !m.partitioned && m.known.Epoch < sim.cluster.Epoch, m.refreshMap)
		addStep("resyncs", alive && !m.syncing &&
			(len(m.dirty) > 0 || m.isHead() && len(m.known.Pools[2][group].Syncing) > 0), m.startResync)
	}
	return enabled
}

func (m *member) isHead() bool { return m.known.Pools[2][group].Serving[0] == m.id }

// restart restarts a daemon. Other crashed members are marked down first, so that this one serves
// if no other does.
func (sim *simulation) restart(m *member) {
	sim.updateChain(func(c *placement.Chain) {
		for _, other := range sim.members {
			if other.Target == nil && other != m {
				markDown(c, other.id)
			}
		}
		markDown(c, m.id)
		markUp(c, m.id)
	})
	m.start()
}

func (sim *simulation) rejoin(m *member) {
	sim.updateChain(func(c *placement.Chain) { markUp(c, m.id) })
	m.reconnect()
}

// reconnect ends a partition from the metadata. The member gets a lease together with the current map.
func (m *member) reconnect() {
	m.partitioned = false // first, because the new map wakes up requests that read it
	m.refreshMap()
}

// hash returns a fingerprint of the current state.
func (sim *simulation) hash() uint64 {
	var s strings.Builder
	fmt.Fprint(&s, sim.faults, sim.cluster.Pools[2][group], slices.Sorted(maps.Keys(sim.copyHeld())))
	for _, m := range sim.members {
		data, version := m.replica()
		fmt.Fprint(&s, m.Target != nil, m.partitioned, m.store.failNext.Load(), m.syncing, m.known.Epoch, data, version)
		if m.Target != nil {
			fmt.Fprint(&s, m.dirty)
		}
	}
	for _, op := range sim.history {
		fmt.Fprint(&s, op)
	}
	return xxhash.Sum64String(s.String())
}

// replica returns the member's stored data and version.
func (m *member) replica() (data []byte, version uint64) {
	data = make([]byte, 2)
	_, _ = m.store.ReadAt(context.Background(), chunk, data, 0)
	info, _ := m.store.Stat(context.Background(), chunk)
	return data, info.Version
}

// recoverAndCheck runs without faults until all members serve, then checks convergence and
// linearizability.
func (sim *simulation) recoverAndCheck(r *rand.Rand) error {
	sim.faults = 0
	for round := 0; ; round++ {
		if len(sim.enabledSteps()) == 0 { // a pipelined write may be waiting for one that failed
			time.Sleep(predecessorTimeout)
			sim.waitIdle()
		}
		enabled := sim.enabledSteps()
		if len(enabled) == 0 {
			break
		}
		if round > 500 {
			return fmt.Errorf("chain did not recover: %v", slices.Sorted(maps.Keys(enabled)))
		}
		names := slices.Sorted(maps.Keys(enabled))
		if len(sim.copyHeld()) > 0 { // deliver messages before running periodic tasks
			names = slices.Sorted(maps.Keys(sim.copyHeld()))
		}
		if label := names[r.IntN(len(names))]; !strings.HasSuffix(label, "marked down") {
			enabled[label]()
			sim.waitIdle()
		}
	}
	if chain := sim.cluster.Pools[2][group]; len(chain.Serving) < 3 {
		return fmt.Errorf("chain did not recover: %+v", chain)
	}
	for i := range sim.members {
		sim.startClient("last", func(c *simClient) { c.read(i) })
		for sim.waitIdle(); len(sim.copyHeld()) > 0; sim.waitIdle() {
			for _, release := range sim.copyHeld() {
				close(release)
				break
			}
		}
		sim.clock.Add(1)
	}
	first, version := sim.members[0].replica()
	for _, m := range sim.members[1:] {
		if data, v := m.replica(); !bytes.Equal(data, first) || v != version {
			return fmt.Errorf("replicas differ: %v, version %x, and %v, version %x", first, version, data, v)
		}
	}
	if !porcupine.CheckOperations(register, sim.history) {
		return fmt.Errorf("history is not linearizable: %+v", sim.history)
	}
	return nil
}

// shutdown stops all daemons and clients.
func (sim *simulation) shutdown() {
	for _, m := range sim.members {
		if m.Target != nil {
			m.crash()
		}
	}
	sim.stop()
	sim.clients.Wait()
}

// simClient is a client whose cluster map may be stale.
type simClient struct {
	*simulation
	name string
	id   int
	view *placement.Map
}

func (sim *simulation) startClient(name string, program func(*simClient)) {
	sim.numClients++
	u := &simClient{simulation: sim, name: name, id: sim.numClients, view: sim.cluster}
	sim.clients.Go(func() { program(u) })
}

const maxAttempts = 3

// call sends a request to the member at the given chain position, retries it at the head, and
// records it in the history.
func (u *simClient) call(position, in int, do func(*member, *wire.ChunkAddr) (int, error)) {
	op := porcupine.Operation{ClientId: u.id, Input: in, Output: -1, Call: -1, Return: math.MaxInt64}
	for range maxAttempts {
		chain := u.view.Pools[2][group]
		to := chain.Serving[min(position, len(chain.Serving)-1)]
		if u.holdMessage(u.ctx, fmt.Sprintf("%s's %d to %d", u.name, in, to)) != nil {
			return
		}
		if op.Call < 0 {
			op.Call = 2 * u.clock.Load()
		}
		m := u.members[to-1]
		err := errors.New("node is down")
		if m.Target != nil {
			op.Output, err = do(m, &wire.ChunkAddr{Target: to, Epoch: u.view.Epoch, Chunk: chunk, Layout: layout})
		}
		if err == nil {
			op.Return = 2*u.clock.Load() + 1
			break
		}
		u.mu.Lock()
		position, u.view = 0, u.cluster
		u.mu.Unlock()
	}
	if in > 0 || op.Return < math.MaxInt64 {
		u.mu.Lock()
		defer u.mu.Unlock()
		u.history = append(u.history, op)
	}
}

func (u *simClient) write(value int) {
	reqID := chunkmeta.RequestID{Client: uint64(u.id), Number: uint64(value), OldestPending: uint64(value)}
	u.call(0, value, func(m *member, at *wire.ChunkAddr) (int, error) {
		return 0, m.Mutate(m.ctx, at, reqID, wire.ChangeWrite, 0, 0, []byte{byte(value), byte(value)})
	})
}

func (u *simClient) read(position int) {
	u.call(position, 0, func(m *member, at *wire.ChunkAddr) (int, error) {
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
