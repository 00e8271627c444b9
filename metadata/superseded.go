package metadata

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/metadata/kv"
	"github.com/benchfs/benchfs/metadata/raftstore"
	"github.com/benchfs/benchfs/metadata/state"
)

// A node that a forced quorum has excluded may have deleted or truncated chunks on behalf of commands
// that the new cluster does not have. It keeps its old metadata until it has reported those files.

// supersededDir exists while that report is due. It is empty if the old metadata is lost.
func (d *Disk) supersededDir() string { return d.cfg.Dir + ".superseded" }

// setAsideSuperseded moves the metadata of a superseded cluster out of Dir.
func (d *Disk) setAsideSuperseded() error {
	d.log.Warn(supersededReason+"; restoring the metadata from the other members", zap.String("old", d.supersededDir()))
	switch _, err := d.cfg.FS.Stat(d.supersededDir()); {
	// An earlier report is still due. The node has served no chunks since, so the metadata that was set aside then
	// still describes its disks, and the newer one can go.
	case err == nil:
		return d.moveToQuarantine(d.cfg.Dir)
	case !errors.Is(err, fs.ErrNotExist):
		return err
	}
	if err := d.cfg.FS.Rename(d.cfg.Dir, d.supersededDir()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return d.cfg.FS.SyncDir(filepath.Dir(d.cfg.Dir))
}

// dropSuperseded is setAsideSuperseded for a storage-only node that had begun to receive a replica. It was
// switching from storing versions to using its log (see [Service.AwaitReplication]), so neither record is known to
// cover all that it has discarded. The replica is dropped, and all the node's data will be reported.
func (d *Disk) dropSuperseded() error {
	if err := d.RequireReport(); err != nil {
		return err
	}
	return d.quarantineStore(errors.New(supersededReason))
}

// ReportDiscarded passes to report the data that this node may have discarded in a history that a
// forced quorum has superseded. It does nothing if there is none, or once a call has succeeded. The
// local replica must be up to date.
func (d *Disk) ReportDiscarded(report func(*command.RecordLoss) error) (err error) {
	defer kv.Recover(&err)
	if !d.IsReportDue() {
		return nil
	}

	// Corruption in the old tables must not stop the service, whose own replica is intact.
	tables := d.newDiskTables("superseded", func(error) {})
	defer func() { err = errors.Join(err, tables.store.Close()) }()
	old, err := d.readSuperseded(tables)
	if errors.Is(err, ErrCorrupt) {
		d.log.Error("the metadata from before the forced quorum is unusable; "+
			"recording all data that only this node stores as possibly lost", zap.Error(err))

		// In an empty state this node serves no group, so FindDiscarded reports all that it serves now.
		old = state.New(placement.Layout{})
	} else if err != nil {
		return err
	}
	for _, cmd := range d.replica.fsm.current.Load().State.FindDiscarded(old, d.cfg.Node.ID) {
		if err := report(cmd); err != nil {
			return err
		}
	}

	// Only now is the report no longer due. After a crash before this, the next start sends it again.
	return d.moveToQuarantine(d.supersededDir())
}

// readSuperseded returns the state that results from the whole superseded log, committed or not.
func (d *Disk) readSuperseded(tables *diskTables) (_ *state.State, err error) {
	store, err := raftstore.Open(d.storeConfig(d.supersededDir()))
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, store.Close()) }()

	// Raft must not run on this log, so it is replayed by hand into a private state machine, from the newest
	// snapshot on.
	m := newFSM(tables)
	next := uint64(1)
	snapshots, err := store.Snapshots().List()
	if err != nil {
		return nil, err
	}
	if len(snapshots) > 0 {
		_, r, err := store.Snapshots().Open(snapshots[0].ID)
		if err != nil {
			return nil, err
		}

		// Find corrupt tables now, when the caller can fall back to reporting all data. A read error during the
		// comparison would fail every attempt, and the node would never serve again.
		unwrapSnapshot(r).Unverified = true
		if err := errors.Join(m.Restore(r), r.Close()); err != nil {
			return nil, fmt.Errorf("%w: %w", ErrCorrupt, err)
		}
		next = snapshots[0].Index + 1
	}

	// The log does not say which entries were committed. Including too many can only report an intact file as lost,
	// whereas omitting one could let deleted chunks pass for holes.
	last, err := store.LastIndex()
	for ; err == nil && next <= last; next++ {
		var entry raft.Log
		if err = store.GetLog(next, &entry); err == nil {
			m.Apply(&entry)
		}
	}

	// An empty log proves nothing about the chunks, so it counts as corrupt.
	if m.err != nil || m.current.Load().Cluster == "" {
		return nil, errors.Join(fmt.Errorf("%w or missing log", ErrCorrupt), m.err)
	}
	return m.current.Load().State, err
}

// IsReportDue reports whether [Disk.ReportDiscarded] has something to do.
func (d *Disk) IsReportDue() bool {
	_, err := d.cfg.FS.Stat(d.supersededDir())
	return !errors.Is(err, fs.ErrNotExist)
}

// RequireReport makes [Disk.ReportDiscarded] run even if the old metadata is missing.
func (d *Disk) RequireReport() error { return vfs.MkdirAllSync(d.cfg.FS, d.supersededDir(), 0o700) }
