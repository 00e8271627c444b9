package simulate

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/node"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/loopback"
)

// Node is a simulated host. Its disk persists across restarts of the daemon.
type Node struct {
	Name string
	Skew atomic.Int64 // clock offset in nanoseconds

	c          *Cluster
	cfg        *config.Config
	disk       *memfs.FS
	faults     *faultfs.FS        // wraps disk; replaced on every start
	boots      int                // power cuts so far
	diskFailed bool               // if set, the daemon may exit with an error
	stop       context.CancelFunc // nil while the node is down
	done       chan error
}

// Start boots the node from its disk. It does nothing if the node is running.
func (m *Node) Start() {
	if m.stop != nil {
		return
	}
	ctx, stop := context.WithCancel(context.Background())
	m.faults = faultfs.New(m.disk)
	m.diskFailed = false
	host := node.Host{
		MemoryBytes: 128 << 20, // small enough for tests to exhaust the budgets
		FS:          m.faults, Transport: nodeTransport{m.c.Net.Node(m.Name), m.c}, Log: newLogger(m.c.t).Named(m.Name),
		BootID: fmt.Sprint("boot", m.boots),
		Now:    func() time.Time { return time.Now().Add(time.Duration(m.Skew.Load())) },
		Listen: func(ctx context.Context, addr string) (net.Listener, error) {
			l, err := m.c.http.Node(m.Name).Listen(ctx, m.Name+":"+addr)
			if err != nil {
				return nil, err
			}
			return streamListener{l.(transport.StreamListener).Streams(), l}, nil
		},
	}
	n, err := node.Open(ctx, m.cfg, host)
	if err != nil {
		stop()
		m.c.t.Fatalf("start %s: %v", m.Name, err)
	}
	m.stop = stop
	m.done = make(chan error, 1)
	go func() {
		err := n.Run(ctx)
		for errors.Is(err, node.ErrRestart) { // as benchfsd does
			err = nil
			if ctx.Err() != nil {
				break
			}
			n, err = node.Open(ctx, m.cfg, host)
			if err == nil {
				err = n.Run(ctx)
			}
		}
		m.done <- err
	}()
}

// nodeTransport implements [Cluster.StopRaftTo]. Between nodes, only Raft uses byte streams.
type nodeTransport struct {
	*loopback.Transport
	c *Cluster
}

// DialStream implements [transport.StreamTransport].
func (t nodeTransport) DialStream(ctx context.Context, addr string) (net.Conn, error) {
	conn, err := t.Transport.DialStream(ctx, addr)
	if err != nil {
		return nil, err
	}
	return raftStream{conn, t.c, addr}, nil
}

type raftStream struct {
	net.Conn
	c    *Cluster
	addr string
}

// Write implements [net.Conn].
func (s raftStream) Write(p []byte) (int, error) {
	if s.c.raftStopped.Load() == s.addr {
		return 0, net.ErrClosed
	}
	return s.Conn.Write(p)
}

// streamListener exposes the byte streams of a transport listener and owns that listener.
type streamListener struct {
	net.Listener
	parent transport.Listener
}

// Close implements [net.Listener].
func (p streamListener) Close() error { return errors.Join(p.Listener.Close(), p.parent.Close()) }

// Stop shuts the node down gracefully.
func (m *Node) Stop() {
	if m.stop == nil {
		return
	}
	m.stop()
	if err := <-m.done; err != nil && !m.diskFailed {
		m.c.t.Errorf("%s exited with error: %v", m.Name, err)
	}
	m.stop = nil
}

// Wait waits for the daemon to exit on its own and returns its error.
func (m *Node) Wait() error {
	err := <-m.done
	m.stop()
	m.stop = nil
	return err
}

// CutPower simulates power loss. seed selects the unsynced data that survives; with 0, none does.
func (m *Node) CutPower(seed uint64) {
	if m.stop == nil {
		return
	}
	after := m.disk.Crash(seed)
	m.Kill() // writes during shutdown go to the discarded disk
	m.disk = after
	m.boots++
}

