package metadata

import (
	"bytes"
	"errors"
	"runtime"
	"time"

	"github.com/hashicorp/raft"
)

// logCacheEntries is how many entries are kept in memory for followers that are a little behind.
const logCacheEntries = 512

// logStore is Raft's log and its register as Raft gets them.
//
// Raft panics when it cannot read a committed entry or save its term. The rest of the process has no part in that, so the
// goroutine that met the fault ends instead, and the service with it.
type logStore struct {
	*diskLog
	*stableStore
	disk  *disk
	snaps *snapshotStore
	lease *leaderLease
}

// GetLog implements [raft.LogStore].
func (l *logStore) GetLog(index uint64, log *raft.Log) error {
	err := l.diskLog.GetLog(index, log)
	if err != nil && !errors.Is(err, raft.ErrLogNotFound) {
		l.giveUp(err)
	}
	return err
}

// StoreLog implements [raft.LogStore].
func (l *logStore) StoreLog(log *raft.Log) error { return l.StoreLogs([]*raft.Log{log}) }

// StoreLogs implements [raft.LogStore].
func (l *logStore) StoreLogs(logs []*raft.Log) error {
	return l.disk.latchError(l.diskLog.StoreLogs(logs))
}

// DeleteRange implements [raft.LogStore]. When the log's beginning is removed, what follows the older of the two snapshots
// stays, so that a damaged newest one costs nothing.
func (l *logStore) DeleteRange(first, last uint64) error {
	if _, end := l.bounds(); last < end {
		last = min(last, l.snaps.previousIndex.Load())
	}
	return l.disk.latchError(l.diskLog.DeleteRange(first, last))
}

// IsMonotonic implements [raft.MonotonicLogStore]: the log has no gaps.
func (l *logStore) IsMonotonic() bool { return true }

// SetUint64 implements [raft.StableStore].
func (l *logStore) SetUint64(key []byte, v uint64) error {
	err := l.stableStore.SetUint64(key, v)
	if err != nil && string(key) == "CurrentTerm" {
		l.giveUp(err)
	}
	return err
}

// Set implements [raft.StableStore]. A vote waits until every lease that this node has a part in is over.
func (l *logStore) Set(key, v []byte) error {
	if string(key) == "LastVoteCand" {
		time.Sleep(time.Until(l.lease.earliestVote(bytes.Equal(v, []byte(l.lease.LocalAddr())))))
	}
	return l.stableStore.Set(key, v)
}

// giveUp ends the calling goroutine, which is one of Raft's.
func (l *logStore) giveUp(err error) {
	_ = l.disk.latchError(err)
	runtime.Goexit()
}
