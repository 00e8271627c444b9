package metadata

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/metadata/kv"
	"github.com/benchfs/benchfs/metadata/kv/pebblekv"
	"github.com/benchfs/benchfs/metadata/raftstore"
	"github.com/benchfs/benchfs/metadata/state"
)

// TablesConfig selects where a replica keeps the namespace.
type TablesConfig struct {
	// OnDisk moves the namespace to Pebble. Without it, a replica still uses Pebble for a snapshot that
	// is in that form, because the namespace may not fit in memory.
	OnDisk bool
	// CacheBytes is the size of Pebble's block cache. A checkpoint begins when the changes since the last
	// one take an eighth as much memory.
	CacheBytes int64
}

const (
	tablesDir     = "tables"         // in Config.Dir: Pebble's working copies
	corruptMarker = "tables.corrupt" // in Config.Dir: a checksum mismatch was found in a table

	// minDirtyBytes keeps a cache size of 0, which tests use, from asking for a checkpoint when nothing has
	// changed.
	minDirtyBytes = 4 << 10
)

// diskTables connects the states of a replica with their databases.
type diskTables struct {
	TablesConfig
	store      kv.Store
	committing chan struct{} // semaphore: held while a checkpoint is written
}

// newDiskTables returns tables whose working copies are in a subdirectory of tablesDir.
func (d *Disk) newDiskTables(subdir string, onFail func(error)) *diskTables {
	store := pebblekv.NewStore(pebblekv.Config{
		Dir: filepath.Join(d.cfg.Dir, tablesDir, subdir), FS: d.cfg.FS, Log: d.log.Named("pebble"),
		CacheBytes: d.cfg.Tables.CacheBytes, OnFail: onFail,
	})
	return &diskTables{TablesConfig: d.cfg.Tables, committing: make(chan struct{}, 1), store: store}
}

// failTables stops the service. Corruption is found only when a block is read, so it is recorded for
// the next Open.
func (d *Disk) failTables(err error) {
	if errors.Is(err, kv.ErrCorrupt) && d.cfg.HasPeers {
		marker := filepath.Join(d.cfg.Dir, corruptMarker)
		err = errors.Join(err, vfs.WriteFile(d.cfg.FS, marker, []byte(err.Error()), 0o600))
	}
	d.replica.fail(err)
}

// resetTables deletes the working copies of an earlier process. It returns [ErrCorrupt] if that process found a
// corrupt table and other members can replace it. A sole member starts anyway, since the intact parts of its tables
// are all that there is.
func (d *Disk) resetTables() error {
	if cause, err := vfs.ReadFile(d.cfg.FS, filepath.Join(d.cfg.Dir, corruptMarker)); err == nil && d.cfg.HasPeers {
		return fmt.Errorf("%w: %s", ErrCorrupt, cause)
	} else if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return vfs.RemoveAll(d.cfg.FS, filepath.Join(d.cfg.Dir, tablesDir))
}

// place moves a new state from memory to disk, if that is configured.
func (d *diskTables) place(st *state.State) error {
	if !d.OnDisk {
		return nil
	}
	db, err := d.store.Create()
	if err != nil {
		return err
	}
	return st.MoveToDisk(db)
}

func (d *diskTables) dirtyLimit() int64 { return max(d.CacheBytes/8, minDirtyBytes) }

// needsCheckpoint reports whether the changes to st take too much memory.
func (d *diskTables) needsCheckpoint(st *state.State) bool { return st.DirtyBytes() >= d.dirtyLimit() }

// throttle waits for the checkpoint in progress if commands are outrunning it.
func (d *diskTables) throttle(st *state.State) {
	// A checkpoint begins at dirtyLimit, so at twice that the next one is long overdue. Passing through the
	// semaphore waits for the current one, and returns at once if none is being written.
	if st.DirtyBytes() >= 2*d.dirtyLimit() {
		d.committing <- struct{}{}
		<-d.committing
	}
}

// persist commits a checkpoint and attaches the database's files to a snapshot. It returns the catalog,
// which belongs in the snapshot's header.
func (d *diskTables) persist(c *state.Checkpoint, to raft.SnapshotSink) (catalog []byte, err error) {
	d.committing <- struct{}{}
	defer func() { <-d.committing }()
	db, err := c.Commit()
	if err != nil {
		return nil, err
	}
	dir, err := to.(raftstore.FileSink).CreateFilesDir()
	if err != nil {
		return nil, err
	}
	return db.Save(dir)
}

// restore reads the state of a snapshot from r, which is positioned after its header.
func (d *diskTables) restore(snapshot *raftstore.SnapshotReader, r *bufio.Reader) (*state.State, error) {
	if snapshot.FilesDir == "" {
		st, err := state.Read(r)
		if err != nil {
			return nil, err
		}
		return st, d.place(st)
	}
	catalog, err := readField(r)
	if err != nil {
		return nil, err
	}
	db, err := d.store.Open(snapshot.FilesDir, catalog)

	// Tables are sent as files, and their checksums are only verified when a block is read. Unless that is done
	// now, one member's corruption could spread to all.
	if err == nil && snapshot.Unverified {
		err = pebblekv.Verify(db)
	}
	if err != nil {
		return nil, err
	}
	return state.ReadCheckpoint(r, db)
}

// unwrapSnapshot returns the reader that the snapshot store gave to Raft.
func unwrapSnapshot(r io.ReadCloser) *raftstore.SnapshotReader {
	switch r := r.(type) {
	case raft.ReadCloserWrapper:
		return unwrapSnapshot(r.WrappedReadCloser())
	case *raftstore.SnapshotReader:
		return r
	}
	return &raftstore.SnapshotReader{State: r}
}
