package replication

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
	"golang.org/x/time/rate"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/memstore"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport/loopback"
)

var (
	layout = placement.Layout{ChunkBytes: 4096, Replicas: 3}
	chunk  = chunkmeta.ID{Ino: 2}
	group  = layout.Slot(chunk.Ino, chunk.Index).Group(placement.MinGroups)
)

// simulation is a chain of three targets and its clients. Each message is held until the test
// releases it.
type simulation struct {
	net     *loopback.Network
	members []*member
	cluster *placement.Map       // the authoritative map
	faults  int                  // remaining fault budget
	clock   atomic.Int64         // logical time, in steps
	files   func(posix.Ino) File // the namespace

	ctx        context.Context // lifetime of the clients
	stop       context.CancelFunc
	clients    sync.WaitGroup
	numClients int

	compareCalls, compareBytes, lookups atomic.Int64

	mu      sync.Mutex
	held    map[string]chan struct{} // in-flight messages, by description
	history []porcupine.Operation
}

func newSimulation(faults int) *simulation {
	sim := &simulation{net: loopback.New(loopback.Config{}), faults: faults, held: map[string]chan struct{}{}}
	sim.ctx, sim.stop = context.WithCancel(context.Background())
	sim.files = func(posix.Ino) File { return File{Layout: layout} }
	m := &placement.Map{Epoch: 1}
	m.Pools[2] = make([]placement.Chain, placement.MinGroups)
	m.Pools[2][group].Epoch = m.Epoch
	for i := range 3 {
		id := placement.TargetID(i + 1)
		name := fmt.Sprint("node", id)
		m.Nodes = append(m.Nodes, placement.Node{ID: placement.NodeID(name), Addr: name + ":1"})
		m.Targets = append(m.Targets, placement.Target{ID: id, Node: placement.NodeID(name)})
		m.Pools[2][group].Serving = append(m.Pools[2][group].Serving, id)
		sim.members = append(sim.members,
			&member{sim: sim, id: id, name: name, store: &faultyStore{Store: memstore.New(1 << 30)}, disk: memfs.New()})
	}
	sim.cluster = m
	for _, m := range sim.members {
		m.start()
	}
	return sim
}

func (sim *simulation) copyHeld() map[string]chan struct{} {
	sim.mu.Lock()
	defer sim.mu.Unlock()
	return maps.Clone(sim.held)
}

