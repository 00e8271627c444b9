package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"path/filepath"

	"github.com/prometheus/prometheus/model/exemplar"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/wal"
)

// checkpoint records which part of the WAL is already in blocks: all segments before First, and
// samples older than Before in the segments before Segment.
type checkpoint struct {
	First   uint64 `json:"first"`
	Segment uint64 `json:"segment"`
	Before  int64  `json:"before"` // milliseconds
}

func (d *database) checkpointFile() string { return filepath.Join(d.cfg.Dir, "horizon.json") }

// loadCheckpoint reads the checkpoint. If that is corrupt, replay starts at the last deletion, because
// earlier records may hold deleted samples.
func (d *database) loadCheckpoint() (checkpoint, error) {
	saved, corrupt, err := loadJSON[checkpoint](d.env, d.checkpointFile())
	if !corrupt || err != nil {
		return saved, err
	}
	saved.First = d.forwarder.replicated.Load()
	return saved, d.saveCheckpoint(saved)
}

// noteSampleTime records that segment contains a sample with timestamp t.
func (d *database) noteSampleTime(segment uint64, t int64) {
	d.newestMu.Lock()
	defer d.newestMu.Unlock()
	if newest, ok := d.newest[segment]; !ok || t > newest {
		d.newest[segment] = t
	}
}

// replayWAL rebuilds the TSDB head from the WAL. A second pass, with writes blocked, picks up the
// records appended during the first.
func (d *database) replayWAL() (err error) {
	defer d.life.recoverPanic(&err)
	if err := d.disk.waitForFreeSpace(d.life.closing); err != nil {
		return err
	}
	saved, err := d.loadCheckpoint()
	if err != nil {
		return err
	}

	// The first pass takes no lock, so that writes continue during a long replay. They go only to the WAL. The
	// second pass and the switch to the TSDB share one exclusive hold of ingestMu, so that no write falls between
	// the two and is missing from the head.
	r := replayer{db: d, checkpoint: saved}
	at, err := r.replayFrom(wal.Position{Segment: saved.First})
	if err != nil {
		return err
	}
	d.ingestMu.Lock()
	defer d.ingestMu.Unlock()
	if _, err := r.replayFrom(at); err != nil {
		return err
	}

	if r.lost > 0 {
		d.log.Warn("samples accepted during WAL replay conflict with stored samples; dropping them",
			zap.Int("samples", r.lost), zap.Error(r.firstErr))
	}

	// Replay bypasses admission, since its samples have been acknowledged. Rebuild the table of active series now,
	// and clear the cache, whose series would otherwise never be checked against it.
	if err := d.restoreActiveSeries(); err != nil {
		return err
	}
	d.refs.clear()
	d.firstSegment.Store(r.checkpoint.First)
	d.disk.measure()

	// The TSDB's out-of-order window is closed only now. Replay needs it, because concurrent writes may have
	// reached the WAL in another order than the TSDB, and an early flush moves the start of the head.
	if d.cfg.OutOfOrder == 0 {
		d.tsdb.Head().SetOutOfOrderTimeWindow(0, nil)
	}
	d.replayed = true

	// No checkpoint is written here. This starts the clock by which compact flushes an idle head, which would
	// otherwise be due at once.
	d.checkpointed = d.cfg.Now()
	return nil
}

// replayer holds the state of a WAL replay.
type replayer struct {
	db         *database
	checkpoint checkpoint
	segment    uint64 // segment of the last record applied
	lost       int    // number of samples dropped
	firstErr   error  // reason for the first drop
}

// replayRecord is a decoded WAL record.
type replayRecord struct {
	*writeBuffer
	segment  uint64
	rejected []int
}

// replayFrom applies the records from at onwards and returns the end position. Decoding runs
// concurrently with appending.
func (r *replayer) replayFrom(at wal.Position) (end wal.Position, err error) {
	d := r.db

	// One goroutine appends, which keeps the records in order. The channel is unbuffered, so at most two decoded
	// records are in memory.
	read := make(chan replayRecord)
	go func() {
		defer close(read)
		end, err = d.wal.Read(at, func(record []byte, next wal.Position) error {
			o := replayRecord{writeBuffer: getBuffer(), segment: next.Segment}
			o.rejected, err = o.decodeRecord(record)
			// A record that cannot be decoded never will be. Failing would keep the store from ever starting again.
			if err != nil {
				d.log.Error("invalid metrics WAL record; skipping it during replay", zap.Error(err))
				return nil
			}
			d.refs.hashSeries(o.writeBuffer, math.MaxInt64) // an acknowledged write is not subject to today's limit
			read <- o
			return d.life.closing.Err()
		})
	}()

	// Keep receiving after a failure. The reader would otherwise block forever, and end and err are its to write
	// until the channel is closed.
	var failure error
	for o := range read {
		if failure == nil {
			failure = r.applyRecord(o)
		}
		writeBuffers.Put(o.writeBuffer)
	}
	if d.life.closing.Err() != nil {
		return end, errClosed
	}
	return end, errors.Join(err, failure)
}

