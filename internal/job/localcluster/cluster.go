// Package localcluster knows the files and processes of the nodes on this host. A [Node] is one daemon with its
// configuration. A [Cluster] is the directory of 'benchfs up' without --hosts: node<i>.toml configures node i, and
// node<i>/ holds its data, log and PID file. The agents of package launch start and stop the nodes.
package localcluster

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/vfs"
)

// Cluster is the set of nodes configured in one directory.
type Cluster struct {
	Dir   string // absolute
	Nodes []*Node
}

// Open loads the cluster in dir. The error wraps [fs.ErrNotExist] if dir is missing or empty.
func Open(dir string) (*Cluster, error) {
	first, err := openNode(dir, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, noClusterError(dir)
	} else if err != nil {
		return nil, err
	}
	c := &Cluster{Dir: dir, Nodes: []*Node{first}}

	// The first node's peers say which files must exist, so that a lost one is an error. They list at most MaxSeeds
	// nodes, and beyond those the first missing file ends the cluster.
	for i := 1; i < len(first.Config.Network.Peers) || i >= config.MaxSeeds; i++ {
		n, err := openNode(dir, i)
		if errors.Is(err, fs.ErrNotExist) && i >= config.MaxSeeds {
			break
		} else if err != nil {
			// The cause is not wrapped. 'up' would take ErrNotExist for an empty directory, try to create a cluster
			// over this one, and remove its credentials when that fails.
			return nil, fmt.Errorf("the cluster in %s is incomplete: %v", dir, err)
		}
		c.Nodes = append(c.Nodes, n)
	}
	return c, nil
}

// noClusterError returns the error for a directory without a cluster. It wraps [fs.ErrNotExist]
// only if dir is missing or empty.
func noClusterError(dir string) error {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return err
	}
	if len(entries) > 0 {
		return fmt.Errorf("%s is not empty (found %q) and was not created by 'benchfs up'", dir, entries[0].Name())
	}
	return emptyDirError(dir)
}

// emptyDirError names an empty directory. It matches [fs.ErrNotExist].
type emptyDirError string

func (e emptyDirError) Error() string {
	return fmt.Sprintf("%s is empty, so it holds no cluster; give the --dir that you gave to 'benchfs up'", string(e))
}

func (emptyDirError) Unwrap() error { return fs.ErrNotExist }

// Create writes the configuration for count nodes to dir. Node i uses port+2i for RPC and port+2i+1
// for HTTP; both must be free. Shared settings come from template.
func Create(dir string, count, port int, template config.Config) (*Cluster, error) {
	c := &Cluster{Dir: dir}
	for i := range count {
		if err := c.addNode(template, "127.0.0.1", port+2*i); err != nil {
			return nil, err
		}
	}
	return c, c.save()
}

// addNode appends a node on port and the next one, if they are free.
func (c *Cluster) addNode(template config.Config, host string, port int) error {
	n := newNode(c.Dir, len(c.Nodes), template, JoinPort(host, port), JoinPort(host, port+1))
	if err := n.checkPorts(); err != nil {
		return err
	}
	c.Nodes = append(c.Nodes, n)
	return nil
}

func (c *Cluster) save() error {
	// Open derives the membership from node0, so that is written last. After a crash it then names no missing file.
	for _, n := range slices.Backward(c.Nodes) {
		n.Config.Network.Peers = ChooseSeeds(c.Servers())
		if err := n.saveConfig(); err != nil {
			return err
		}
	}
	return nil
}

// ChooseSeeds returns network.peers for a cluster of these servers.
func ChooseSeeds(servers []string) []string {
	if len(servers) == 1 {
		return nil
	}
	return servers[:min(len(servers), config.MaxSeeds)]
}

// JoinPort is [net.JoinHostPort] for a number.
func JoinPort(host string, port int) string { return net.JoinHostPort(host, strconv.Itoa(port)) }

// SplitPort undoes [JoinPort].
func SplitPort(addr string) (host string, port int, err error) {
	host, text, err := net.SplitHostPort(addr)
	if err != nil {
		return "", 0, err
	}
	port, err = strconv.Atoi(text)
	return host, port, err
}

// Servers returns the RPC addresses of all nodes.
func (c *Cluster) Servers() (addrs []string) {
	for _, n := range c.Nodes {
		addrs = append(addrs, n.Config.Network.BindAddr)
	}
	return addrs
}

// ProtectDir makes sure that no other user can replace the configuration or the secret in dir. It removes
// their write permission if dir is this user's.
func ProtectDir(dir string) error {
	info, err := os.Stat(dir)
	if err != nil {
		return err
	}
	switch owner, shared := int(info.Sys().(*syscall.Stat_t).Uid), info.Mode().Perm()&0o022 != 0; {
	case owner != os.Geteuid():
		return fmt.Errorf("%s belongs to uid %d, who could take over the cluster: choose a directory of your own, "+
			"or a new one", dir, owner)
	// A sticky directory, such as /tmp for root, is meant to be shared, and its mode must not be changed.
	case shared && info.Mode()&fs.ModeSticky != 0:
		return fmt.Errorf("%s is shared with other users: choose a new directory in it", dir)
	case shared:
		return os.Chmod(dir, info.Mode()&^0o022)
	}
	return nil
}

