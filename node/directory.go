package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"math/bits"
	"path/filepath"
	"sync/atomic"
	"syscall"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
	"golang.org/x/time/rate"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/chunkstore/cache"
	"github.com/benchfs/benchfs/chunkstore/extent"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/replication"
	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// directory is a place where this node keeps chunks: a target of the cluster. When it fails, the others go on.
type directory struct {
	*replication.Target // nil until the node is a member, and when the directory cannot be used
	path                string
	instance            uint64
	log                 *zap.Logger
	fault               atomic.Pointer[string] // why it is out of use, until the next start
	room                atomic.Int64           // bytes that it could take when it was last checked
	damaged             bool                   // its index cannot be read, though the disk can

	store   chunkstore.Store
	cache   *cache.Store  // within store
	disk    *extent.Store // below the cache
	metrics prometheus.Registerer
	scrubs  scrubber
}

func copyLimit(cfg *config.Config) rate.Limit {
	if cfg.Cluster.RepairMBPerSec == 0 {
		return rate.Inf
	}
	return rate.Limit(cfg.Cluster.RepairMBPerSec << 20)
}

// mark is the file by which a directory is known again.
type mark struct {
	Format   int              `json:"format"`
	NodeID   placement.NodeID `json:"node_id"`
	Instance uint64           `json:"instance"`
	Made     bool             `json:"made"` // there is a chunk store; if it is missing, its data is lost
}

const markFormat = 1

func markFile(dir string) string { return filepath.Join(dir, "target.json") }

// errEmptied is why a directory is not used that has lost what it held.
var errEmptied = errors.New("its chunks are gone: mount its disk, or give them up with 'benchfs cluster remove NODE:DIR' and start the node again")

// openDirectories opens what holds chunks. A directory that cannot be used is out of use; the daemon and the others are not.
func (n *Node) openDirectories(_ context.Context, cfg *config.Config) error {
	n.copying = rate.NewLimiter(copyLimit(cfg), replication.LimitBurst)
	paths := cfg.Storage.Dirs
	if len(paths) == 0 {
		paths = []string{"."}
	}
	for _, p := range paths {
		if !filepath.IsAbs(p) {
			p = filepath.Join(n.dir, p)
		}
		d := &directory{path: p, log: n.log.With(zap.String("dir", p))}
		d.scrubs.wake = make(chan struct{}, 1)
		n.dirs = append(n.dirs, d)
	}
	for _, d := range n.dirs {
		if err := n.openDirectory(cfg, d); err != nil {
			d.fail(err)
			d.damaged = errors.Is(err, extent.ErrDamaged) && !errors.As(err, new(syscall.Errno))
		}
	}
	return nil
}

// discard removes damaged chunk stores that the cluster can do without, because others have all copies or a person has given them up.
// What is left is an empty directory.
func (n *Node) discard(ctx context.Context) {
	for _, d := range n.dirs {
		if !d.damaged {
			continue
		}
		if err := n.release(ctx, d); err != nil {
			text := fmt.Sprintf("%s; not made anew: %v", *d.fault.Load(), err)
			d.fault.Store(&text)
			d.log.Error("damaged storage directory not made anew", zap.Error(err))
			continue
		}
		d.log.Warn("damaged storage directory made anew: its copies come from others")
	}
}

func (n *Node) release(ctx context.Context, d *directory) error {
	if err := n.insist(ctx, func(ctx context.Context) error { return n.disclaim(ctx, d) }); err != nil {
		return err
	}
	fsys, chunks := n.host.FS, filepath.Join(d.path, "chunks")
	err := fsys.Remove(markFile(d.path))
	if err == nil {
		err = vfs.RemoveAll(fsys, chunks) // nobody needs it, and its space is wanted
	}
	if err == nil {
		err = fsys.SyncDir(d.path)
	}
	return err
}

var beforeDisclaim = failpoint.New("node.damaged.before-disclaim")