// Kill ends a running daemon without letting it reach the network again. Its disk keeps all data.
func (m *Node) Kill() {
	m.c.Net.Kill(m.Name)
	m.c.http.Kill(m.Name)
	m.stop()
	<-m.done
	m.stop = nil
}

// Wipe cuts the power, replaces the disk with an empty one, and sets the node's peers to the
// current members.
func (m *Node) Wipe() {
	m.CutPower(0)
	m.disk = memfs.New()
	m.cfg.Network.Peers = m.c.Addrs()
}

// LoseMetadata deletes the metadata of a stopped node, but keeps its identity and chunks.
func (m *Node) LoseMetadata() error {
	return vfs.RemoveAll(m.disk, filepath.Join(m.cfg.Node.DataDir, "metadata"))
}

// FailDisk injects f into the disk. f must not add latency, because virtual time does not advance
// while a goroutine waits for a mutex.
func (m *Node) FailDisk(f faultfs.Fault) {
	m.diskFailed = true
	m.faults.Inject(f)
}

// DelayTarget delays the reads or writes of the data files and probes in a storage directory, until heal is called.
// Unlike the rest of a store's I/O, those hold no mutex; see FailDisk.
func (m *Node) DelayTarget(dir string, op faultfs.Op, delay time.Duration) (heal func()) {
	for _, name := range []string{"data-", "probe"} {
		name = filepath.Join(m.cfg.Node.DataDir, dir, "chunks", name)
		m.faults.Inject(faultfs.Fault{Op: op, Name: name, Delay: delay})
	}
	return m.faults.Heal
}

const diskBytes = 1 << 50

// FillDisk takes away the disk's free space until [Node.Recover].
func (m *Node) FillDisk() {
	free, total, _ := m.disk.Free("") // cannot fail
	m.disk.SetLimit(total - free)
}

// Recover starts the node if it is down or has run out of space. After FailDisk, it clears the fault
// and restarts the node.
func (m *Node) Recover() {
	m.disk.SetLimit(diskBytes)
	if m.diskFailed {
		m.faults.Heal()
		m.Stop()
	} else if m.stop != nil && len(m.done) > 0 { // a daemon exits once its Raft log has no reserve left
		if err := m.Wait(); !errors.Is(err, syscall.ENOSPC) {
			m.c.t.Errorf("%s exited with error: %v", m.Name, err)
		}
	}
	m.Start()
}

// CorruptData flips one bit in each nonzero sector of the chunk data files with probability p.
func (m *Node) CorruptData(r *rand.Rand, p float64) error {
	dir := filepath.Join(m.cfg.Node.DataDir, "chunks")
	entries, err := m.disk.ReadDir(dir)
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), "data-") {
			err = errors.Join(err, m.corruptFile(filepath.Join(dir, e.Name()), r, p))
		}
	}
	return err
}

const sectorBytes = 4096

func (m *Node) corruptFile(name string, r *rand.Rand, p float64) error {
	f, err := m.disk.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	size, err := f.Size()
	sector := make([]byte, sectorBytes)
	for off := int64(0); off < size && err == nil; off += sectorBytes {
		if r.Float64() >= p {
			continue
		}
		if _, err = f.ReadAt(sector, off); err != nil || [sectorBytes]byte(sector) == [sectorBytes]byte{} {
			continue
		}
		at := r.IntN(sectorBytes)
		_, err = f.WriteAt([]byte{sector[at] ^ 1<<r.IntN(8)}, off+int64(at))
	}
	return err
}

// Advertise sets network.advertise_addr. The node must be stopped.
func (m *Node) Advertise(addr string) { m.cfg.Network.AdvertiseAddr = addr }

// SetCapacity sets the size of the node's disk. Call it while the node is stopped.
func (m *Node) SetCapacity(bytes int64) { m.disk.SetLimit(bytes) }
