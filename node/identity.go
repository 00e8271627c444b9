package node

import (
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/vfs"
)

// identity is what a data directory remembers of itself, in identity.json.
type identity struct {
	Format    int              `json:"format"`
	NodeID    placement.NodeID `json:"node_id"`
	Instance  uint64           `json:"instance"` // drawn once; a member that comes back with another one has lost its data
	ClusterID string           `json:"cluster_id,omitempty"`
	// Dirs has the instances of the storage directories, by path.
	Dirs map[string]uint64 `json:"dirs,omitempty"`
	// Members has the addresses of the others, for a start at which the metadata cannot tell them.
	Members []string `json:"members,omitempty"`
	// Losses counts the starts at which data was gone that nobody had flushed.
	Losses uint32 `json:"losses,omitempty"`
}

const identityFormat = 1

func identityFile(dir string) string { return filepath.Join(dir, "identity.json") }

// lockDir takes the data directory for this process. The lock ends with the returned file, or with the process.
func lockDir(dir string) (*os.File, error) {
	f, err := os.OpenFile(filepath.Join(dir, "lock"), os.O_CREATE|os.O_RDWR, 0o640)
	if err != nil {
		return nil, fmt.Errorf("data directory: %w", err)
	}
	if err := unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB); err != nil {
		return nil, errors.Join(fmt.Errorf("data directory %s is %w", dir, ErrInUse), f.Close())
	}
	return f, nil
}

// loadIdentity reads who the data directory belongs to, and refuses another node's. In an empty directory, or none, it finds an
// identity without an instance.
func loadIdentity(fsys vfs.FS, dir string, id placement.NodeID) (*identity, error) {
	who := &identity{Format: identityFormat, NodeID: id}
	b, err := vfs.ReadFile(fsys, identityFile(dir))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return who, refuseForeign(fsys, dir)
	case err != nil:
		return nil, fmt.Errorf("data directory: %w", err)
	}
	if err := json.Unmarshal(b, who); err != nil {
		return nil, fmt.Errorf("%w: %s: %w", ErrDamaged, identityFile(dir), err)
	}
	if who.Format != identityFormat {
		return nil, fmt.Errorf("%s: format %d, this benchfsd knows %d", identityFile(dir), who.Format, identityFormat)
	}
	if who.NodeID != id {
		return nil, fmt.Errorf("data directory %s belongs to node %q, this one is %q: set node_id or data_dir", dir, who.NodeID, id)
	}
	return who, nil
}

// draw returns a random number that is not 0.
func draw() uint64 {
	var r [8]byte
	_, _ = rand.Read(r[:]) // never fails
	return binary.LittleEndian.Uint64(r[:]) | 1
}

// bootNumber returns a number for this start of the daemon, whose upper half is that of the machine's; see [placement.Node.Machine].
func (who *identity) bootNumber() uint64 {
	machine, _ := vfs.Boot() // where it cannot be told, all starts are the same
	return uint64(crc32.ChecksumIEEE([]byte(machine))+who.Losses)<<32 | draw()&math.MaxUint32
}

// losing has clients take this start for one of the machine, so that their next flush tells of the loss.
func (n *Node) losing() error {
	n.who.Losses++
	n.self.Boot = n.who.bootNumber()
	return n.who.save(n.host.FS, n.dir)
}

// refuseForeign makes sure that a directory without an identity is one that nobody uses.
func refuseForeign(fsys vfs.FS, dir string) error {
	entries, err := fsys.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	for _, e := range entries {
		// Chunks may be there whose metadata is lost, and will be loaded from a dump.
		if !slices.Contains([]string{"lock", "lost+found", "benchfsd.log", "benchfsd.pid", "target.json", "chunks", "metrics", "push", "zones", "zones.nginx"}, e.Name()) {
			return fmt.Errorf("data directory %s is no BenchFS data directory and not empty (it has %q)", dir, e.Name())
		}
	}
	return nil
}

func (i *identity) save(fsys vfs.FS, dir string) error {
	b, err := json.MarshalIndent(i, "", "  ")
	if err != nil {
		return err
	}
	if err := vfs.WriteFile(fsys, identityFile(dir), append(b, '\n'), 0o640); err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	return nil
}
