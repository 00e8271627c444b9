package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/version"
)

const (
	// watchInterval keeps the monitor's RPCs negligible beside the load, yet ends a spoiled run soon.
	watchInterval = time.Second
	// storedTimeout covers many heartbeats, so that a busy cluster is not accused of missing replicas.
	storedTimeout = 60 * timing.HeartbeatInterval
	// storedPollInterval only delays the next phase; no clock is running then.
	storedPollInterval = timing.PollInterval
)

// Target describes the system under test.
type Target struct {
	Kind       string       `json:"kind"` // "cluster", or the file system type of Dir
	Dir        string       `json:"dir,omitempty"`
	Source     string       `json:"source,omitempty"` // mount source of Dir
	Cluster    string       `json:"cluster,omitempty"`
	Class      string       `json:"class,omitempty"` // durability class: persistent or ephemeral
	Transport  string       `json:"transport,omitempty"`
	ChunkBytes uint32       `json:"chunk_bytes,omitempty"`
	Replicas   uint8        `json:"replicas,omitempty"`
	Durability string       `json:"durability"`
	Cold       string       `json:"cold"` // how caches were dropped
	Nodes      []TargetNode `json:"nodes,omitempty"`
	Health     string       `json:"health,omitempty"`
}

// TargetNode is a node of the cluster under test.
type TargetNode struct {
	ID           string `json:"id"`
	State        string `json:"state"` // up, down
	Role         string `json:"role"`
	admin.Daemon        // zero if the node is down
}

// monitor describes the system under test, checks its health and drops its caches.
type monitor struct {
	location   Location
	files      fileSystem
	cluster    *client.FS // nil if the target is not BenchFS
	degraded   bool       // replicas were missing at the start, as Health says
	root       string     // path of the location within the cluster
	dropGlobal bool       // drop all kernel caches, not just those of the benchmark's files
	Target
}

func openMonitor(ctx context.Context, p Location, onlyFiles bool) (_ *monitor, err error) {
	// Only root may drop all of the kernel's caches.
	w := &monitor{location: p, dropGlobal: os.Geteuid() == 0 && !onlyFiles}
	defer func() {
		if err != nil {
			err = errors.Join(err, w.close())
		}
	}()

	// A directory may be a BenchFS mount. Then the cluster behind it is contacted too, since the mount offers no
	// way to drop the nodes' caches or to notice that one has restarted.
	if servers, ok := p.Cluster(); ok {
		w.cluster, err = client.Dial(ctx, client.Config{Servers: servers})
		if err != nil {
			return nil, err
		}
		if err := w.describeCluster(ctx); err != nil {
			return nil, err
		}
	}

	w.Kind = "cluster"
	if p.Dir != "" {
		m, err := mountOf(p.Dir)
		if err != nil {
			return nil, err
		}
		w.Kind = m.Type
		w.Source = m.Source
		w.Dir = p.Dir

		// The benchmark names files relative to the directory, but checkLayout asks the cluster, and needs this
		// prefix.
		w.root = m.relPath
	}

	w.Cold = w.describeCacheDrop()
	w.files, err = p.open(ctx, false) // it decides what to remove, so it must not see stale data
	return w, err
}

func (w *monitor) close() (err error) {
	if w.files != nil {
		err = w.files.Close()
	}
	if w.cluster != nil {
		err = errors.Join(err, w.cluster.Close())
	}
	return err
}

func (w *monitor) describeCacheDrop() string {
	var how []string
	if w.cluster != nil {
		how = append(how, "chunk caches of all nodes dropped")
	}
	if w.location.Dir != "" && w.dropGlobal {
		how = append(how, "kernel caches dropped")
	} else if w.location.Dir != "" {
		how = append(how, "benchmark files evicted from the page cache")
	}
	return strings.Join(how, ", ")
}

// dropCaches evicts the data under dir from the kernel's and the nodes' caches.
func (w *monitor) dropCaches(ctx context.Context, dir string) error {
	if w.location.Dir != "" {
		if err := localFS(w.location.Dir).dropCaches(dir, w.dropGlobal); err != nil {
			return fmt.Errorf("drop kernel caches: %w", err)
		}
	}
	for _, n := range w.upNodes() {
		if err := admin.New(w.cluster).DropCaches(ctx, n.ID); err != nil {
			return err
		}
	}
	return nil
}

// upNodes returns the nodes that were up at the start of the run.
func (t *Target) upNodes() []TargetNode {
	return slices.DeleteFunc(slices.Clone(t.Nodes), func(n TargetNode) bool { return n.State != "up" })
}

// countLocalNodes counts the nodes available for short-circuit reads from this host.
func (t *Target) countLocalNodes() int {
	return len(slices.DeleteFunc(t.upNodes(), func(n TargetNode) bool { return !n.Local }))
}

