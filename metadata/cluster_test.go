package metadata

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"go.uber.org/goleak"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/vfs/memfs"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/test/ports"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// patience bounds every wait of the tests. Nothing takes a fraction of it on an idle machine.
const patience = 20 * time.Second

func deadline(t testing.TB) context.Context {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	t.Cleanup(cancel)
	return ctx
}

// testNode is a node of a cluster in one process: a disk in memory, connections over loopback.
type testNode struct {
	*Service
	cluster *testCluster
	cfg     Config
	disk    *memfs.FS
	faults  *faultfs.FS // on top of disk
	wire    *testStreams
}

type testCluster struct {
	t     testing.TB
	nodes []*testNode
	adapt func(*Config)

	mu  sync.Mutex
	cut map[string]bool // addresses of nodes that reach nobody
}

// all returns the services of the nodes, which restarts replace.
func (c *testCluster) all() (all []*Service) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, n := range c.nodes {
		all = append(all, n.Service)
	}
	return all
}

// small makes snapshots and log files so small that every step of their lives happens in a test.
func small(cfg *Config) { cfg.SnapshotBytes, cfg.trailing, cfg.logBytes = 8<<10, 10, 8<<10 }

func (c *testCluster) drop(n *testNode) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.nodes = slices.DeleteFunc(c.nodes, func(m *testNode) bool { return m == n })
}

// newCluster starts n nodes that are all members, and waits until as many vote as should. adapt may change their configuration.
func newCluster(t testing.TB, n int, adapt func(*Config)) *testCluster {
	c := &testCluster{t: t, cut: map[string]bool{}, adapt: adapt}
	t.Cleanup(func() {
		for _, n := range c.nodes {
			_ = n.Close()
		}
	})
	first := c.start(memfs.New())
	if err := first.Bootstrap(deadline(t)); err != nil {
		t.Fatal(err)
	}
	for range n - 1 {
		c.join(c.start(memfs.New()))
	}
	return c
}

// start opens a new node on disk.
func (c *testCluster) start(disk *memfs.FS) *testNode {
	n := &testNode{cluster: c, disk: disk}
	l, err := net.Listen("tcp", ports.Addr(c.t))
	if err != nil {
		c.t.Fatal(err)
	}
	n.cfg.Node = placement.Node{ID: placement.NodeID(fmt.Sprintf("node%d", len(c.nodes))), Addr: l.Addr().String()}
	n.open(l)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.nodes = append(c.nodes, n)
	return n
}

func (n *testNode) open(l net.Listener) {
	t := n.cluster.t
	n.wire = &testStreams{Listener: l, cluster: n.cluster, conns: map[net.Conn]bool{}}
	n.faults = faultfs.New(n.disk)
	n.cfg = Config{
		Dir: "metadata", Node: n.cfg.Node, FS: n.faults, Streams: n.wire, Heartbeat: 500 * time.Millisecond,
		Log: zaptest.NewLogger(t, zaptest.Level(zap.InfoLevel)).Named(string(n.cfg.Node.ID)),
	}
	if n.cluster.adapt != nil {
		n.cluster.adapt(&n.cfg)
	}
	s, err := Open(deadline(t), n.cfg)
	if err != nil {
		t.Fatal(err)
	}
	n.cluster.mu.Lock()
	defer n.cluster.mu.Unlock()
	n.Service = s
}

// restart closes the node, if it still runs, and opens it again with what is on its disk.
func (n *testNode) restart() {
	t := n.cluster.t
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", n.cfg.Node.Addr)
	if err != nil {
		t.Fatal(err)
	}
	n.open(l)
}

// kill ends the node as a loss of power does. Its disk is then as it was found afterwards; seed chooses what is left of
// that which was not synced.
func (n *testNode) kill(seed uint64) {
	n.cluster.isolate(n, true)
	n.disk = n.disk.Crash(seed)
	_ = n.Close()
	n.cluster.isolate(n, false)
}

// join makes n a member and waits for its vote, if it is to get one.
func (c *testCluster) join(n *testNode) {
	leader := c.leader()
	if err := leader.AddMember(deadline(c.t), n.cfg.Node, false); err != nil {
		c.t.Fatal(err)
	}
	if err := n.Admit(leader.ClusterID(), leader.Term()); err != nil {
		c.t.Fatal(err)
	}
	c.waitVoters()
}

