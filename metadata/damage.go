package metadata

import (
	"errors"
	"fmt"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/vfs"
)

// quarantineStore sets metadata aside that cannot be trusted, and begins with none. The node has forgotten then what it acknowledged and
// whom it elected, so it waits for [Service.Admit] like one that was never a member.
func (s *Service) quarantineStore(damage error) error {
	err := s.closeStore()
	s.store = nil
	if err == nil {
		err = vfs.RemoveAll(s.cfg.FS, s.quarantineDir())
	}
	if err == nil {
		err = s.cfg.FS.Rename(s.cfg.Dir, s.quarantineDir())
	}
	if err != nil {
		return errors.Join(damage, err)
	}
	s.log.Error("metadata not usable: it was set aside, and has to come from the other members", zap.String("dir", s.quarantineDir()), zap.Error(damage))
	s.cfg.Outlived = false
	return s.openStore()
}

// quarantineDir is where damaged metadata stays until the first start that does not need it.
func (s *Service) quarantineDir() string { return s.cfg.Dir + ".damaged" }

// whole makes sure that the snapshots and the log hold every change between them. A damaged snapshot costs nothing as long as an
// older one is there, or none was before, and the log goes on from that.
func (s *Service) whole() error {
	first, last := s.store.bounds()
	gap := last > 0 && first > s.snaps.lastValidIndex+1
	var faults []error
	for _, d := range s.snaps.corrupt {
		if gap || d.index > max(s.snaps.lastValidIndex, last) {
			faults = append(faults, d.err)
		}
	}
	if gap {
		faults = append(faults, fmt.Errorf("log: %w: it begins at entry %d, and what was before is in no snapshot", ErrDamaged, first))
	}
	if len(faults) > 0 {
		return errors.Join(faults...)
	}
	for _, d := range s.snaps.corrupt {
		s.log.Warn("damaged snapshot removed: the one before it and the log hold the same", zap.Error(d.err))
		if err := s.store.disk.Remove(d.name); err != nil {
			return err
		}
	}
	return nil
}
