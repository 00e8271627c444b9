// Package simulate runs complete nodes, including Raft, in one process. Disks lose unsynced data on
// power loss, the network can be partitioned, and time is virtual, so hours pass in seconds.
package simulate

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/loopback"
)

// Cluster is a set of simulated nodes. It must be used inside a testing/synctest bubble.
type Cluster struct {
	Net   *loopback.Network
	Nodes []*Node

	t          testing.TB
	dir        string
	replicas   int
	chunkBytes int64
	options    []Option
	http       *loopback.Network
	nodeSeq    int
	clientSeq  atomic.Int32

	raftStopped atomic.Value // string; see StopRaftTo
}

// Option changes the configuration of each node.
type Option func(*config.Config)

// OnPebble keeps the namespace on disk. Without a cache, checkpoints are frequent. Every cluster has this
// option if BENCHFS_NODE_METADATA_STORE is "pebble".
func OnPebble(cfg *config.Config) {
	cfg.Node.MetadataStore = "pebble"
	cfg.Cache.PebbleCacheMB = 0
}

// Up starts a cluster of n nodes. The caller must stop it with [Cluster.Down].
func Up(t testing.TB, n, replicas int, chunkBytes int64, options ...Option) *Cluster {
	c := &Cluster{
		Net: loopback.New(defaultNetwork), t: t, dir: t.TempDir(), replicas: replicas, chunkBytes: chunkBytes,
		options: options, http: loopback.New(loopback.Config{}),
	}
	for range n {
		c.newNode()
	}
	for _, m := range c.Nodes {
		m.cfg.Network.Peers = c.Addrs()
		m.Start()
	}
	return c
}

func (c *Cluster) newNode() *Node {
	cfg := config.Default()
	cfg.Node.NodeID = fmt.Sprintf("node%d", c.nodeSeq)
	cfg.Node.DataDir = filepath.Join(c.dir, cfg.Node.NodeID)
	cfg.Network.BindAddr = cfg.Node.NodeID + ":1"
	cfg.Storage.Replicas = c.replicas
	cfg.Storage.ChunkSize = c.chunkBytes
	cfg.Metrics.PushInterval = 0
	cfg.Cluster.MetadataReplicas = 3 // so that small clusters have storage-only nodes
	if os.Getenv("BENCHFS_NODE_METADATA_STORE") == "pebble" {
		OnPebble(cfg)
	}
	for _, option := range c.options {
		option(cfg)
	}
	m := &Node{Name: cfg.Node.NodeID, c: c, cfg: cfg, disk: memfs.New()}
	c.Nodes = append(c.Nodes, m)
	c.nodeSeq++
	return m
}

// AddNode starts a new node that joins the cluster.
func (c *Cluster) AddNode() {
	peers := c.Addrs()
	m := c.newNode()
	m.cfg.Network.Peers = peers
	m.Start()
}

// RemoveNode stops a node and deletes it from Nodes. It does not change the cluster map.
func (c *Cluster) RemoveNode(m *Node) {
	m.Stop()
	c.Nodes = slices.DeleteFunc(c.Nodes, func(n *Node) bool { return n == m })
}

// Addrs returns the nodes' addresses.
func (c *Cluster) Addrs() (all []string) {
	for _, m := range c.Nodes {
		all = append(all, m.cfg.Network.BindAddr)
	}
	return all
}

// defaultNetwork models a fast LAN.
var defaultNetwork = loopback.Config{MinDelay: 50 * time.Microsecond, MaxDelay: 500 * time.Microsecond}

// ImpairNetwork drops frames with probability drop and delays the rest by up to delay. A dropped
// frame also breaks its connection.
func (c *Cluster) ImpairNetwork(drop float64, delay time.Duration) {
	n := defaultNetwork
	n.Drop = drop
	n.MaxDelay = max(delay, n.MaxDelay)
	c.Net.Configure(n)
}

// DisorderNetwork stalls frames and duplicates requests with the given probabilities. Both arrive
// up to maxLate late. [Cluster.ImpairNetwork] ends these faults.
func (c *Cluster) DisorderNetwork(stall, duplicate float64, maxLate time.Duration) {
	n := defaultNetwork
	n.Stall = stall
	n.Duplicate = duplicate
	n.MaxLate = maxLate
	c.Net.Configure(n)
}

// StopRaftTo fails all Raft messages to the node at addr, so that its metadata lags while it still
// serves RPCs. An empty addr ends the fault.
func (c *Cluster) StopRaftTo(addr string) { c.raftStopped.Store(addr) }

// Down shuts down all nodes gracefully.
func (c *Cluster) Down() {
	for _, m := range c.Nodes {
		m.Stop()
	}
}

// Client returns a client on a new simulated host. The caller must close it.
func (c *Cluster) Client() *client.FS {
	c.t.Helper()
	return c.ClientOn(fmt.Sprintf("client%d", c.clientSeq.Add(1)))
}

// ClientOn is like [Cluster.Client], but names the host, so that it can be partitioned.
func (c *Cluster) ClientOn(host string) *client.FS {
	c.t.Helper()
	return c.dial(c.Net.Node(host))
}

// DirectClientOn is like [Cluster.ClientOn], but the client cannot use relays.
func (c *Cluster) DirectClientOn(host string) *client.FS {
	c.t.Helper()
	return c.dial(struct{ transport.Transport }{c.Net.Node(host)})
}

func (c *Cluster) dial(network transport.Transport) *client.FS {
	c.t.Helper()
	f, err := client.Dial(context.Background(), client.Config{Servers: c.Addrs(), Transport: network})
	if err != nil {
		c.t.Fatal(err)
	}
	return f
}

func newLogger(t testing.TB) *zap.Logger {
	if !testing.Verbose() {
		return zap.NewNop()
	}
	return zaptest.NewLogger(t)
}
