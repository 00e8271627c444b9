package simulate

import (
	"context"
	"errors"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/vfs/memfs"
	"github.com/benchfs/benchfs/node"
	"github.com/benchfs/benchfs/transport"
)

// Node is a machine: what it has on its disk outlives what it runs.
type Node struct {
	Name string
	Skew atomic.Int64 // of its clock, in nanoseconds

	c      *Cluster
	cfg    *config.Config
	disk   *memfs.FS
	faults *faultfs.FS        // of the disk, since the last start
	broken bool               // the disk has failed: the daemon may end for that
	stop   context.CancelFunc // nil while the machine is off
	done   chan error
}

// Start boots the machine on what its disk holds, unless it runs.
func (m *Node) Start() {
	if m.stop != nil {
		return
	}
	ctx, stop := context.WithCancel(context.Background())
	m.faults, m.broken = faultfs.New(m.disk), false
	n, err := node.Open(ctx, m.cfg, node.Host{
		FS: m.faults, Transport: m.c.Net.Node(m.Name), Log: logger(m.c.t).Named(m.Name),
		Now: func() time.Time { return time.Now().Add(time.Duration(m.Skew.Load())) },
		Listen: func(ctx context.Context, addr string) (net.Listener, error) {
			l, err := m.c.http.Node(m.Name).Listen(ctx, m.Name+":"+addr)
			if err != nil {
				return nil, err
			}
			return port{l.(transport.StreamListener).Streams(), l}, nil
		},
	})
	if err != nil {
		stop()
		m.c.t.Fatalf("%s does not start: %v", m.Name, err)
	}
	m.stop, m.done = stop, make(chan error, 1)
	go func() { m.done <- n.Run(ctx) }()
}

// port is a listener for streams alone.
type port struct {
	net.Listener
	whole transport.Listener
}

// Close implements [net.Listener].
func (p port) Close() error { return errors.Join(p.Listener.Close(), p.whole.Close()) }

// Stop shuts the machine down in order.
func (m *Node) Stop() {
	if m.stop == nil {
		return
	}
	m.stop()
	if err := <-m.done; err != nil && !m.broken {
		m.c.t.Errorf("%s ended with: %v", m.Name, err)
	}
	m.stop = nil
}

// Ended waits until the daemon ends by itself, and returns why it did.
func (m *Node) Ended() error {
	err := <-m.done
	m.stop()
	m.stop = nil
	return err
}

// Cut takes the machine's power. The seed decides what is left of that which was not synced; 0 leaves nothing.
func (m *Node) Cut(seed uint64) {
	if m.stop == nil {
		return
	}
	after := m.disk.Crash(seed)
	m.c.Net.Kill(m.Name)
	m.c.http.Kill(m.Name)
	m.stop()
	<-m.done // what it still does, it does to a disk that nobody will see
	m.stop, m.disk = nil, after
}

// Wipe takes the machine's power and gives it an empty disk, with a configuration that names those who are members now.
func (m *Node) Wipe() {
	m.Cut(0)
	m.disk = memfs.New()
	m.cfg.Network.Peers = m.c.Addrs()
}

// Break has the disk fail as f says. It must not be slow: time stands still while somebody waits for a mutex.
func (m *Node) Break(f faultfs.Fault) {
	m.broken = true
	m.faults.Inject(f)
}

// Mend starts a machine anew whose disk has failed.
func (m *Node) Mend() {
	if m.broken {
		m.faults.Heal()
		m.Stop()
	}
	m.Start()
}

// Rot turns a bit in some of the disk's sectors that have held file data, each with the given probability.
func (m *Node) Rot(r *rand.Rand, share float64) error {
	dir := filepath.Join(m.cfg.Node.DataDir, "chunks")
	entries, err := m.disk.ReadDir(dir)
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), "data-") {
			err = errors.Join(err, m.rotFile(filepath.Join(dir, e.Name()), r, share))
		}
	}
	return err
}

const sectorBytes = 4096

func (m *Node) rotFile(name string, r *rand.Rand, share float64) error {
	f, err := m.disk.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	size, err := f.Size()
	sector := make([]byte, sectorBytes)
	for off := int64(0); off < size && err == nil; off += sectorBytes {
		if r.Float64() >= share {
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
