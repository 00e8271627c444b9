package raftstore

import (
	"errors"
	"fmt"
	"hash/crc32"
	"path/filepath"
	"runtime"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

// Keys that hashicorp/raft uses in its stable store.
const (
	KeyLastVoteCand = "LastVoteCand"
	keyLastVoteTerm = "LastVoteTerm"
	keyCurrentTerm  = "CurrentTerm"
)

// ErrCorrupt is wrapped by errors that report corrupt or incomplete Raft state.
var ErrCorrupt = errors.New("corrupt")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Config configures a [Store]. All fields are required.
type Config struct {
	Dir          string
	FS           vfs.FS
	Log          *zap.Logger
	SegmentBytes int64                  // size at which a new log segment is started
	BootID       func() (string, error) // identifies the current boot of the machine

	// OnFail is called once, with the first fatal I/O error. It may run on one of Raft's goroutines
	// and must not block.
	OnFail func(error)
}

// Store implements [raft.LogStore] and [raft.StableStore] and owns a [SnapshotStore]. It is safe
// for concurrent use.
//
// Raft panics if it cannot read a committed entry or save its term. To let the process shut down
// in order instead, GetLog and SetUint64 report these errors to Config.OnFail and exit the calling
// goroutine.
type Store struct {
	*diskLog
	*stableStore
	cfg       Config
	disk      *disk
	snapshots *SnapshotStore
}

// Open creates or recovers the store in cfg.Dir. It repairs torn writes, and returns an error that
// wraps [ErrCorrupt] if a vote or an acknowledged entry may have been lost.
func Open(cfg Config) (_ *Store, err error) {
	d := &disk{FS: cfg.FS, onFail: cfg.OnFail, reserve: reserve{fs: cfg.FS, name: filepath.Join(cfg.Dir, "reserve")}}
	s := &Store{cfg: cfg, disk: d}

	// This comes before any recovery: a log that has lost unsynced entries in a reboot can look perfectly valid.
	if err := s.checkBootID(); err != nil {
		return nil, err
	}

	// Syncing a vote or an entry is worthless if a power failure can take the directory that holds it.
	logDir := filepath.Join(cfg.Dir, "log")
	snapshotDir := filepath.Join(cfg.Dir, "snapshots")
	for _, dir := range []string{logDir, snapshotDir} {
		if err := d.MkdirAll(dir, 0o700); err != nil {
			return nil, err
		}
	}
	for _, dir := range []string{cfg.Dir, filepath.Dir(cfg.Dir)} {
		if err := d.SyncDir(dir); err != nil {
			return nil, err
		}
	}

	// A node must be able to start on a full disk, or users could never delete anything.
	if err := d.reserve.allocate(); err != nil {
		cfg.Log.Warn("cannot reserve emergency space for the Raft log; continuing without it", zap.Error(err))
	}

	s.snapshots, err = openSnapshots(d, snapshotDir, cfg.Log)
	if err != nil {
		return nil, err
	}
	s.stableStore, err = openStableStore(d, filepath.Join(cfg.Dir, "vote.json"))
	if err != nil {
		return nil, err
	}
	s.diskLog, err = openLog(d, logDir, cfg.SegmentBytes)
	if err != nil {
		return nil, err
	}

	// Each part may be valid by itself while entries are missing between the snapshot and the log.
	if err := s.checkHistory(); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

// checkHistory verifies that the valid snapshots and the log together cover every entry. If they
// do, any corrupt snapshots are redundant and are removed.
func (s *Store) checkHistory() error {
	first, last := s.bounds()

	// An empty log has no first entry, and thus no gap before it.
	gap := last > 0 && first > s.snapshots.lastValidIndex+1
	var errs []error
	for _, c := range s.snapshots.corrupt {
		// A corrupt snapshot that is ahead of both the log and the valid snapshots held entries that exist nowhere
		// else on this node.
		if gap || c.index > max(s.snapshots.lastValidIndex, last) {
			errs = append(errs, c.err)
		}
	}
	if gap {
		errs = append(errs, fmt.Errorf("log: %w: no snapshot covers the entries before %d", ErrCorrupt, first))
	}
	if len(errs) > 0 {
		return errors.Join(errs...)
	}

	// Listing does not verify checksums, so Raft would otherwise still be offered these. Their directories of files
	// go at the next start at the latest.
	for _, c := range s.snapshots.corrupt {
		s.cfg.Log.Warn("removing corrupt metadata snapshot; recovering from the log and remaining snapshot",
			zap.Error(c.err))
		if err := s.disk.Remove(c.name); err != nil {
			return err
		}
	}
	return nil
}

// Snapshots returns the snapshot store.
func (s *Store) Snapshots() *SnapshotStore { return s.snapshots }

// GetLog implements [raft.LogStore]. On any error but [raft.ErrLogNotFound] it exits the calling
// goroutine.
func (s *Store) GetLog(index uint64, log *raft.Log) error {
	err := s.diskLog.GetLog(index, log)
	if err != nil && !errors.Is(err, raft.ErrLogNotFound) {
		s.exitGoroutine(err)
	}
	return err
}

// LastLog returns the last entry, or one with index 0 if the log is empty. Unlike GetLog, it
// returns read errors to the caller.
func (s *Store) LastLog() (log raft.Log, err error) {
	if _, last := s.bounds(); last > 0 {
		err = s.diskLog.GetLog(last, &log)
	}
	return log, err
}

// StoreLog implements [raft.LogStore].
func (s *Store) StoreLog(log *raft.Log) error { return s.StoreLogs([]*raft.Log{log}) }

// StoreLogs implements [raft.LogStore].
func (s *Store) StoreLogs(logs []*raft.Log) error {
	return s.disk.latchError(s.diskLog.StoreLogs(logs))
}

// DeleteRange implements [raft.LogStore]. Compaction retains all entries after the second newest
// snapshot, so that the node can recover if the newest one is corrupt.
func (s *Store) DeleteRange(first, last uint64) error {
	// A range that reaches the end of the log is no compaction. Raft is discarding entries that the leader has
	// overridden, and all of them must go.
	if _, end := s.bounds(); last < end {
		last = min(last, s.snapshots.compactableIndex())
	}
	return s.disk.latchError(s.diskLog.DeleteRange(first, last))
}

// IsMonotonic implements [raft.MonotonicLogStore]: the log cannot have gaps.
func (s *Store) IsMonotonic() bool { return true }

// SetUint64 implements [raft.StableStore]. If the current term cannot be saved, it exits the
// calling goroutine.
func (s *Store) SetUint64(key []byte, v uint64) error {
	err := s.stableStore.SetUint64(key, v)
	if err != nil && string(key) == keyCurrentTerm {
		s.exitGoroutine(err)
	}
	return err
}

// InitTerm sets the current term of a joining member. It also marks the term's vote as cast,
// because the member may have voted before it lost its state. index is for [Store.MayVote]. Call it before
// starting Raft.
func (s *Store) InitTerm(term, index uint64) error {
	// The current term is written last, because it makes the next start run Raft. After a crash in between, the
	// member thus cannot run without its vote floor.
	if err := s.SetVoteFloor(index); err != nil {
		return err
	}
	return errors.Join(
		s.stableStore.SetUint64([]byte(keyLastVoteTerm), term),
		s.stableStore.Set([]byte(KeyLastVoteCand), []byte("forgotten")), // matches no candidate
		s.stableStore.SetUint64([]byte(keyCurrentTerm), term),
	)
}

const keyVoteFloor = "VoteFloor"

// SetVoteFloor sets the index that the log must reach before the member may vote.
func (s *Store) SetVoteFloor(index uint64) error {
	return s.stableStore.SetUint64([]byte(keyVoteFloor), index)
}

// MayVote reports whether the log has reached the vote floor. Until then, a former voter with a stale
// configuration could count on this member for a quorum that lacks committed entries.
func (s *Store) MayVote() bool {
	floor, err := s.stableStore.GetUint64([]byte(keyVoteFloor))
	if _, last := s.bounds(); err != nil || last >= floor {
		return err == nil
	}

	// The log is empty after a snapshot has been installed, so that counts too. If it cannot be read, refusing the
	// vote is safe.
	snapshots, _ := s.Snapshots().List()
	return len(snapshots) > 0 && snapshots[0].Index >= floor
}

// exitGoroutine fails the store and ends the calling Raft goroutine before it can panic.
func (s *Store) exitGoroutine(err error) {
	_ = s.disk.latchError(err)
	runtime.Goexit()
}
