package metadata

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/benchfs/benchfs/internal/vfs"
)

// In an ephemeral cluster nothing waits for the disks. While a node runs there, and after it was killed, its files are as good as
// the machine's memory: a file named "volatile" says since when that is so. If the machine was started anew since, the log may lack
// acknowledged changes and the node a vote that it has given, so it must not go on with them.

// Durability returns the cluster's class: "ephemeral" when changes wait for no disk, "replicated" when they wait for a majority's.
func (s *Service) Durability() string {
	if s.fsm.current.Load().Ephemeral {
		return "ephemeral"
	}
	return "replicated"
}

func (s *Service) volatileFile() string { return filepath.Join(s.cfg.Dir, "volatile") }

// survived returns ErrDamaged when the node's files have not outlived their machine, or the cluster has outlived them.
func (s *Service) survived() error {
	if s.cfg.Outlived {
		return fmt.Errorf("%w: %s", ErrDamaged, supersededReason)
	}
	then, err := vfs.ReadFile(s.cfg.FS, s.volatileFile())
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	now, err := s.cfg.bootID()
	if err == nil && now != string(then) {
		err = fmt.Errorf("%w: this machine has stopped while the node was running, and an ephemeral cluster does not survive that", ErrDamaged)
	}
	return err
}

// applyDurability is called when the class of the cluster is known.
func (s *Service) applyDurability(ephemeral bool) error {
	d := s.store.disk
	if !ephemeral || d.noSync.Load() {
		return nil
	}
	boot, err := s.cfg.bootID()
	if err == nil {
		err = vfs.WriteFile(d, s.volatileFile(), []byte(boot), 0o600)
	}
	d.noSync.Store(err == nil)
	return err
}

// harden makes durable what nobody has waited for. After that the node can go on with it whatever happens.
func (s *Service) harden() error {
	d := s.store.disk
	if !d.noSync.Swap(false) || s.Err() != nil {
		return nil
	}
	if err := s.store.diskLog.sync(); err != nil {
		return err
	}
	if err := s.store.stableStore.sync(); err != nil {
		return err
	}
	if err := d.Remove(s.volatileFile()); err != nil {
		return err
	}
	return d.SyncDir(s.cfg.Dir)
}
