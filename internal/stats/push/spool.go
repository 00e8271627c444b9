package push

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"maps"
	"path/filepath"
	"slices"
	"sync"

	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/wal"
	"github.com/benchfs/benchfs/internal/base/wal/frame"
)

const (
	defaultSpoolBytes = 128 << 20

	// cursorFile persists the delivery cursors. It is written only while a store is lagging.
	cursorFile = "cursors.json"
)

var (
	errCorrupt     = errors.New("spooled batch is corrupt")
	errSpoolClosed = errors.New("spool is closed")
)

// spool is a bounded on-disk queue of batches with one delivery cursor per store.
//
// It is a write-ahead log with one batch per segment, so that batches are deleted individually and
// the segment number serves as the sequence number. Nothing is synced: batches survive a process
// crash, and most are deleted before they reach the disk.
type spool struct {
	fs         vfs.FS
	cursorPath string
	maxBytes   int64

	mu      sync.Mutex
	log     *wal.Log
	pending []wal.Segment     // undelivered batches, oldest first
	bytes   int64             // total size of pending
	last    uint64            // highest sequence number used
	cursors map[string]uint64 // by store: the lowest sequence number it still needs
	changed chan struct{}     // closed and replaced on every change
	closed  bool
}

func openSpool(fsys vfs.FS, dir string, maxBytes int64) (*spool, error) {
	log, err := wal.Open(wal.Config{FS: fsys, Dir: dir, SegmentBytes: 1, BestEffort: true})
	if err != nil {
		return nil, err
	}
	s := &spool{
		fs: fsys, cursorPath: filepath.Join(dir, cursorFile), maxBytes: maxBytes,
		log: log, cursors: map[string]uint64{}, changed: make(chan struct{}),
	}
	sealed := true
	for _, seg := range log.Segments() {
		s.last = seg.Number
		sealed = seg.Bytes == 0
		if seg.Bytes > 0 {
			s.pending = append(s.pending, seg)
			s.bytes += seg.Bytes
		}
	}
	if err := s.loadCursors(); err != nil {
		return nil, errors.Join(err, log.Close())
	}
	if !sealed { // the previous process died in add
		s.seal()
	}
	return s, nil
}

// loadCursors restores the cursors. It discards invalid ones, since redelivery is idempotent.
func (s *spool) loadCursors() error {
	b, err := vfs.ReadFile(s.fs, s.cursorPath)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	var saved map[string]uint64
	if json.Unmarshal(b, &saved) != nil {
		return nil
	}
	for _, seq := range saved {
		if seq > s.last+1 { // segments were lost, and the cursor would skip new batches
			return s.fs.Remove(s.cursorPath)
		}
	}
	maps.Copy(s.cursors, saved)
	return nil
}

// seal starts an empty segment so that the last batch can be deleted: the log always keeps its
// newest segment. If this fails, the batch is at worst sent again after a restart.
func (s *spool) seal() { _, _ = s.log.Rotate() }

func (s *spool) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	_ = s.log.Close() // the active segment is empty
}

// add appends a non-empty batch. It returns the latest sequence number and how many old batches
// were dropped to stay within the size limit.
func (s *spool) add(batch []byte) (seq uint64, dropped int, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return s.last, 0, errSpoolClosed
	}
	size := frame.Size(len(batch))
	for total := s.bytes + size; total > s.maxBytes && dropped < len(s.pending); dropped++ {
		total -= s.pending[dropped].Bytes
	}
	s.dropOldest(dropped)
	end, err := s.log.Append(batch)
	s.seal()
	if err != nil {
		s.dropOldest(0) // delete the partially written segment
		return s.last, dropped, err
	}
	seq = end.Segment
	s.pending = append(s.pending, wal.Segment{Number: seq, Bytes: size})
	s.bytes += size
	s.last = seq
	s.notify()
	return seq, dropped, nil
}

// notify wakes all waiters. The caller must hold s.mu.
func (s *spool) notify() {
	close(s.changed)
	s.changed = make(chan struct{})
}

// search returns the index of the first pending batch at or after seq. The caller must hold s.mu.
func (s *spool) search(seq uint64) (i int, found bool) {
	return slices.BinarySearchFunc(s.pending, seq, func(seg wal.Segment, seq uint64) int {
		return cmp.Compare(seg.Number, seq)
	})
}

// dropOldest removes n batches, and deletes all segments without a pending batch. The caller must
// hold s.mu or be the only user of s.
func (s *spool) dropOldest(n int) {
	for _, seg := range s.pending[:n] {
		s.bytes -= seg.Bytes
	}
	s.pending = s.pending[n:]
	// A batch that cannot be deleted is at worst sent again after a restart.
	_ = s.log.Drop(func(seq uint64) bool {
		_, pending := s.search(seq)
		return !pending
	})
}

// setStores sets the stores that batches are retained for. A new store starts at the oldest batch.
func (s *spool) setStores(stores []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	cursors := make(map[string]uint64, len(stores))
	for _, store := range stores {
		cursors[store] = s.cursors[store]
	}
	s.cursors = cursors
	s.dropDelivered()
}

// dropDelivered removes the batches that every store has acknowledged. The caller must hold s.mu.
func (s *spool) dropDelivered() {
	if len(s.cursors) == 0 {
		return
	}
	n, _ := s.search(slices.Min(slices.Collect(maps.Values(s.cursors))))
	s.dropOldest(n)
	s.notify()
}

// next waits for the next batch that store needs. It returns errCorrupt for an unreadable batch,
// which the caller skips by acknowledging it.
func (s *spool) next(ctx context.Context, store string) (seq uint64, batch []byte, err error) {
	canceled := s.await(ctx, func() bool {
		i, _ := s.search(s.cursors[store])
		if i < len(s.pending) {
			seq = s.pending[i].Number
			batch, err = s.readBatch(s.pending[i])
		}
		return i < len(s.pending)
	})
	return seq, batch, cmp.Or(canceled, err)
}

func (s *spool) readBatch(seg wal.Segment) (batch []byte, err error) {
	err = s.log.ReadSegment(seg, func(record []byte, _ wal.Position) error {
		batch = slices.Clone(record)
		return nil
	})
	if batch == nil {
		return nil, errors.Join(errCorrupt, err)
	}
	return batch, nil
}

// ack advances the cursor of store past batch seq.
func (s *spool) ack(store string, seq uint64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, ok := s.cursors[store]; !ok {
		return nil // the store was removed during delivery
	}
	s.cursors[store] = seq + 1
	s.dropDelivered()
	if s.delivered(seq) {
		return nil
	}
	b, err := json.Marshal(s.cursors)
	if err != nil {
		return err
	}
	return vfs.WriteFile(s.fs, s.cursorPath, b, 0o640)
}

// delivered reports whether no batch up to seq is pending. The caller must hold s.mu.
func (s *spool) delivered(seq uint64) bool {
	return len(s.pending) == 0 || s.pending[0].Number > seq
}

// waitDelivered waits until batch seq has been acknowledged by every store, or dropped.
func (s *spool) waitDelivered(ctx context.Context, seq uint64) error {
	return s.await(ctx, func() bool { return s.delivered(seq) })
}

// await calls check, with s.mu held, after each change until it returns true.
func (s *spool) await(ctx context.Context, check func() bool) error {
	for {
		s.mu.Lock()
		done := check()
		changed := s.changed
		s.mu.Unlock()
		if done {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
