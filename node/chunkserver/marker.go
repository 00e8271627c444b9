package chunkserver

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/node/cluster"
)

// marker is the content of target.json, which identifies a target across restarts.
type marker struct {
	Format   int              `json:"format"`
	NodeID   placement.NodeID `json:"node_id"`
	Instance uint64           `json:"instance"`
	HasStore bool             `json:"made"` // a chunk store was created, so its absence means data loss
}

const markerFormat = 1

func markerFile(dir string) string { return filepath.Join(dir, "target.json") }

// errChunksMissing is the fault of a known target whose directory is now empty.
var errChunksMissing = errors.New("chunks are missing: mount the disk, " +
	"or remove the target with 'benchfs cluster remove NODE:DIR' and restart the node")

func readJSON(fsys vfs.FS, name string, v any) error {
	b, err := vfs.ReadFile(fsys, name)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(b, v); err != nil {
		return fmt.Errorf("%w: %s: %w", cluster.ErrCorrupt, name, err)
	}
	return nil
}

func writeJSON(fsys vfs.FS, name string, v any) error {
	b, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		return err
	}
	return vfs.WriteFile(fsys, name, append(b, '\n'), 0o640)
}

// loadMarker verifies that the directory belongs to this node, or initializes it if it is new.
func (s *Storage) loadMarker(t *target) (*marker, error) {
	fsys := s.cfg.FS
	m := &marker{}
	known := s.cfg.Identity.TargetInstance(t.path)
	switch err := readJSON(fsys, markerFile(t.path), m); {
	case errors.Is(err, fs.ErrNotExist) && known != 0:
		t.instance = known
		return nil, errChunksMissing
	case errors.Is(err, fs.ErrNotExist):
		return s.initTarget(t)
	case err != nil:
		return nil, err
	}
	t.instance = m.Instance
	if m.Format != markerFormat || m.NodeID != s.cfg.Identity.Self().ID {
		return nil, fmt.Errorf("target belongs to node %q (format %d)", m.NodeID, m.Format)
	}
	if _, err := fsys.Stat(filepath.Join(t.path, "chunks", "format")); m.HasStore && err != nil {
		return nil, fmt.Errorf("%w (%w)", errChunksMissing, err)
	}
	return m, s.cfg.Identity.SetTargetInstance(t.path, t.instance)
}

// initTarget assigns an instance ID to an unused directory and writes its marker.
func (s *Storage) initTarget(t *target) (*marker, error) {
	if _, err := s.cfg.FS.Stat(t.path); err != nil { // an existing directory's parent may be unreadable
		if err := vfs.MkdirAllSync(s.cfg.FS, t.path, 0o750); err != nil {
			return nil, err
		}
	} else if t.path != s.cfg.DataDir {
		if err := cluster.CheckUnused(s.cfg.FS, t.path); err != nil {
			return nil, err
		}
	}
	t.instance = cluster.RandomID()
	m := &marker{Format: markerFormat, NodeID: s.cfg.Identity.Self().ID, Instance: t.instance}
	if err := writeJSON(s.cfg.FS, markerFile(t.path), m); err != nil {
		return nil, err
	}
	return m, s.cfg.Identity.SetTargetInstance(t.path, t.instance)
}