// disclaim has the cluster no longer count on what a directory held.
func (n *Node) disclaim(ctx context.Context, d *directory) error {
	if _, held := n.targetOf(d); !held {
		return nil
	}
	if err := beforeDisclaim.Pass(); err != nil {
		return err
	}
	_, leader := n.meta.Leader()
	r := &wire.AdministerRequest{Action: wire.Remove, Node: n.self.ID, Dir: d.path}
	_, err := rpc.Call(ctx, n.rpc, leader, wire.Administer, r)
	var st *wire.Status
	switch {
	case errors.Is(err, syscall.ENOENT): // an attempt without an answer has done it
		return nil
	case errors.As(err, &st) && st.Class == wire.Errno:
		return &refusedError{err}
	}
	return err
}

func (n *Node) openDirectory(cfg *config.Config, d *directory) error {
	m, err := n.recognize(d)
	if err != nil {
		return err
	}
	driver := "sync"
	if cfg.Storage.UseIOUring {
		driver = "uring"
	}
	// The metrics of a store that does not open go with it.
	metrics, share := prometheus.NewRegistry(), int64(len(n.dirs))
	s, err := extent.Open(extent.Config{
		Dir: filepath.Join(d.path, "chunks"), MaxBytes: int64(cfg.Storage.MaxStorageGB) << 30 / share,
		FS: n.host.FS, Now: n.host.Now, Driver: driver, Log: d.log.Named("chunkstore"), Registerer: metrics, Moved: n.moved, Losing: n.losing,
	})
	if err != nil {
		return fmt.Errorf("open chunk store: %w", err)
	}
	d.disk = s
	d.room.Store(s.Room())
	d.cache = cache.New(s, int64(cfg.Cache.ChunkCacheMB)<<20/share)
	d.store = chunkstore.Instrument(d.cache, metrics)
	n.closers = append(n.closers, d.store.Close)
	d.metrics = prometheus.WrapRegistererWith(prometheus.Labels{"dir": d.path}, n.registry)
	if err := d.metrics.Register(metrics); err != nil {
		return err
	}
	if m.Made {
		return nil
	}
	m.Made = true
	return m.save(n.host.FS, d.path)
}

// recognize finds out whose directory it is, and takes one that is nobody's.
func (n *Node) recognize(d *directory) (*mark, error) {
	fsys, m := n.host.FS, &mark{}
	known := n.who.Dirs[d.path]
	b, err := vfs.ReadFile(fsys, markFile(d.path))
	switch {
	case errors.Is(err, fs.ErrNotExist) && known != 0:
		d.instance = known
		return nil, errEmptied
	case errors.Is(err, fs.ErrNotExist):
		return n.take(d)
	case err != nil:
		return nil, err
	}
	if err := json.Unmarshal(b, m); err != nil {
		return nil, fmt.Errorf("%w: %s: %w", ErrDamaged, markFile(d.path), err)
	}
	d.instance = m.Instance
	if m.Format != markFormat || m.NodeID != n.self.ID {
		return nil, fmt.Errorf("it belongs to node %q, format %d", m.NodeID, m.Format)
	}
	if _, err := fsys.Stat(filepath.Join(d.path, "chunks", "format")); m.Made && err != nil {
		return nil, fmt.Errorf("%w (%w)", errEmptied, err)
	}
	return m, n.remember(d)
}

// take makes a directory that holds nothing one of this node's.
func (n *Node) take(d *directory) (*mark, error) {
	if d.path != n.dir {
		if err := n.host.FS.MkdirAll(d.path, 0o750); err != nil {
			return nil, err
		}
		if err := refuseForeign(n.host.FS, d.path); err != nil {
			return nil, err
		}
	}
	d.instance = draw()
	m := &mark{Format: markFormat, NodeID: n.self.ID, Instance: d.instance}
	if err := m.save(n.host.FS, d.path); err != nil {
		return nil, err
	}
	return m, n.remember(d)
}

func (m *mark) save(fsys vfs.FS, dir string) error {
	b, err := json.MarshalIndent(m, "", "  ")
	if err != nil {
		return err
	}
	return vfs.WriteFile(fsys, markFile(dir), append(b, '\n'), 0o640)
}

// remember notes in the data directory which directories the node has, so that an empty one is noticed.
func (n *Node) remember(d *directory) error {
	if n.who.Dirs[d.path] == d.instance {
		return nil
	}
	if n.who.Dirs == nil {
		n.who.Dirs = map[string]uint64{}
	}
	n.who.Dirs[d.path] = d.instance
	return n.who.save(n.host.FS, n.dir)
}

