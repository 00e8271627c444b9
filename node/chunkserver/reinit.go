package chunkserver

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

// ReinitializeTargets turns corrupt or emptied targets that the cluster no longer needs into new,
// empty targets. Call it after joining and before Activate. If it returns true, the node must join
// again to register them.
func (s *Server) ReinitializeTargets(ctx context.Context) (added bool) {
	s.wipeCorruptTargets(ctx)
	for _, t := range s.storage.targets {
		_, inMap := s.storage.targetID(s.cfg.Meta.Map(), t)

		// A target that the map still lists may merely have an unmounted disk, and is left alone. The exception is
		// a corrupt one, whose removal above may not have reached our map yet.
		// A directory without a recorded instance has never been a target, so there is nothing to replace.
		if t.store != nil || inMap && !t.corrupt || s.storage.cfg.Identity.TargetInstance(t.path) == 0 {
			continue
		}

		// A directory that still has its marker has not been wiped or replaced.
		if _, err := s.storage.cfg.FS.Stat(markerFile(t.path)); !errors.Is(err, fs.ErrNotExist) {
			continue
		}

		// While the node remembers a target in this directory, openTarget takes the missing marker for a missing
		// disk.
		s.storage.cfg.Identity.DropTarget(t.path)
		if err := s.storage.openTarget(t); err != nil {
			t.fail(err)
			continue
		}
		t.fault.Store(nil)
		t.log.Info("empty directory initialized as a new target")
		added = true
	}
	return added
}

// wipeCorruptTargets empties each corrupt target whose data has replicas elsewhere, or that an
// operator has removed from the cluster.
func (s *Server) wipeCorruptTargets(ctx context.Context) {
	for _, t := range s.storage.targets {
		if !t.corrupt {
			continue
		}
		if err := s.wipeTarget(ctx, t); err != nil {
			text := fmt.Sprintf("%s; not reinitialized: %v", *t.fault.Load(), err)
			t.fault.Store(&text)
			t.log.Error("cannot reinitialize corrupt target; it stays offline", zap.Error(err))
			continue
		}
		t.log.Warn("corrupt target reinitialized; restoring from replicas")
	}
}

// wipeTarget removes a target from the cluster map and only then deletes its data.
func (s *Server) wipeTarget(ctx context.Context, t *target) error {
	if err := s.cfg.Member.RemoveTarget(ctx, t.path, t.instance); err != nil {
		return err
	}
	fsys := s.storage.cfg.FS
	if err := fsys.Remove(markerFile(t.path)); err != nil {
		return err
	}
	if err := vfs.RemoveAll(fsys, filepath.Join(t.path, "chunks")); err != nil {
		return err
	}
	return fsys.SyncDir(t.path)
}
