package replication

import (
	"context"
	"fmt"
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
	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport/loopback"
)

var (
	layout = placement.Layout{ChunkBytes: 4096, Replicas: 3}
	chunk  = chunkstore.ID{Ino: 2}
	group  = placement.Group(chunk.Ino, chunk.Index)
)

// world is a chain of three targets with clients, in which every message waits until it is let through.
type world struct {
	net     *loopback.Network
	members []*member
	cluster *placement.Map // as the metadata has it
	faults  int            // that may yet come
	moment  int64          // counts steps

	ctx     context.Context // of the clients
	stop    context.CancelFunc
	clients sync.WaitGroup
	users   int // clients, so far

	mu      sync.Mutex
	held    map[string]chan struct{} // messages on their way, by what they are
	history []porcupine.Operation
}

func newWorld(faults int) *world {
	w := &world{net: loopback.New(loopback.Config{}), faults: faults, held: map[string]chan struct{}{}}
	w.ctx, w.stop = context.WithCancel(context.Background())
	m := &placement.Map{Epoch: 1}
	m.Pools[2] = make([]placement.Chain, placement.Groups)
	m.Pools[2][group].Epoch = m.Epoch
	for i := range 3 {
		id := placement.TargetID(i + 1)
		name := fmt.Sprint("node", id)
		m.Nodes = append(m.Nodes, placement.Node{ID: placement.NodeID(name), Addr: name + ":1"})
		m.Targets = append(m.Targets, placement.Target{ID: id, Node: placement.NodeID(name)})
		m.Pools[2][group].Serving = append(m.Pools[2][group].Serving, id)
		w.members = append(w.members, &member{w: w, id: id, name: name, store: &disk{Store: memstore.New(1 << 20)}})
	}
	w.cluster = m
	for _, m := range w.members {
		m.start()
	}
	return w
}

