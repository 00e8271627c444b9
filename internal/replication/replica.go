// Package replication makes a target a member of the chains that hold its chunks. DESIGN.md has the protocol and why it is safe.
package replication

import (
	"context"
	"errors"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
	"golang.org/x/time/rate"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// mapPatience is how long a request waits for a cluster map that its sender has and this node has not.
const mapPatience = 2 * time.Second

// clusterMap is the part of the metadata service that a target needs.
type clusterMap interface {
	Map() *placement.Map
	WaitMap(ctx context.Context, after placement.Epoch) (*placement.Map, error)
}

// Config says what a Target is made of.
type Config struct {
	ID      placement.TargetID
	Store   chunkstore.Store
	Disk    chunkstore.Store // what is below Store's cache, to check what the disk really has
	Cluster clusterMap
	Peers   *rpc.Client
	// Lease reports whether the cluster still counts on this node: false once others may have been told to take over.
	Lease func() bool
	// Unsure is called when readers may no longer rely on what they know of a chunk here; nil means that nobody wants to know. It must not wait.
	Unsure func(chunkstore.ID)
	// Limit bounds how many bytes are copied in a second to members that catch up.
	Limit      *rate.Limiter
	Log        *zap.Logger
	Registerer prometheus.Registerer
}

// Target serves the chunks of one storage directory. Its methods return *wire.Status for whatever the sender can act on.
type Target struct {
	cfg      Config
	progress *progress
	locks    locks
	damage   damage

	changes changes

	mu sync.Mutex
	// unsure has the chunks whose version here may not have reached all members.
	unsure map[chunkstore.ID]uint64
	// doubts is what unsure was at the last [Target.Doubt].
	doubts map[chunkstore.ID]uint64
	// notices has, by member, the versions it may show to readers but has not been told of.
	notices map[placement.TargetID]map[chunkstore.ID]uint64
	wake    chan struct{}
	// asked has the clients' changes under way.
	asked map[chunkstore.Ticket]struct{}
}

// New returns a target. [Target.Run] must run for replicas other than the head to serve reads of fresh data.
func New(cfg Config) *Target {
	if cfg.Unsure == nil {
		cfg.Unsure = func(chunkstore.ID) {}
	}
	return &Target{
		cfg:      cfg,
		progress: newProgress(cfg.Registerer),
		unsure:   map[chunkstore.ID]uint64{},
		notices:  map[placement.TargetID]map[chunkstore.ID]uint64{},
		wake:     make(chan struct{}, 1),
		asked:    map[chunkstore.Ticket]struct{}{},
	}
}

// ID returns the target's id.
func (t *Target) ID() placement.TargetID { return t.cfg.ID }

// Store returns the storage below the protocol.
func (t *Target) Store() chunkstore.Store { return t.cfg.Store }

// KnownMap returns this node's cluster map, which is of epoch e or newer.
func (t *Target) KnownMap(ctx context.Context, e placement.Epoch) (*placement.Map, error) {
	m := t.cfg.Cluster.Map()
	if e <= m.Epoch {
		return m, nil
	}
	wait, cancel := context.WithTimeout(ctx, mapPatience)
	defer cancel()
	m, err := t.cfg.Cluster.WaitMap(wait, e-1)
	if err != nil {
		return nil, wire.Busy("cluster map of epoch %d has not arrived here", e)
	}
	return m, nil
}

// chain returns the chunk's chain as this node knows it, or tells the sender that his map is too old.
func (t *Target) chain(ctx context.Context, p *wire.Place) (placement.Chain, error) {
	m, err := t.KnownMap(ctx, p.Epoch)
	if err != nil {
		return placement.Chain{}, err
	}
	chain, ok := m.Locate(p.Layout, p.Chunk.Ino, p.Chunk.Index)
	if !ok || p.Epoch < chain.Epoch || p.Target != t.cfg.ID {
		return placement.Chain{}, moved(m.Epoch, "the chunk's chain has changed")
	}
	return chain, nil
}

func moved(e placement.Epoch, text string) *wire.Status {
	return &wire.Status{Class: wire.Redirect, Errno: syscall.EAGAIN, Epoch: e, Text: text}
}

// ReadAt fills p from the chunk for a client. io.EOF means that the chunk ends within the range.
func (t *Target) ReadAt(ctx context.Context, at *wire.Place, p []byte, off int64) (n int, err error) {
	err = t.Look(ctx, at, func() (err error) {
		if n, err = t.cfg.Store.ReadAt(ctx, at.Chunk, p, off); errors.Is(err, chunkstore.ErrCorrupt) {
			t.damage.add(at.Chunk)
		}
		return err
	})
	return n, err
}

// Look calls fn while the chunk here is what readers may see.
func (t *Target) Look(ctx context.Context, at *wire.Place, fn func() error) error {
	chain, err := t.chain(ctx, at)
	if err != nil {
		return err
	}
	position := slices.Index(chain.Serving, t.cfg.ID)
	if position < 0 {
		return moved(t.cfg.Cluster.Map().Epoch, "this target does not serve the chunk")
	}
	if at.Chunk.Ino <= chain.Lost { // otherwise a chunk that is missing is a hole
		if v, err := t.version(ctx, at.Chunk); err == nil && (v == 0 || v == partial && position == 0) {
			return wire.Damaged("chunk %v was lost with the last target that had it", at.Chunk)
		}
	}
	if len(chain.Serving) == 1 && len(chain.Syncing) == 0 {
		return fn()
	}
	if !t.cfg.Lease() {
		return wire.Busy("this node has lost touch with the cluster")
	}
	unlock, err := t.settled(ctx, at, chain, position == 0)
	if err != nil {
		return err
	}
	defer unlock()
	return fn()
}

// settled returns with the chunk locked for reading and its version held by all members. Only the head can bring that
// about; the others send the reader there.
func (t *Target) settled(ctx context.Context, at *wire.Place, chain placement.Chain, head bool) (func(), error) {
	for {
		unlock, err := t.locks.shared(ctx, at.Chunk)
		if err != nil {
			return nil, err
		}
		if !t.isUnsure(at.Chunk) {
			return unlock, nil
		}
		unlock()
		if !head {
			return nil, moved(chain.Epoch, "the chunk is being written: ask the chain's head")
		}
		err = t.resolve(ctx, at, chain)
		// A member that has no room keeps its old copy. The head's is still good to read.
		if errors.Is(err, syscall.ENOSPC) {
			return t.locks.shared(ctx, at.Chunk)
		}
		if err != nil {
			return nil, err
		}
	}
}

// resolve makes all members agree on the head's copy after a change that did not reach them all.
func (t *Target) resolve(ctx context.Context, at *wire.Place, chain placement.Chain) error {
	defer t.changes.begin()()
	unlock, err := t.locks.exclusive(ctx, at.Chunk)
	if err != nil {
		return err
	}
	defer unlock()
	return t.resolveLocked(ctx, at, chain)
}

func (t *Target) resolveLocked(ctx context.Context, at *wire.Place, chain placement.Chain) error {
	if !t.isUnsure(at.Chunk) {
		return nil
	}
	// A change that changes nothing but the version: whoever lacks the version before gets the whole chunk.
	info, err := t.cfg.Store.Stat(ctx, at.Chunk)
	same := change{kind: wire.ChangeTruncate, n: info.Length}
	if errors.Is(err, chunkstore.ErrNotFound) {
		same.kind = wire.ChangeRemove
	} else if err != nil {
		return err
	}
	return t.spread(ctx, at, chain, info.Version, same)
}

// Change applies a change as the head of the chunk's chain, and returns when all members have it. One that by names and that was
// carried out before is not carried out again. It returns a [ForgottenError] when nobody knows whether it was.
func (t *Target) Change(ctx context.Context, at *wire.Place, by chunkstore.Ticket, kind wire.Change, off, n int64, body []byte) error {
	defer t.changes.begin()()
	chain, err := t.chain(ctx, at)
	if err != nil {
		return err
	}
	if len(chain.Serving) == 0 || chain.Serving[0] != t.cfg.ID {
		return moved(t.cfg.Cluster.Map().Epoch, "this target is not the head of the chunk's chain")
	}
	c := change{kind: kind, off: off, n: n, body: body}
	if by.Client != 0 {
		if !t.begin(by) {
			return wire.Busy("the change is under way already")
		}
		defer t.end(by)
		c.past = &chunkstore.Past{Tickets: []chunkstore.Ticket{by}}
	}
	if len(chain.Serving) == 1 && len(chain.Syncing) == 0 {
		return t.alone(ctx, at.Chunk, chain, by, c)
	}
	unlock, err := t.locks.exclusive(ctx, at.Chunk)
	if err != nil {
		return err
	}
	defer unlock()
	if err := t.resolveLocked(ctx, at, chain); err != nil {
		return err
	}
	prev, done, err := t.recall(ctx, at.Chunk, by)
	if err != nil || done {
		return err
	}
	return t.spread(ctx, at, chain, prev, c)
}

// alone applies a change where nobody else has a copy. Changes of one chunk go side by side then: the store keeps them
// apart. The version still grows, so that a copy made earlier shows as old.
func (t *Target) alone(ctx context.Context, id chunkstore.ID, chain placement.Chain, by chunkstore.Ticket, c change) error {
	prev, done, err := t.recall(ctx, id, by)
	if err != nil || done {
		return err
	}
	return c.apply(ctx, t.cfg.Store, id, chunkstore.Stamp{Version: next(prev, chain.Epoch), Past: c.past})
}

func (t *Target) version(ctx context.Context, id chunkstore.ID) (uint64, error) {
	info, err := t.cfg.Store.Stat(ctx, id)
	if err != nil && !errors.Is(err, chunkstore.ErrNotFound) {
		return 0, err
	}
	return info.Version, nil
}

// next returns the version behind prev. It holds the chain's epoch, so that two heads never give the same one.
func next(prev uint64, e placement.Epoch) uint64 { return max(prev+1, uint64(e)<<32) }

// newest returns the stored version of a chunk, or that of a later change which has failed here: other members may have it.
func (t *Target) newest(id chunkstore.ID, stored uint64) uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return max(stored, t.unsure[id])
}

func (t *Target) isUnsure(id chunkstore.ID) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, ok := t.unsure[id]
	return ok
}

func (t *Target) setUnsure(id chunkstore.ID, version uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.unsure[id] = version
	t.cfg.Unsure(id) // even if the change fails here: others may have it
}

// change is one change of a chunk.
type change struct {
	kind   wire.Change
	off, n int64
	body   []byte
	past   *chunkstore.Past // what the chunk is to remember of it
}

func (c *change) apply(ctx context.Context, s chunkstore.Store, id chunkstore.ID, stamp chunkstore.Stamp) error {
	switch c.kind {
	case wire.ChangeWrite:
		return s.WriteAt(ctx, id, stamp, c.body, c.off)
	case wire.ChangePunch:
		return s.Punch(ctx, id, stamp, c.off, c.n)
	case wire.ChangeTruncate:
		return s.Truncate(ctx, id, stamp, c.n)
	default:
		return s.Remove(ctx, id)
	}
}
