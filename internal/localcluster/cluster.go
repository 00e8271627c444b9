// Package localcluster runs the nodes of a cluster as background processes of this machine. The cluster's directory is all it
// remembers: node<i>.toml is a node's configuration, node<i>/ its data, log and pid file.
package localcluster

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/vfs"
)

// Cluster is the nodes that live in one directory.
type Cluster struct {
	Dir   string // absolute
	Nodes []*Node
}

// Open returns the cluster in dir. The error is a [fs.ErrNotExist] when dir is missing or empty.
func Open(dir string) (*Cluster, error) {
	first, err := openNode(dir, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, unused(dir)
	} else if err != nil {
		return nil, err
	}
	c := &Cluster{Dir: dir, Nodes: []*Node{first}}
	for i := 1; i < len(first.Config.Network.Peers); i++ {
		n, err := openNode(dir, i)
		if err != nil {
			return nil, err
		}
		c.Nodes = append(c.Nodes, n)
	}
	return c, nil
}

// unused returns a [fs.ErrNotExist] unless there is something in dir that is no cluster.
func unused(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	if len(entries) > 0 {
		return fmt.Errorf("%s holds no cluster that 'benchfs up' made, and is not empty (it has %q)", dir, entries[0].Name())
	}
	return fmt.Errorf("%s is empty: %w", dir, fs.ErrNotExist)
}

// Create lays out a cluster of count nodes in dir. Node i listens on ports port+2i and, for HTTP, port+2i+1, which must be
// free. What is not the node's own is as in like.
func Create(dir string, count, port int, like config.Config) (*Cluster, error) {
	addr := func(port int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(port)) }
	like.Network.Peers = nil
	if count > 1 {
		for i := range count {
			like.Network.Peers = append(like.Network.Peers, addr(port+2*i))
		}
	}
	c := &Cluster{Dir: dir}
	for i := range count {
		n := newNode(dir, i, like, addr(port+2*i), addr(port+2*i+1))
		if err := n.portsFree(); err != nil {
			return nil, err
		}
		c.Nodes = append(c.Nodes, n)
	}
	for _, n := range slices.Backward(c.Nodes) { // node0's file is what Open goes by, so it comes last
		if err := n.save(); err != nil {
			return nil, err
		}
	}
	return c, nil
}

// Grow adds count nodes to the cluster's directory, on the ports behind those in use. Start starts them.
func (c *Cluster) Grow(count int) error {
	first := c.Nodes[0].Config
	host, text, err := net.SplitHostPort(first.Network.BindAddr)
	if err != nil {
		return err
	}
	port, err := strconv.Atoi(text)
	if err != nil {
		return err
	}
	addr := func(port int) string { return net.JoinHostPort(host, strconv.Itoa(port)) }
	peers := []string{addr(port)} // a cluster of one names nobody
	for i := 1; i < len(c.Nodes)+count; i++ {
		peers = append(peers, addr(port+2*i))
	}
	for i := len(c.Nodes); i < len(peers); i++ {
		n := newNode(c.Dir, i, *first, addr(port+2*i), addr(port+2*i+1))
		if err := n.portsFree(); err != nil {
			return err
		}
		c.Nodes = append(c.Nodes, n)
	}
	for _, n := range slices.Backward(c.Nodes) { // node0's file is what Open goes by, so it comes last
		n.Config.Network.Peers = peers
		if err := n.save(); err != nil {
			return err
		}
	}
	return nil
}

// newNode returns node i of the cluster in dir. What is not its own is as in like.
func newNode(dir string, i int, like config.Config, bind, http string) *Node {
	like.Node.NodeID = fmt.Sprintf("node%d", i)
	like.Node.DataDir = filepath.Join(dir, like.Node.NodeID)
	like.Network.BindAddr, like.Network.AdvertiseAddr = bind, ""
	like.Metrics.HTTPAddr = http
	return &Node{Config: &like, file: like.Node.DataDir + ".toml"}
}

func (n *Node) save() error {
	text := "# Made by 'benchfs up', which reads it at every start.\n\n" + n.Config.TOML()
	return vfs.WriteFile(vfs.OS, n.file, []byte(text), 0o644)
}

// Start starts the nodes that do not run and returns them. When one cannot be started, none is.
func (c *Cluster) Start(program string) (started []*Node, err error) {
	var down []*Node
	for _, n := range c.Nodes {
		if p := n.process(); p != nil {
			if err := errors.Join(n.note(p), p.Release()); err != nil {
				return nil, err
			}
			continue
		}
		if err := n.awaitPorts(); err != nil {
			return nil, err
		}
		down = append(down, n)
	}
	for _, n := range down {
		if err := n.start(program); err != nil {
			return started, err
		}
		started = append(started, n)
	}
	return started, nil
}