// waitVoters waits until as many nodes vote as should.
func (c *testCluster) waitVoters() {
	c.wait("voters", func() bool {
		ms, votes := c.leader().Members(), 0
		for _, m := range ms {
			if m.Voter {
				votes++
			}
		}
		return votes == map[int]int{1: 1, 2: 2, 3: 3, 4: 3}[len(ms)] || len(ms) > 4 && votes == 5
	})
}

// wait polls until ok, and fails the test when that takes too long.
func (c *testCluster) wait(what string, ok func() bool) {
	c.t.Helper()
	for end := time.Now().Add(patience); !ok(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(end) {
			c.t.Fatalf("no %s within %v", what, patience)
		}
	}
}

// leader waits for a node that leads and can reach the others.
func (c *testCluster) leader() (l *testNode) {
	c.t.Helper()
	c.wait("leader", func() bool {
		for _, n := range c.nodes {
			if n.IsLeader() && !c.isCut(n.cfg.Node.Addr) && n.confirmed() {
				l = n
				return true
			}
		}
		return false
	})
	return l
}

func (n *testNode) confirmed() bool {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	return n.View(ctx, Linearizable, func(*state.State) error { return nil }) == nil
}

// create makes a file, on whatever node leads, until it is known to exist.
func (c *testCluster) create(name string) {
	c.t.Helper()
	for end := time.Now().Add(patience); ; {
		r, err := c.leader().Apply(deadline(c.t), create(name))
		if err == nil && (r.Errno == 0 || r.Errno == syscall.EEXIST) {
			return
		}
		if time.Now().After(end) {
			c.t.Fatalf("create %s = %v, %v", name, r.Errno, err)
		}
	}
}

func create(name string) *command.Entry {
	return &command.Entry{Cmd: &command.Create{At: command.At{Dir: posix.RootIno, Path: name}, Mode: syscall.S_IFREG | 0o644, Exclusive: true}}
}

// missing returns those of the named files that do not exist, in the sense of consistency.
func (n *testNode) missing(c Consistency, names ...string) (lost []string, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	err = n.View(ctx, c, func(s *state.State) error {
		for _, name := range names {
			if _, errno := s.Lookup(command.At{Dir: posix.RootIno, Path: name}, true, &posix.Cred{}, 0); errno != 0 {
				lost = append(lost, name)
			}
		}
		return nil
	})
	return lost, err
}

// checkFiles fails the test when one of the files 1 to n is missing. format makes their names.
func (c *testCluster) checkFiles(format string, n int64) {
	c.t.Helper()
	var names []string
	for i := range n {
		names = append(names, fmt.Sprintf(format, i+1))
	}
	c.wait("answer of a leader", func() bool {
		lost, err := c.leader().missing(Linearizable, names...)
		if err == nil && len(lost) > 0 {
			c.t.Fatalf("%d of %d acknowledged files are missing, first %s", len(lost), n, lost[0])
		}
		return err == nil
	})
}

// isolate cuts a node off from all others, or connects it again.
func (c *testCluster) isolate(n *testNode, cut bool) {
	c.mu.Lock()
	c.cut[n.cfg.Node.Addr] = cut
	c.mu.Unlock()
	for _, n := range c.nodes {
		n.wire.hangUp()
	}
}

func (c *testCluster) isCut(addr string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.cut[addr]
}

// testStreams is a [raft.StreamLayer] that can be cut.
type testStreams struct {
	net.Listener
	cluster *testCluster
	mu      sync.Mutex
	conns   map[net.Conn]bool // dialled
}

var errCut = errors.New("the cable is cut")

func (s *testStreams) Dial(addr raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	if s.cluster.isCut(string(addr)) || s.cluster.isCut(s.Addr().String()) {
		return nil, errCut
	}
	c, err := net.DialTimeout("tcp", string(addr), timeout)
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	s.conns[c] = true
	s.mu.Unlock()
	if s.cluster.isCut(string(addr)) || s.cluster.isCut(s.Addr().String()) { // meanwhile
		return nil, errors.Join(errCut, c.Close())
	}
	return c, nil
}

// hangUp ends every connection this node has made.
func (s *testStreams) hangUp() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.conns {
		_ = c.Close()
	}
	clear(s.conns)
}
