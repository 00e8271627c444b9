package raftstore

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

// noSyncMarker returns the name of the file that holds the machine's boot ID while syncs are
// disabled.
func (s *Store) noSyncMarker() string { return filepath.Join(s.cfg.Dir, "volatile") }

// checkBootID returns ErrCorrupt if the machine has rebooted while syncs were disabled. The store
// may then lack acknowledged entries or a vote.
func (s *Store) checkBootID() error {
	recorded, err := vfs.ReadFile(s.cfg.FS, s.noSyncMarker())
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	current, err := s.cfg.BootID()
	if err == nil && current != string(recorded) {
		err = fmt.Errorf("%w: machine rebooted after an unclean shutdown, which an ephemeral cluster does not survive",
			ErrCorrupt)
	}
	return err
}

// DisableSync stops syncing the log, term and vote. Writes then survive a process crash, but not a
// reboot: unless [Store.EnableSync] has completed first, [Open] after a reboot returns
// [ErrCorrupt].
func (s *Store) DisableSync() error {
	if s.disk.noSync.Load() {
		return nil
	}
	bootID, err := s.cfg.BootID()
	if err != nil {
		return err
	}

	// The marker must be durable before the first sync is skipped, or a power failure could lose entries unnoticed.
	err = vfs.WriteFile(s.disk, s.noSyncMarker(), []byte(bootID), 0o600)
	s.disk.noSync.Store(err == nil)
	return err
}

// EnableSync undoes [Store.DisableSync] and makes all earlier writes durable. It does nothing if
// syncs are already enabled.
func (s *Store) EnableSync() error {
	if !s.disk.noSync.Swap(false) {
		return nil
	}
	if err := s.diskLog.sync(); err != nil {
		return err
	}
	if err := s.stableStore.sync(); err != nil {
		return err
	}
	return s.RemoveMarker(s.noSyncMarker())
}

// RemoveMarker durably removes the marker file at path, which must be in the store's directory.
// Like any failed sync of that directory, a failure to sync the removal fails the store.
func (s *Store) RemoveMarker(path string) error {
	if err := s.disk.Remove(path); err != nil {
		return err
	}
	return s.disk.SyncDir(s.cfg.Dir)
}
