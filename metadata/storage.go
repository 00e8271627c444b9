package metadata

import (
	"errors"
	"io/fs"
	"path/filepath"

	"github.com/hashicorp/raft"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/metadata/raftstore"
)

// ErrCorrupt is wrapped by errors that report corrupt or incomplete metadata on this node.
var ErrCorrupt = raftstore.ErrCorrupt

// logCacheEntries is the number of recent log entries kept in memory for replication. A follower that lags by more than
// these eight requests is served from disk.
const logCacheEntries = 8 * maxAppendEntries

// Disk is a replica's directory. It decides which contents the node may still use after corruption, a
// forced quorum or the replica's removal from the cluster.
type Disk struct {
	cfg      Config
	log      *zap.Logger
	replica  *replica
	store    *raftstore.Store
	hadState bool // see HasState
}

// open opens the store, without the contents that the node must no longer use.
func (d *Disk) open() error {
	d.replica.fsm.onBootstrap = d.applyDurability
	d.replica.fsm.tables = d.newDiskTables("", d.failTables)

	if err := d.removeRetired(); err != nil {
		return err
	}

	// After a forced quorum, a member keeps its old metadata to find out what it has discarded. A storage-only node
	// normally has none; the switch below handles one that had begun to receive a replica.
	if d.cfg.Superseded && !d.cfg.StorageOnly {
		if err := d.setAsideSuperseded(); err != nil {
			return err
		}
	}

	// Only a node with peers can start again from nothing. A sole member's corrupt metadata is all that there is,
	// so it is left in place for the operator.
	switch err := d.openStore(); {
	case errors.Is(err, ErrCorrupt) && d.cfg.HasPeers:
		return d.quarantineStore(err)
	case err != nil || !d.hadState:
		return err
	case d.cfg.Superseded && d.cfg.StorageOnly:
		return d.dropSuperseded()
	}

	if err := d.completeForceQuorum(); err != nil {
		return err
	}

	// The node has valid state again, so what an earlier start has quarantined is no longer of use.
	return vfs.RemoveAll(d.cfg.FS, d.quarantineDir())
}

// HasState reports whether Open found Raft state in Dir. If it is false on an existing member, that
// member has lost its metadata.
func (d *Disk) HasState() bool { return d.hadState }

func (d *Disk) openStore() (err error) {
	if err := d.resetTables(); err != nil {
		return err
	}
	d.store, err = raftstore.Open(d.storeConfig(d.cfg.Dir))
	if err != nil {
		return err
	}
	d.hadState, err = raft.HasExistingState(d.store, d.store, d.store.Snapshots())
	return err
}

func (d *Disk) storeConfig(dir string) raftstore.Config {
	return raftstore.Config{
		Dir: dir, FS: d.cfg.FS, Log: d.log, SegmentBytes: d.cfg.segmentBytes, BootID: d.cfg.bootID,
		OnFail: d.replica.fail,
	}
}

func (d *Disk) closeStore() error {
	if d.store == nil {
		return nil
	}
	defer func() { d.store = nil }()
	return d.store.Close()
}

// retiredFile is a marker in Dir that makes the next Open delete the replica.
const retiredFile = "retired"

// Retire gives up a replica that the leader has removed from the Raft configuration. It stops the service
// and returns an error that wraps [ErrRestart]. The next Open finds no metadata, which is always safe.
func (d *Disk) Retire() error {
	// The file is empty, so that a full disk does not prevent this.
	if err := vfs.WriteFile(d.cfg.FS, filepath.Join(d.cfg.Dir, retiredFile), nil, 0o600); err != nil {
		return err
	}
	return d.replica.requestRestart("the cluster no longer needs this node's metadata replica")
}

func (d *Disk) removeRetired() error {
	if _, err := d.cfg.FS.Stat(filepath.Join(d.cfg.Dir, retiredFile)); errors.Is(err, fs.ErrNotExist) {
		return nil
	}

	// A crash during a removal in place could take the marker and leave part of a replica. A rename is atomic.
	if err := d.moveToQuarantine(d.cfg.Dir); err != nil {
		return err
	}
	return vfs.RemoveAll(d.cfg.FS, d.quarantineDir())
}

// quarantineStore moves unusable metadata aside and opens an empty store. The node thereby loses
// its votes and acknowledged entries, so it waits for [Consensus.Admit] like a new member.
func (d *Disk) quarantineStore(cause error) error {
	if err := d.closeStore(); err != nil {
		return errors.Join(cause, err)
	}
	if err := d.moveToQuarantine(d.cfg.Dir); err != nil {
		return errors.Join(cause, err)
	}
	d.log.Error("unusable metadata quarantined; restoring from the other members",
		zap.String("dir", d.quarantineDir()), zap.Error(cause))
	return d.openStore()
}

// moveToQuarantine durably replaces the quarantined metadata with dir, if that exists.
func (d *Disk) moveToQuarantine(dir string) error {
	if err := vfs.RemoveAll(d.cfg.FS, d.quarantineDir()); err != nil {
		return err
	}
	if err := d.cfg.FS.Rename(dir, d.quarantineDir()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return d.cfg.FS.SyncDir(filepath.Dir(dir))
}

// quarantineDir returns the directory that holds quarantined metadata. It is removed by the next
// Open that finds valid state.
func (d *Disk) quarantineDir() string { return d.cfg.Dir + ".corrupt" }

// applyDurability configures the store once the cluster's durability class is known.
func (d *Disk) applyDurability(ephemeral bool) error {
	if !ephemeral {
		return nil
	}
	return d.store.DisableSync()
}

// flushStore makes an ephemeral node's state durable at a clean shutdown, so that it survives a
// reboot.
func (d *Disk) flushStore() error {
	// After a failure the store may be incomplete, and must not be marked as cleanly shut down.
	if d.replica.Err() != nil {
		return nil
	}
	return d.store.EnableSync()
}

// IsFull reports whether this node's metadata disk is full. While that is true of the leader,
// commands that add dentries or extended attributes fail with ENOSPC.
func (d *Disk) IsFull() bool { return d.store.DiskFull() }

// needsSpace reports whether commands of kind k are rejected on a full disk.
func needsSpace(k command.Kind) bool {
	switch k {
	case command.KindCreate, command.KindMkdir, command.KindSymlink, command.KindLink, command.KindSetXattr,
		command.KindCreateMany, command.KindReserveInos, command.KindDelegate, command.KindDelegateMany,
		command.KindImport,
		command.KindImportDir:
		return true
	}
	return false
}