func (r *replayer) applyRecord(o replayRecord) error {
	d := r.db
	r.segment = o.segment
	a := newAppender(&replaySink{sampleSink: d.newSink(), replayer: r}, o.rejected)
	a.head = &d.head
	if o.segment < r.checkpoint.Segment {
		a.persisted = r.checkpoint.Before
	}
	if err := d.commitRequest(o.writeBuffer, &a); err != nil {
		return err
	}
	d.noteSampleTime(o.segment, a.newest)
	if n := len(a.rejected); n > 0 {
		r.lost += n
		r.firstErr = cmp.Or(r.firstErr, a.firstErr)
	}
	return nil
}

// flushHead compacts the replayed samples into blocks, so that neither this replay nor the next
// holds them in memory. Segments are deleted later, when the forwarders' positions are known.
func (r *replayer) flushHead() error {
	d := r.db
	if err := errors.Join(d.disk.waitForFreeSpace(d.life.closing), d.life.closing.Err()); err != nil {
		return err
	}
	if err := d.compactWholeHead(d.life.closing); err != nil {
		return err
	}

	// The current segment is only partly replayed, so the next replay must still begin with it.
	d.newestMu.Lock()
	maps.DeleteFunc(d.newest, func(segment uint64, _ int64) bool { return segment < r.segment })
	d.newestMu.Unlock()
	r.checkpoint.First = r.segment
	return d.saveCheckpoint(r.checkpoint)
}

// validatingSink replaces the TSDB during replay. It validates samples and discards them.
type validatingSink struct{}

func (validatingSink) Append(ref storage.SeriesRef, _ labels.Labels, p point) (storage.SeriesRef, error) {
	switch {
	case p.h != nil:
		return ref, p.h.Validate()
	case p.fh != nil:
		return ref, p.fh.Validate()
	}
	return ref, nil
}

func (validatingSink) Exemplar(storage.SeriesRef, labels.Labels, exemplar.Exemplar) error { return nil }

func (validatingSink) Commit() error { return nil }

// cutSegment starts a new WAL segment. All records in earlier segments are in the TSDB.
func (d *database) cutSegment() (segment uint64, err error) {
	d.ingestMu.Lock()
	defer d.ingestMu.Unlock()
	return d.wal.Rotate()
}

// writeCheckpoint records that, for the segments before segment, all samples older than before are
// in blocks. It then deletes the segments that neither replay nor forwarding needs.
func (d *database) writeCheckpoint(segment uint64, before int64) error {
	// Segments are ordered by arrival, not by sample time. Replay must start at the first one that has a sample
	// which is still only in the head.
	d.newestMu.Lock()
	first := segment
	for n, newest := range d.newest {
		if n < segment && newest < before {
			delete(d.newest, n)
		} else {
			first = min(first, n)
		}
	}
	d.newestMu.Unlock()

	// If this fails, the entries that were deleted above need not be restored. Their samples are in blocks
	// regardless, and the previous checkpoint merely replays more.
	if err := d.saveCheckpoint(checkpoint{first, segment, before}); err != nil {
		return err
	}
	d.firstSegment.Store(first)

	// The TSDB keeps its newest chunk file even after a flush. isWALFull subtracts this size, or that file could
	// trigger one flush after another.
	d.headChunks.Store(d.tsdb.Head().Size())
	d.disk.measure()
	d.checkpointed = d.cfg.Now()

	// Segments are deleted only now that the checkpoint is durable. A lagging destination keeps more of them, but
	// no more than ForwardBytes, or a dead one would fill the disk. Those that replay needs stay in any case.
	wanted := d.forwarder.oldestNeededSegment()
	first = min(first, max(wanted, d.wal.OldestWithin(d.cfg.ForwardBytes)))
	if wanted < first {
		d.log.Warn("metrics forward queue full; dropping oldest samples")
	}
	return d.wal.Drop(func(n uint64) bool { return n < first })
}

// saveCheckpoint saves c, after the metadata that replay will no longer restore.
func (d *database) saveCheckpoint(c checkpoint) error {
	if err := d.families.save(); err != nil {
		return fmt.Errorf("store metadata: %w", err)
	}
	return saveJSON(d.cfg.FS, d.checkpointFile(), c)
}

// flushHead compacts the entire head into blocks, blocking writes. The caller holds d.compactMu.
func (d *database) flushHead(ctx context.Context) error {
	d.ingestMu.Lock()
	defer d.ingestMu.Unlock()
	segment, err := d.wal.Rotate()
	if err != nil {
		return err
	}
	if err := d.compactWholeHead(ctx); err != nil {
		return err
	}
	return d.writeCheckpoint(segment, math.MaxInt64)
}
