// Package simulate runs whole nodes in one process, on disks that forget what was not synced, in a network that can be cut, and in
// time that does not pass by itself: hours take seconds. What they are made of is the real thing, Raft and all.
package simulate

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/vfs/memfs"
	"github.com/benchfs/benchfs/transport/loopback"
)

// Cluster is a set of nodes that have nothing but each other. It lives within a bubble of testing/synctest.
type Cluster struct {
	Net   *loopback.Network
	Nodes []*Node

	t        testing.TB
	dir      string
	replicas int
	chunk    int64 // bytes
	http     *loopback.Network
	made     int          // nodes, so far
	ends     atomic.Int32 // of clients
}

// Up starts n nodes that know each other and returns when all serve. They stop when the test ends.
func Up(t testing.TB, n, replicas int, chunkBytes int64) *Cluster {
	c := &Cluster{Net: loopback.New(network), t: t, dir: t.TempDir(), replicas: replicas, chunk: chunkBytes, http: loopback.New(loopback.Config{})}
	for range n {
		c.add()
	}
	for _, m := range c.Nodes {
		m.cfg.Network.Peers = c.Addrs()
		m.Start()
	}
	return c
}

func (c *Cluster) add() *Node {
	cfg := config.Default()
	cfg.Node.NodeID = fmt.Sprintf("node%d", c.made)
	cfg.Node.DataDir = filepath.Join(c.dir, cfg.Node.NodeID)
	cfg.Network.BindAddr = cfg.Node.NodeID + ":1"
	cfg.Storage.Replicas, cfg.Storage.ChunkSize = c.replicas, c.chunk
	cfg.Metrics.PushInterval = 0
	m := &Node{Name: cfg.Node.NodeID, c: c, cfg: cfg, disk: memfs.New()}
	c.Nodes = append(c.Nodes, m)
	c.made++
	return m
}

// Grow starts a new node that knows the others.
func (c *Cluster) Grow() {
	peers := c.Addrs()
	m := c.add()
	m.cfg.Network.Peers = peers
	m.Start()
}

// Drop turns a node off for good.
func (c *Cluster) Drop(m *Node) {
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

// network is a fast local one.
var network = loopback.Config{MinDelay: 50 * time.Microsecond, MaxDelay: 500 * time.Microsecond}

// Disturb has the network lose frames from now on, and the connection with each, with the given probability, and keep others for up
// to so long.
func (c *Cluster) Disturb(drop float64, delay time.Duration) {
	n := network
	n.Drop, n.MaxDelay = drop, max(delay, n.MaxDelay)
	c.Net.Configure(n)
}

// Down stops all nodes in order.
func (c *Cluster) Down() {
	for _, m := range c.Nodes {
		m.Stop()
	}
}

// Client returns a client on a machine of its own.
func (c *Cluster) Client() *client.FS {
	c.t.Helper()
	f, err := client.Dial(context.Background(), client.Config{
		Servers: c.Addrs(), Transport: c.Net.Node(fmt.Sprintf("client%d", c.ends.Add(1))),
	})
	if err != nil {
		c.t.Fatal(err)
	}
	return f
}

func logger(t testing.TB) *zap.Logger {
	if !testing.Verbose() {
		return zap.NewNop()
	}
	return zaptest.NewLogger(t)
}