// hold keeps a message until it is let through or ctx ends.
func (w *world) hold(ctx context.Context, what string) error {
	w.mu.Lock()
	for w.held[what] != nil {
		what += " again"
	}
	pass := make(chan struct{})
	w.held[what] = pass
	w.mu.Unlock()
	defer func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.held, what)
	}()
	select {
	case <-pass:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// deliver lets all messages through.
func (w *world) deliver() {
	for w.ctx.Err() == nil {
		w.mu.Lock()
		for _, pass := range w.held {
			select {
			case pass <- struct{}{}:
			default: // it is through already
			}
		}
		w.mu.Unlock()
		time.Sleep(time.Millisecond)
	}
}

// change makes a new cluster map, in which the chain is what fn makes of it.
func (w *world) change(fn func(*placement.Chain)) {
	m := *w.cluster
	m.Epoch++
	m.Pools[2] = slices.Clone(m.Pools[2])
	c := &m.Pools[2][group]
	*c = placement.Chain{Epoch: c.Epoch, Serving: slices.Clone(c.Serving), Syncing: slices.Clone(c.Syncing), Away: slices.Clone(c.Away)}
	if fn(c); !c.Same(w.cluster.Pools[2][group]) {
		c.Epoch = m.Epoch
		w.cluster = &m
	}
}

func move(id placement.TargetID, from, to *[]placement.TargetID) {
	*from = slices.DeleteFunc(*from, func(x placement.TargetID) bool { return x == id })
	*to = append(*to, id)
}

// down does what the metadata does when a target has fallen silent: the last one that serves stays.
func down(c *placement.Chain, id placement.TargetID) {
	var newest []placement.TargetID
	if slices.Contains(c.Serving, id) && len(c.Serving) > 1 {
		move(id, &c.Serving, &newest)
	} else if slices.Contains(c.Syncing, id) {
		move(id, &c.Syncing, &newest)
	}
	c.Away = append(newest, c.Away...)
}

func up(c *placement.Chain, id placement.TargetID) {
	if slices.Contains(c.Away, id) {
		move(id, &c.Away, &c.Syncing)
	}
}

// synced lets a target serve that has caught up, unless the chain has changed since epoch e. When all serve, the first is the head again.
func synced(c *placement.Chain, id placement.TargetID, e placement.Epoch) {
	if c.Epoch == e && slices.Contains(c.Syncing, id) {
		move(id, &c.Syncing, &c.Serving)
	}
	if len(c.Serving) == 3 {
		slices.Sort(c.Serving)
	}
}

// disk is a store that can refuse the next write.
type disk struct {
	*memstore.Store
	refuses atomic.Bool
}

func (d *disk) WriteAt(ctx context.Context, id chunkstore.ID, stamp chunkstore.Stamp, p []byte, off int64) error {
	if d.refuses.Swap(false) {
		return syscall.EIO
	}
	return d.Store.WriteAt(ctx, id, stamp, p, off)
}

// member is a target and the daemon around it.
type member struct {
	*Target // nil while the daemon is dead
	w       *world
	id      placement.TargetID
	name    string
	store   *disk
	cut     bool // off from the metadata
	syncing bool

	mu      sync.Mutex
	known   *placement.Map
	changed chan struct{} // closed when known changes

	ctx  context.Context // of all that the daemon does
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

func (m *member) learn() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.changed != nil {
		close(m.changed)
	}
	m.known, m.changed = m.w.cluster, make(chan struct{})
}

func (m *member) start() {
	m.learn()
	m.cut, m.syncing = false, false
	m.ctx, m.kill = context.WithCancel(context.Background())
	network := m.w.net.Node(m.name)
	l, err := network.Listen(m.ctx, m.name+":1")
	if err != nil {
		panic(err)
	}
	peers := rpc.NewClient(rpc.ClientConfig{Transport: network})
	m.Target = New(Config{
		ID: m.id, Store: m.store, Disk: m.store, Cluster: m, Peers: peers, Lease: func() bool { return !m.cut },
		Limit: rate.NewLimiter(rate.Inf, LimitBurst), Log: zap.NewNop(), Registerer: prometheus.NewRegistry(),
	})
	s := rpc.NewServer(rpc.ServerConfig{})
	m.handle(s, m.Target)
	m.runs.Go(func() {
		_ = s.Serve(m.ctx, l) // its connections are killed
		_ = peers.Close()
	})
	run := m.Run
	m.runs.Go(func() { _ = run(m.ctx) })
}

// handle answers other members, as package node does.
func (m *member) handle(s *rpc.Server, t *Target) {
	rpc.HandleBulk(s, wire.Replicate, func(ctx context.Context, r *wire.ReplicateRequest, body *bufpool.Buffer) (*wire.ReplicateReply, *bufpool.Buffer, error) {
		ctx, end := m.until(ctx)
		defer end()
		if err := m.w.hold(ctx, fmt.Sprintf("version %x to %d", r.Version, m.id)); err != nil {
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
		ctx, end := m.until(ctx)
		defer end()
		if err := m.w.hold(ctx, fmt.Sprintf("notice %x to %d", r.Upto, m.id)); err != nil {
			return nil, err
		}
		t.Committed(r)
		return &wire.Empty{}, nil
	})
	rpc.Handle(s, wire.AgreeChunk, func(ctx context.Context, r *wire.AgreeRequest) (*wire.Empty, error) {
		ctx, end := m.until(ctx)
		defer end()
		return &wire.Empty{}, t.Agree(ctx, &r.Place)
	})
	rpc.Handle(s, wire.SyncChunks, func(ctx context.Context, _ *wire.SyncChunksRequest) (*wire.SyncChunksReply, error) {
		return &wire.SyncChunksReply{}, t.Store().Sync(ctx)
	})
	rpc.Handle(s, wire.ListChunks, func(ctx context.Context, r *wire.ListChunksRequest) (*wire.ListChunksReply, error) {
		page, err := t.List(ctx, r.Epoch, r.After, min(r.Limit, 2))
		return &wire.ListChunksReply{Chunks: page}, err
	})
}

// until returns ctx, which also ends with the daemon.
func (m *member) until(ctx context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(m.ctx, cancel)
	return ctx, func() { stop(); cancel() }
}

// crash ends the daemon at once. Its store stays.
func (m *member) crash() {
	m.kill()
	m.w.net.Kill(m.name)
	m.runs.Wait()
	m.Target = nil
}

// sync does what package node does from time to time: it brings others up to date and tells the metadata.
func (m *member) sync() {
	m.syncing = true
	t, ctx := m.Target, m.ctx
	m.runs.Go(func() {
		defer func() { m.syncing = false }()
		layouts := func(posix.Ino) (placement.Layout, bool) { return layout, true }
		_ = t.Doubt(ctx, layouts) // it is asked again
		done, _ := t.Sync(ctx, layouts)
		for _, s := range done {
			if m.w.hold(ctx, fmt.Sprintf("news that %d is in sync", s.Target)) != nil {
				return
			}
			m.w.change(func(c *placement.Chain) { synced(c, s.Target, s.Chains[0].Epoch) })
		}
	})
}
