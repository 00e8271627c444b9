package cluster

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math"
	"os"
	"path/filepath"
	"sync"

	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// discardMark is a storage-only node's durable record of the last command on whose behalf it may have
// deleted or truncated chunks. If a quorum is forced from an earlier state, its data cannot be trusted.
// Other nodes have their Raft log for this purpose.
type discardMark struct {
	identity *Identity

	mu sync.Mutex // also guards the identity's StorageOnly
	at wire.Position
}

// The file holds the version, the epoch and their CRC-32C, all little-endian.
const discardMarkBytes = 8 + 8 + 4

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func encodeDiscardMark(p wire.Position) []byte {
	b := binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint64(nil, p.Version), uint64(p.Epoch))
	return binary.LittleEndian.AppendUint32(b, crc32.Checksum(b, castagnoli))
}

func (d *discardMark) path() string { return filepath.Join(d.identity.dir, "discards") }

// isWithin reports whether the node is known to have discarded nothing after p.
func (d *discardMark) isWithin(p wire.Position) bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	// A missing or corrupt mark proves nothing, so it counts as the highest possible one.
	saved := wire.Position{Version: math.MaxUint64}
	b, err := vfs.ReadFile(d.identity.fs, d.path())
	if err == nil && len(b) == discardMarkBytes &&
		binary.LittleEndian.Uint32(b[16:]) == crc32.Checksum(b[:16], castagnoli) {
		saved = wire.Position{
			Version: binary.LittleEndian.Uint64(b), Epoch: placement.Epoch(binary.LittleEndian.Uint64(b[8:])),
		}
	}
	return d.identity.IsStorageOnly() && p.Includes(saved)
}

// begin makes the node storage-only. now is the leader's position, which covers all that it has discarded.
func (d *discardMark) begin(now wire.Position) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.save(now, true); err != nil {
		return err
	}
	return d.identity.setStorageOnly(true) // syncs the directory, and so a new file's name
}

// raise advances the mark to p. It returns false if the node is not storage-only.
func (d *discardMark) raise(p wire.Position, sync bool) (recorded bool, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	recorded = d.identity.IsStorageOnly()
	if recorded && !d.at.Includes(p) {
		err = d.save(p, sync)
	}
	return recorded, err
}

// save overwrites the file in place, so that files can still be deleted when the disk is full.
func (d *discardMark) save(p wire.Position, sync bool) error {
	p = wire.Position{Version: max(p.Version, d.at.Version), Epoch: max(p.Epoch, d.at.Epoch)}
	f, err := d.identity.fs.OpenFile(d.path(), os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	if _, err = f.WriteAt(encodeDiscardMark(p), 0); err == nil && sync {
		err = f.Sync()
	}
	if err = errors.Join(err, f.Close()); err != nil {
		return fmt.Errorf("data directory: %w", err)
	}
	d.at = p
	return nil
}

// end ends the node's time as storage-only, after which its Raft log takes the place of the mark. It does so only
// if switchAt, which is called with the marked version, returns true. The lock keeps the mark from rising in
// between.
func (d *discardMark) end(switchAt func(version uint64) bool) (ended bool, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !switchAt(d.at.Version) {
		return false, nil
	}
	return true, d.identity.setStorageOnly(false)
}

func (m *Member) handleMarkDiscard(_ context.Context, r *wire.MarkDiscardRequest) (*wire.MarkDiscardReply, error) {
	if r.ClusterID != m.cfg.Identity.ClusterID() {
		return nil, wire.Busy("node %s has not joined cluster %s", m.cfg.Identity.Self().ID, r.ClusterID)
	}

	// Until a restarted node has joined, the mark in memory is zero, and raising it could overwrite a higher one on
	// disk.
	if m.cfg.Identity.IsStorageOnly() && !m.cfg.Meta.IsFollowing() {
		return nil, wire.Busy("node %s is joining", m.cfg.Identity.Self().ID)
	}
	recorded, err := m.discards.raise(wire.Position{Version: r.Version}, !m.cfg.Meta.IsEphemeral())
	if err != nil {
		return nil, wire.Busy("%v", err)
	}
	return &wire.MarkDiscardReply{UsesLog: !recorded}, nil
}