// hasRemoteNode reports whether any node that is up runs on another machine.
func (t *Target) hasRemoteNode() bool {
	return slices.ContainsFunc(t.Nodes, func(n TargetNode) bool { return n.Remote })
}

// joinDistinct returns the distinct values of a field across the up nodes, comma-separated.
func (t *Target) joinDistinct(field func(TargetNode) string) string {
	var all []string
	for _, n := range t.upNodes() {
		all = append(all, field(n))
	}
	slices.Sort(all)
	return strings.Join(slices.Compact(all), ", ")
}

func (w *monitor) describeCluster(ctx context.Context) error {
	s, err := admin.New(w.cluster).Status(ctx)
	if err != nil {
		return fmt.Errorf("get cluster status: %w", err)
	}
	w.Cluster = s.ClusterID
	w.Class = s.Durability

	// The probes record each daemon's boot ID, by which checkNodes later detects a restart. A node that is already
	// down is no error: a degraded cluster can be measured, as long as the report says so.
	for _, n := range s.Nodes {
		node := TargetNode{ID: n.ID, State: n.State, Role: n.Role}
		if n.State == "up" {
			node.Daemon, err = admin.New(w.cluster).Probe(ctx, node.ID)
			if err != nil {
				return err
			}
		}
		w.Nodes = append(w.Nodes, node)
	}

	// RDMA falls back to TCP silently, so the report names what a connection really uses. A check may have to wait
	// for the connection's setup, so they run concurrently. Each writes only its own element.
	var checks sync.WaitGroup
	for i, n := range w.Nodes {
		checks.Go(func() {
			if n.State == "up" && admin.New(w.cluster).UsesRDMA(ctx, n.ID) {
				w.Nodes[i].Transport = "ucx"
			}
		})
	}
	checks.Wait()
	w.Transport = w.joinDistinct(func(n TargetNode) string { return n.Transport })
	w.Health = fmt.Sprintf("%d of %d nodes up", len(w.upNodes()), len(w.Nodes))

	// checkLayout must not expect all replicas from a cluster that cannot store them.
	w.degraded = len(w.upNodes()) < len(w.Nodes) || s.Groups.Degraded > 0
	if c := s.Groups; c.Moving+c.Degraded+c.Unavailable > 0 {
		w.Health += fmt.Sprintf("; placement groups: %d misplaced, %d degraded, %d unavailable",
			c.Moving, c.Degraded, c.Unavailable)
	}
	return nil
}

// checkNodes returns an error if a node has failed or restarted during the run, which invalidates
// the results.
func (w *monitor) checkNodes(ctx context.Context) error {
	for _, n := range w.upNodes() {
		now, err := admin.New(w.cluster).Probe(ctx, n.ID)
		if err != nil {
			return err
		}
		if now.Boot != n.Boot {
			return fmt.Errorf("node %s restarted during the run", n.ID)
		}
	}
	return nil
}

// watchNodes polls the nodes until one fails or ctx is done.
func (w *monitor) watchNodes(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(watchInterval):
		}
		if err := w.checkNodes(ctx); err != nil {
			return err
		}
	}
}

// checkLayout records a file's chunk size and replication factor, and checks that the nodes hold that
// many replicas of the bytes written.
func (w *monitor) checkLayout(ctx context.Context, name string, bytes int64) error {
	if w.cluster == nil {
		return nil
	}
	l, err := w.cluster.Layout(path.Join(w.root, name))
	// A mount may expose a subtree or use other credentials, so there the layout is optional.
	if err != nil && w.location.Dir == "" {
		return err
	}
	w.ChunkBytes = l.ChunkBytes
	w.Replicas = l.Replicas
	if w.degraded || l.Replicas < 2 {
		return nil // reading the data back proves one replica
	}
	return AwaitStored(ctx, admin.New(w.cluster).Status, bytes*int64(l.Replicas))
}

// AwaitStored waits until the nodes' heartbeats report at least want bytes in use, for up to 30 seconds.
func AwaitStored(ctx context.Context, status func(context.Context) (*admin.Status, error), want int64) error {
	for start := time.Now(); ; time.Sleep(storedPollInterval) {
		s, err := status(ctx)
		if err != nil {
			return err
		}
		var used int64
		for _, n := range s.Nodes {
			used += n.Used
		}
		if used >= want {
			return nil
		} else if time.Since(start) > storedTimeout {
			return fmt.Errorf("replicas are missing: the nodes store %d bytes, want %d", used, want)
		}
	}
}

func describeMachine() Machine {
	m := Machine{CPUs: runtime.GOMAXPROCS(0), Version: version.String()}
	m.Host, _ = os.Hostname()
	var u unix.Utsname
	if unix.Uname(&u) == nil {
		m.Kernel = unix.ByteSliceToString(u.Release[:])
	}
	if text, err := os.ReadFile("/proc/loadavg"); err == nil {
		_, _ = fmt.Sscan(string(text), &m.Load) // optional
	}
	return m
}