// MakePrivate creates a shared secret in dir, and makes template require it. The owner's browser and curl
// keep their access over loopback.
func MakePrivate(dir string, template *config.Config) error {
	template.Network.SecretFile = filepath.Join(dir, auth.SecretName)
	template.Metrics.LocalHTTP = true
	return auth.CreateSecret(template.Network.SecretFile)
}

// Addrs returns the RPC and HTTP addresses of all nodes.
func (c *Cluster) Addrs() (addrs []string) {
	for _, n := range c.Nodes {
		addrs = append(addrs, n.Config.Network.BindAddr, n.Config.Metrics.HTTPAddr)
	}
	return addrs
}

// Grow configures count additional nodes on the next free ports, with the settings of the first one and of the
// environment. It does not start them.
func (c *Cluster) Grow(count int) error {
	first, err := c.Nodes[0].LoadWithEnv()
	if err != nil {
		return err
	}
	host, port, err := SplitPort(c.Servers()[len(c.Nodes)-1])
	if err != nil {
		return err
	}
	for want := len(c.Nodes) + count; len(c.Nodes) < want; {
		// Busy ports are skipped. The default ones are in the ephemeral range, where any outgoing connection can
		// block one for a minute.
		port += 2
		if err := c.addNode(*first, host, port); err != nil && !errors.Is(err, syscall.EADDRINUSE) {
			return err
		}
	}
	return c.save()
}

// newNode returns node i of the cluster in dir, with shared settings from template.
func newNode(dir string, i int, template config.Config, bind, http string) *Node {
	template.Node.NodeID = fmt.Sprintf("node%d", i)
	template.Node.DataDir = filepath.Join(dir, template.Node.NodeID)
	template.Network.BindAddr = bind
	template.Network.AdvertiseAddr = ""
	template.Metrics.HTTPAddr = http
	return &Node{Config: &template, configFile: template.Node.DataDir + ".toml"}
}

func (n *Node) saveConfig() error {
	text := "# Generated by 'benchfs up'. Edits take effect at the next start; the log warns of any that do not.\n\n" +
		n.Config.TOML()
	return vfs.WriteFile(vfs.OS, n.configFile, []byte(text), 0o644)
}

// ListMembers returns the nodes that [MarkRemoved] has not marked.
func (c *Cluster) ListMembers() []*Node {
	return slices.DeleteFunc(slices.Clone(c.Nodes), (*Node).Removed)
}

// HoldPorts keeps the kernel from assigning the nodes' IPv4 ports to other sockets, until release is called.
//
// The default ports are in the ephemeral range, so the agents' own listeners and connections could take one before its
// daemon has started. The kernel passes over a port to which a socket is bound. With SO_REUSEADDR, and as long as that
// socket does not listen, a daemon can still bind the port explicitly.
func (c *Cluster) HoldPorts() (release func()) {
	var sockets []int
	for _, text := range c.Addrs() {
		addr, err := netip.ParseAddrPort(text)
		if err != nil || !addr.Addr().Is4() {
			continue
		}
		fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			break
		}
		sockets = append(sockets, fd)
		if unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEADDR, 1) == nil {
			// This fails if the daemon is running. If something else has the port, the node's start says so.
			_ = unix.Bind(fd, &unix.SockaddrInet4{Addr: addr.Addr().As4(), Port: int(addr.Port())})
		}
	}
	return func() {
		for _, fd := range sockets {
			_ = unix.Close(fd)
		}
	}
}

// IsUnlocked reports whether it is certain that no process holds the [Lock] of dir.
func IsUnlocked(dir string) bool {
	f, err := os.Open(dir)
	if err != nil {
		return false
	}
	defer f.Close()
	return unix.Flock(int(f.Fd()), unix.LOCK_SH|unix.LOCK_NB) == nil
}

// Lock takes an exclusive lock on the cluster directory, or fails if it is already held. Closing
// the returned file releases the lock.
func Lock(dir string) (*os.File, error) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, err
	}

	// IsUnlocked holds a shared lock for an instant, which must not fail a salvage run. A blocking call would not do,
	// since it might end up waiting for a real owner.
	const attempts, pause = 500, 10 * time.Millisecond // enough for a process that is starved of CPU time
	for range attempts {
		err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
		if !errors.Is(err, unix.EWOULDBLOCK) || !IsUnlocked(dir) {
			break
		}
		time.Sleep(pause)
	}
	if err != nil {
		_ = f.Close()
		if errors.Is(err, unix.EWOULDBLOCK) {
			return nil, fmt.Errorf("another benchfs process is starting or stopping the cluster in %s", dir)
		}
		return nil, fmt.Errorf("lock %s: %w", dir, err)
	}
	return f, nil
}