// holdMessage blocks until the named message is released or ctx is done.
func (sim *simulation) holdMessage(ctx context.Context, label string) error {
	sim.mu.Lock()
	for sim.held[label] != nil {
		label += " again"
	}
	release := make(chan struct{})
	sim.held[label] = release
	sim.mu.Unlock()
	defer func() {
		sim.mu.Lock()
		defer sim.mu.Unlock()
		delete(sim.held, label)
	}()
	select {
	case <-release:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// deliverAll keeps releasing messages until the simulation ends.
func (sim *simulation) deliverAll() {
	for sim.ctx.Err() == nil {
		sim.mu.Lock()
		for _, release := range sim.held {
			select {
			case release <- struct{}{}:
			default: // already released
			}
		}
		sim.mu.Unlock()
		time.Sleep(time.Millisecond)
	}
}

// updateChain applies fn to the chain, moves it toward its goal if it has one, and publishes a new cluster map if it
// changed.
func (sim *simulation) updateChain(fn func(*placement.Chain)) {
	m := *sim.cluster
	m.Epoch++
	m.Pools[2] = slices.Clone(m.Pools[2])
	c := &m.Pools[2][group]
	*c = placement.Chain{
		Epoch: c.Epoch, Serving: slices.Clone(c.Serving), Syncing: slices.Clone(c.Syncing),
		Offline: slices.Clone(c.Offline), Goal: slices.Clone(c.Goal),
	}
	fn(c)
	m.AdvanceRebalance()
	c = &m.Pools[2][group]
	before := sim.cluster.Pools[2][group]
	if !c.SameMembers(before) {
		c.Epoch = m.Epoch
	} else if slices.Equal(c.Goal, before.Goal) {
		return
	}
	sim.mu.Lock() // a client that a timer wakes is not ordered after this step
	defer sim.mu.Unlock()
	sim.cluster = &m
}

func moveTarget(id placement.TargetID, from, to *[]placement.TargetID) {
	*from = slices.DeleteFunc(*from, func(x placement.TargetID) bool { return x == id })
	*to = append(*to, id)
}

// markDown mirrors the metadata's handling of an unresponsive target. The last serving member is
// never removed.
func markDown(c *placement.Chain, id placement.TargetID) {
	var newest []placement.TargetID
	if slices.Contains(c.Serving, id) && len(c.Serving) > 1 {
		moveTarget(id, &c.Serving, &newest)
	} else if slices.Contains(c.Syncing, id) {
		moveTarget(id, &c.Syncing, &newest)
	}
	c.Offline = append(newest, c.Offline...)
}

func markUp(c *placement.Chain, id placement.TargetID) {
	if slices.Contains(c.Offline, id) {
		moveTarget(id, &c.Offline, &c.Syncing)
	}
}

// markSynced promotes a resynced target to serving, unless the chain has changed since epoch e.
// Once all members serve, the original order is restored.
func markSynced(c *placement.Chain, id placement.TargetID, e placement.Epoch) {
	if c.Epoch == e && slices.Contains(c.Syncing, id) {
		moveTarget(id, &c.Syncing, &c.Serving)
	}
	if len(c.Serving) == 3 {
		slices.Sort(c.Serving)
	}
}

// markLeft drops a leaving member, unless the chain has changed since epoch e.
func markLeft(c *placement.Chain, id placement.TargetID, e placement.Epoch) {
	if c.Epoch == e && c.IsLeaving(id) {
		moveTarget(id, &c.Syncing, new([]placement.TargetID))
	}
}

// faultyStore is a store that can fail its next write.
type faultyStore struct {
	*memstore.Store
	failNext atomic.Bool
	// A full store takes no data, except under [chunkstore.WithReserve] until that is exhausted too.
	full, exhausted atomic.Bool
}

const testHeadroom = 1 << 30

func (d *faultyStore) headroom() int64 {
	if d.full.Load() {
		return 0
	}
	return testHeadroom
}

func (d *faultyStore) WriteAt(ctx context.Context, id chunkmeta.ID, stamp chunkmeta.Stamp, p []byte, off int64) error {
	if d.failNext.Swap(false) {
		return syscall.EIO
	}
	if len(p) > 0 && d.full.Load() && (d.exhausted.Load() || !chunkstore.MayUseReserve(ctx)) {
		return syscall.ENOSPC
	}
	return d.Store.WriteAt(ctx, id, stamp, p, off)
}

// member is a simulated daemon with one target.
type member struct {
	*Target     // nil while crashed
	sim         *simulation
	id          placement.TargetID
	name        string
	store       *faultyStore
	disk        *memfs.FS
	partitioned bool // from the metadata service
	syncing     bool

	mu      sync.Mutex
	known   *placement.Map
	changed chan struct{} // closed when known changes

	ctx  context.Context // lifetime of the daemon
	kill context.CancelFunc
	runs sync.WaitGroup
}

// Map implements clusterMap.
func (m *member) Map() *placement.Map {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.known
}

// WaitMap implements clusterMap.
func (m *member) WaitMap(ctx context.Context, after placement.Epoch) (*placement.Map, error) {
	for {
		m.mu.Lock()
		known, changed := m.known, m.changed
		m.mu.Unlock()
		if known.Epoch > after {
			return known, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

func (m *member) lookupFiles(_ context.Context, inos []posix.Ino) (files []File, _ error) {
	m.sim.lookups.Add(int64(len(inos)))
	for _, ino := range inos {
		files = append(files, m.sim.files(ino))
	}
	return files, nil
}

func (m *member) refreshMap() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.changed != nil {
		close(m.changed)
	}
	m.known, m.changed = m.sim.cluster, make(chan struct{})
}

func (m *member) start() {
	m.refreshMap()
	m.partitioned, m.syncing = false, false
	m.ctx, m.kill = context.WithCancel(context.Background())
	network := m.sim.net.Node(m.name)
	l, err := network.Listen(m.ctx, m.name+":1")
	if err != nil {
		panic(err)
	}
	peers := rpc.NewClient(rpc.ClientConfig{Transport: network})
	m.Target = New(Config{
		ID: m.id, Store: m.store, Disk: m.store, Cluster: m, Peers: peers, Headroom: m.store.headroom,
		HasLease: func() bool { return !m.partitioned },
		FS:       m.disk, LayoutsFile: "layouts", LookupFiles: m.lookupFiles,
		Limit: rate.NewLimiter(rate.Inf, LimitBurst), Log: zap.NewNop(), Registerer: prometheus.NewRegistry(),
	})
	m.headroom.release(reservation{members: []placement.TargetID{1, 2, 3}}, testHeadroom) // as after a first write
	s := rpc.NewServer(rpc.ServerConfig{})
	m.registerHandlers(s, m.Target)
	m.runs.Go(func() {
		_ = s.Serve(m.ctx, l) // fails when the daemon is killed
		_ = peers.Close()
	})
	run := m.Run
	m.runs.Go(func() { _ = run(m.ctx) })
}

// registerHandlers registers the replication RPCs, as node/chunkserver does.
func (m *member) registerHandlers(s *rpc.Server, t *Target) {
	rpc.HandleBulk(s, wire.Replicate,
		func(
			ctx context.Context, r *wire.ReplicateRequest, body *bufpool.Buffer,
		) (*wire.ReplicateReply, *bufpool.Buffer, error) {
			ctx, end := m.withLifetime(ctx)
			defer end()
			if r.Prev == anyVersion && r.Ticket == 0 { // changes no data, so its order does not matter
				reply, err := t.Replicate(ctx, r, nil)
				return reply, nil, err
			}
			if err := m.sim.holdMessage(ctx, fmt.Sprintf("version %x to %d", r.Version, m.id)); err != nil {
				return nil, nil, err
			}
			var p []byte
			if body != nil {
				p = body.B
			}
			reply, err := t.Replicate(ctx, r, p)
			return reply, nil, err
		})
	rpc.Handle(s, wire.Committed, func(ctx context.Context, r *wire.CommittedRequest) (*wire.Empty, error) {
		ctx, end := m.withLifetime(ctx)
		defer end()
		if err := m.sim.holdMessage(ctx, fmt.Sprintf("notice %x to %d", r.Versions, m.id)); err != nil {
			return nil, err
		}
		t.MarkClean(r)
		return &wire.Empty{}, nil
	})
	rpc.Handle(s, wire.ReconcileChunk, func(ctx context.Context, r *wire.ReconcileChunkRequest) (*wire.Empty, error) {
		ctx, end := m.withLifetime(ctx)
		defer end()
		return &wire.Empty{}, t.ReconcileUnlessSlow(ctx, &r.ChunkAddr)
	})
	rpc.Handle(s, wire.SyncChunks, func(ctx context.Context, _ *wire.SyncChunksRequest) (*wire.SyncChunksReply, error) {
		return &wire.SyncChunksReply{}, t.Store().Sync(ctx)
	})
	rpc.Handle(s, wire.ListChunks, func(ctx context.Context, r *wire.ListChunksRequest) (*wire.ListChunksReply, error) {
		page, err := t.List(ctx, r.Epoch, r.After, r.Limit)
		return &wire.ListChunksReply{Chunks: page}, err
	})
	rpc.Handle(s, wire.CompareChunks,
		func(ctx context.Context, r *wire.CompareChunksRequest) (*wire.CompareChunksReply, error) {
			reply, err := t.Compare(ctx, r)
			if err == nil {
				m.sim.compareCalls.Add(1)
				m.sim.compareBytes.Add(int64(len(codec.Append(codec.Append(nil, r), reply))))
			}
			return reply, err
		})
	rpc.Handle(s, wire.RemoveFiles, func(ctx context.Context, r *wire.RemoveFilesRequest) (_ *wire.Empty, err error) {
		remove := func(i chunkmeta.Info) error { return t.Store().Remove(ctx, i.ID) }
		for _, ino := range r.Inos {
			err = errors.Join(err, chunkstore.WalkFile(ctx, t.Store(), ino, 0, remove))
		}
		return &wire.Empty{}, err
	})
}

// withLifetime derives a context that is also cancelled when the daemon crashes.
func (m *member) withLifetime(ctx context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(m.ctx, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}

// crash kills the daemon but keeps its store.
func (m *member) crash() {
	m.kill()
	m.sim.net.Kill(m.name)
	m.runs.Wait()
	m.Target = nil
}

// startResync runs one round of the chunk server's background work: it reconciles, resyncs and
// reports the result to the metadata.
func (m *member) startResync() {
	m.syncing = true
	t, ctx := m.Target, m.ctx
	m.runs.Go(func() {
		defer func() { m.syncing = false }()
		_ = t.RequestReconcile(ctx) // retried in the next round
		left, _ := t.ConfirmLeaving(ctx, m.Map())
		done, _ := t.Resync(ctx)
		for _, s := range slices.Concat(left, done) {
			if m.sim.holdMessage(ctx, fmt.Sprintf("report that %d is in sync", s.Target)) != nil {
				return
			}
			mark := markSynced
			if s.Leaving {
				mark = markLeft
			}
			m.sim.updateChain(func(c *placement.Chain) { mark(c, s.Target, s.Chains[0].Epoch) })
		}
	})
}
