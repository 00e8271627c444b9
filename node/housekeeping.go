package node

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	housekeepingEvery = 250 * time.Millisecond
	collectAtOnce     = 1000 // deleted files whose chunks are removed with one call per target
)

// housekeep does what only the metadata leader does, as long as ctx lasts: it ends the sessions of dead clients, settles the
// files they were writing, removes the chunks of deleted files and finishes truncations a former leader began.
func (n *Node) housekeep(ctx context.Context) error {
	emptied := map[posix.Ino]bool{}
	collect := func(ctx context.Context) error { return n.collect(ctx, emptied) }
	return n.regularly(ctx, n.yieldIfFull, n.endSessions, n.settleOrphans, n.finishTrims, collect, n.sweep)
}

// regularly does jobs one after the other, again and again.
func (n *Node) regularly(ctx context.Context, jobs ...func(context.Context) error) error {
	tick := time.NewTicker(housekeepingEvery)
	defer tick.Stop()
	for {
		for _, job := range jobs {
			if err := job(ctx); err != nil && ctx.Err() == nil {
				n.log.Debug("housekeeping put off", zap.Error(err))
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		}
	}
}

// propose logs a command of the leader's own.
func (n *Node) propose(ctx context.Context, c command.Command) error {
	res, err := n.meta.Apply(ctx, &command.Entry{Cmd: c})
	if err == nil && res.Errno != 0 {
		return res.Errno
	}
	return err
}

// look reads this node's own state, which on the leader is the newest one.
func look[T any](ctx context.Context, n *Node, fn func(*state.State) T) (v T, err error) {
	err = n.meta.View(ctx, metadata.Local, func(s *state.State) error {
		v = fn(s)
		return nil
	})
	return v, err
}

// watchTargets tells the cluster which targets have stopped to answer and which are back, and gives up those that stay away
// as long as others hold their data.
func (n *Node) watchTargets(ctx context.Context) error {
	n.removing.Lock()
	defer n.removing.Unlock()
	change := map[placement.TargetState][]placement.TargetID{}
	var restarting []placement.TargetID
	m := n.meta.Map()
	for _, t := range m.Targets {
		h, up := n.alive(t.Node)
		if node, _ := m.Node(t.Node); h.restarted == node.Boot && t.State.Answers() {
			restarting = append(restarting, t.ID)
		}
		up = up && (!h.heard || h.serves(t.ID))
		away := n.awayFor(t.ID, up)
		if !up && t.State.Answers() { // all at once, so that no chain is left to one of them
			change[placement.Down] = append(change[placement.Down], t.ID)
		}
		switch {
		case up && !t.State.Answers() && h.heard:
			change[t.Back()] = append(change[t.Back()], t.ID)
		case !up && t.State == placement.Draining, !up && t.State == placement.Down && away > time.Duration(n.cfg.Load().Cluster.OutAfter):
			change[placement.Out] = append(change[placement.Out], t.ID)
		}
	}
	for _, state := range []placement.TargetState{placement.Down, placement.Out, placement.Up, placement.Draining} {
		ids := change[state]
		if len(ids) == 0 {
			continue
		}
		if state == placement.Down { // no chain is to go on with these alone: their disks may not have outlived the restart
			ids = append(ids, restarting...)
		}
		n.log.Warn("targets change their state", zap.Stringer("state", state), zap.Any("targets", ids))
		if err := n.propose(ctx, &command.SetTargets{Targets: ids, State: state}); err != nil {
			return err
		}
	}
	return nil
}

// fullFor is how long a target has to be the full one before it is drained: when all were full, some tell of new room later than others.
const fullFor = 5 * time.Second

// drainFull returns a job that has a target emptied which stays full. It goes on serving meanwhile.
func (n *Node) drainFull() func(context.Context) error {
	var last placement.TargetID
	var since time.Time
	return func(ctx context.Context) error {
		full := n.fullTarget()
		if full.ID != last {
			last, since = full.ID, time.Now()
		}
		if full.ID == 0 || time.Since(since) < fullFor {
			return nil
		}
		if _, err := n.administer(ctx, &wire.AdministerRequest{Action: wire.Drain, Node: full.Node, Dir: full.Path}); err != nil {
			return err
		}
		n.log.Error("storage directory is full, and is drained: make room, then run 'benchfs cluster undrain'", zap.String("node", string(full.Node)), zap.String("dir", full.Path))
		return nil
	}
}

// yieldEvery is how often a node with a full disk tries to give up the lead: the others may be as full.
const yieldEvery = 30 * time.Second

// yieldIfFull has another node lead when this one has no room for new names.
func (n *Node) yieldIfFull(ctx context.Context) error {
	if last := n.yielded.Load(); !n.meta.Full() || len(n.meta.Map().Nodes) < 2 || last != nil && time.Since(*last) < yieldEvery {
		return nil
	}
	n.yielded.Store(new(time.Now()))
	n.log.Error("the disk of the metadata is full: another node is to lead", zap.String("dir", n.dir))
	return n.meta.TransferLeadership(ctx)
}

// fullTarget returns a target that has no room for another chunk while enough others have plenty, as when another program has filled its disk.
// In a cluster that is simply full there is none.
func (n *Node) fullTarget() (full placement.Target) {
	var used, bytes int64
	roomy := map[placement.NodeID]bool{}
	for _, t := range n.meta.Map().Targets {
		h, _ := n.alive(t.Node)
		u := h.usage(t.ID)
		switch used += u.Used; {
		case t.State != placement.Up || !h.serves(t.ID):
		case u.Bytes-u.Used < n.cfg.Load().Storage.ChunkSize:
			full = t
		default:
			bytes, roomy[t.Node] = bytes+u.Bytes, true
		}
	}
	if used >= bytes*3/4 || len(roomy) < int(n.cfg.Load().Storage.Replicas) {
		return placement.Target{}
	}
	return full
}

// awayFor returns how long this leader has known that a target is down.
func (n *Node) awayFor(id placement.TargetID, up bool) time.Duration {
	n.mu.Lock()
	defer n.mu.Unlock()
	since, known := n.away[id]
	switch {
	case up:
		delete(n.away, id)
	case !known:
		since = time.Now()
		n.away[id] = since
	}
	if up {
		return 0
	}
	return time.Since(since)
}

func (n *Node) endSessions(ctx context.Context) error {
	all, err := look(ctx, n, (*state.State).Sessions)
	if err != nil {
		return err
	}
	gone := n.sessions.expired(all, time.Now())
	if len(gone) == 0 {
		return nil
	}
	n.log.Info("sessions of silent clients ended", zap.Uint64s("sessions", gone))
	return n.propose(ctx, &command.SessionEnd{Sessions: gone})
}

// settleOrphans logs the sizes of files whose writers died before they could report them.
func (n *Node) settleOrphans(ctx context.Context) error {
	files, err := look(ctx, n, (*state.State).Unsettled)
	if err != nil || len(files) == 0 {
		return err
	}
	r := &command.Report{}
	failed := map[uint8]bool{}
	for _, f := range files {
		if failed[f.Layout.Replicas] {
			continue
		}
		w, e := n.measure(ctx, f.Ino, f.Layout)
		if e != nil { // a node may be gone, for which files with more copies are not to wait
			err, failed[f.Layout.Replicas] = e, true
			continue
		}
		w.Version = f.Version
		r.Files = append(r.Files, w)
	}
	if len(r.Files) == 0 {
		return err
	}
	return n.propose(ctx, r)
}

func (n *Node) finishTrims(ctx context.Context) error {
	trims, err := look(ctx, n, (*state.State).Trims)
	for _, t := range trims {
		err = errors.Join(err, n.trim(ctx, t.Ino))
	}
	return err
}

// trim removes a truncated file's data beyond its new size from all targets and logs that this is done. It does nothing
// when that has happened meanwhile: data written since is not to be touched.
func (n *Node) trim(ctx context.Context, ino posix.Ino) error {
	turn := n.trimming[ino%posix.Ino(len(n.trimming))]
	if err := turn.Acquire(ctx, 1); err != nil {
		return err
	}
	defer turn.Release(1)
	before := n.meta.Map()
	p, err := look(ctx, n, func(s *state.State) (p *state.Trim) {
		if t, ok := s.Trimming(ino); ok {
			p = &t
		}
		return p
	})
	if err != nil || p == nil {
		return err
	}
	// Who is not needed heads no chain, and takes over what the others have when it is back.
	needed := func(m *placement.Map, t placement.Target) bool { return m.Needs(t.ID, p.Layout.Replicas) }
	err = n.someTargets(ctx, needed, func(ctx context.Context, m *placement.Map, t placement.TargetID) error {
		_, err := callTarget(ctx, n, m, t, wire.TrimFile, &wire.TrimFileRequest{Target: t, Epoch: m.Epoch, Ino: ino, Size: p.Size, Layout: p.Layout})
		return err
	})
	if err == nil { // what the log calls done, no loss of power may bring back
		err = n.someTargets(ctx, needed, func(ctx context.Context, m *placement.Map, t placement.TargetID) error {
			_, err := callTarget(ctx, n, m, t, wire.SyncChunks, &wire.SyncChunksRequest{Target: t})
			return err
		})
	}
	if err == nil && !slices.Equal(n.meta.Map().Nodes, before.Nodes) {
		err = errors.New("a node was started anew meanwhile")
	}
	if err != nil {
		return wire.Busy("truncate inode %d: %v", ino, err)
	}
	return n.propose(ctx, &command.Trimmed{Ino: ino, Size: p.Size})
}

// collect forgets deleted inodes that nobody has open, after removing their chunks. While a target is down the others get their room
// back all the same; emptied has those inodes, which are kept until it is back or out.
func (n *Node) collect(ctx context.Context, emptied map[posix.Ino]bool) error {
	now := time.Now()
	down := slices.ContainsFunc(n.meta.Map().Targets, func(t placement.Target) bool { return t.State == placement.Down })
	if !down {
		clear(emptied)
	}
	garbage, err := look(ctx, n, func(s *state.State) []state.Orphan {
		return s.Garbage(collectAtOnce, func(ino posix.Ino) bool { return emptied[ino] || n.sessions.isOpen(ino, now) })
	})
	if err != nil {
		return err
	}
	var done, data []posix.Ino
	for _, o := range garbage {
		if o.Data {
			data = append(data, o.Ino)
		}
		if !o.Data || !down {
			done = append(done, o.Ino)
		}
	}
	if err := n.removeChunks(ctx, data, down); err != nil {
		return err
	}
	if down {
		for _, ino := range data {
			emptied[ino] = true
		}
	}
	if len(done) == 0 {
		return nil
	}
	return n.propose(ctx, &command.Collected{Inos: done})
}

// sweep removes what clients wrote to files that they did not live to make.
func (n *Node) sweep(ctx context.Context) error {
	var first posix.Ino
	var unused []posix.Ino
	if found, err := look(ctx, n, func(s *state.State) (ok bool) {
		first, unused, ok = s.Strays()
		return ok
	}); err != nil || !found {
		return err
	}
	if err := n.removeChunks(ctx, unused, false); err != nil {
		return err
	}
	return n.propose(ctx, &command.Swept{First: first})
}

// removeChunks removes all chunks of inodes, or those of the targets that answer.
func (n *Node) removeChunks(ctx context.Context, inos []posix.Ino, answering bool) error {
	if len(inos) == 0 {
		return nil
	}
	wanted := func(_ *placement.Map, t placement.Target) bool {
		return t.State.Answers() || t.State == placement.Down && !answering
	}
	return n.someTargets(ctx, wanted, func(ctx context.Context, m *placement.Map, t placement.TargetID) error {
		_, err := callTarget(ctx, n, m, t, wire.RemoveFiles, &wire.RemoveFilesRequest{Target: t, Inos: inos})
		return err
	})
}

// everyTarget calls fn for each target that may hold chunks, side by side.
func (n *Node) everyTarget(ctx context.Context, fn func(context.Context, *placement.Map, placement.TargetID) error) error {
	return n.someTargets(ctx, func(_ *placement.Map, t placement.Target) bool { return t.State != placement.Out }, fn)
}

// someTargets calls fn for the wanted targets, side by side. One that fails does not keep the others from their part.
func (n *Node) someTargets(ctx context.Context, wanted func(*placement.Map, placement.Target) bool, fn func(context.Context, *placement.Map, placement.TargetID) error) error {
	m := n.meta.Map()
	var g errgroup.Group
	for _, t := range m.Targets {
		if wanted(m, t) {
			g.Go(func() error { return fn(ctx, m, t.ID) })
		}
	}
	return g.Wait()
}