// renew makes empty directories anew whose old contents the cluster has given up. It reports whether there were any.
func (n *Node) renew(ctx context.Context) (some bool) {
	n.discard(ctx)
	for _, d := range n.dirs {
		if _, held := n.targetOf(d); d.store != nil || held && !d.damaged || n.who.Dirs[d.path] == 0 {
			continue
		}
		if _, err := n.host.FS.Stat(markFile(d.path)); !errors.Is(err, fs.ErrNotExist) {
			continue
		}
		delete(n.who.Dirs, d.path)
		if err := n.openDirectory(n.cfg.Load(), d); err != nil {
			d.fail(err)
			continue
		}
		d.fault.Store(nil)
		d.log.Info("empty directory taken into use")
		some = true
	}
	return some
}

// targetOf returns the target that the cluster knows a directory as.
func (n *Node) targetOf(d *directory) (placement.TargetID, bool) {
	for _, t := range n.meta.Map().Targets {
		if t.Node == n.self.ID && t.Instance == d.instance {
			return t.ID, true
		}
	}
	return 0, false
}

// resizeCaches shares memory out to the directories' caches.
func (n *Node) resizeCaches(bytes int64) {
	for _, d := range n.dirs {
		if d.cache != nil {
			d.cache.Resize(bytes / int64(len(n.dirs)))
		}
	}
}

// held adds up what the directories hold.
func (n *Node) held() (u chunkstore.Usage) {
	for _, d := range n.dirs {
		if d.store != nil {
			s := d.store.Usage()
			u.Capacity, u.Used, u.Chunks = u.Capacity+s.Capacity, u.Used+s.Used, u.Chunks+s.Chunks
		}
	}
	return u
}

// fail puts the directory out of use.
func (d *directory) fail(err error) {
	text := err.Error()
	if d.fault.CompareAndSwap(nil, &text) {
		d.log.Error("storage directory out of use until a restart", zap.Error(err))
	}
}

// check fails a directory whose disk has gone, or is another one now.
func (d *directory) check(fsys vfs.FS) {
	d.room.Store(d.disk.Room())
	b, err := vfs.ReadFile(fsys, markFile(d.path))
	var m mark
	if err == nil {
		err = json.Unmarshal(b, &m)
	}
	if err == nil && m.Instance != d.instance {
		err = errEmptied
	}
	if err != nil {
		d.fail(err)
	}
}

// changeError is chunkError for changes. A disk that refuses one is out of use until the next start: the cluster goes on with the
// other copies, if there are any, and the sender repeats the change there.
func (d *directory) changeError(err error) error {
	var others *wire.Status
	if errors.As(err, &others) || !errors.Is(err, chunkstore.ErrFailed) && !errors.Is(err, syscall.EIO) && !errors.Is(err, syscall.EROFS) {
		return chunkError(err)
	}
	d.fail(err)
	return wire.Busy("%v", err)
}

func (d *directory) usage(id placement.TargetID) wire.TargetUsage {
	u := wire.TargetUsage{Target: id}
	if d.store != nil {
		s := d.store.Usage()
		u.Bytes, u.Used, u.Chunks = s.Used+d.room.Load(), s.Used, s.Chunks
	}
	if d.Target != nil {
		p := d.Progress()
		u.SyncDone, u.SyncTotal, u.SyncLeft = p.Done, p.Total, int64(p.Left.Seconds())
	}
	if text := d.fault.Load(); text != nil {
		u.Fault = *text
	}
	return u
}

// describe tells the cluster what it has to know of a directory that can be used.
func (d *directory) describe(cfg *config.Config) placement.Directory {
	bytes := d.store.Usage().Capacity
	return placement.Directory{
		Instance: d.instance, Path: d.path, Domain: cfg.Node.Domain, Weight: weight(bytes, cfg.Storage.Weight), Bytes: bytes,
	}
}

// weight returns a target's share of the data. Disks of about the same size count as equal.
func weight(bytes int64, percent int) uint32 {
	w := uint64(bytes>>20) * uint64(percent) / 100 >> 6 // of 64 MiB, so that it fits
	if drop := bits.Len64(w) - 4; drop > 0 {
		w = (w + 1<<(drop-1)) >> drop << drop
	}
	return uint32(max(min(w, 1<<31), 1))
}
