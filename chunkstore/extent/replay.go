package extent

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// replay applies the journal files starting at generation and reopens the last one for appending.
func (s *Store) replay(generation uint64, generations []uint64) error {
	generations = slices.DeleteFunc(generations, func(g uint64) bool { return g < generation })

	// Each file is replayed one round late, because only its successor's header says where it must end. A missing
	// generation is fatal: skipping it would apply later records to the wrong state.
	var last *journalFile
	for i, g := range generations {
		if g != generation+uint64(i) {
			return fmt.Errorf("%s: %w: the file is missing", journalName(generation+uint64(i)), ErrCorruptStore)
		}
		l, err := s.openJournalFile(g)
		if err != nil {
			return fmt.Errorf("%s: %w", journalName(g), err)
		}
		if allZero(l.content[:min(len(l.content), journalHeaderBytes)]) && last != nil && i == len(generations)-1 {
			// The store crashed during rotation, before writing this file's header.
			// Such a file holds nothing that was flushed. That is possible only for the newest file, and only if
			// there is a predecessor to continue in. Any other missing header is corruption, which readHeader
			// reports.
			if err := errors.Join(l.file.Close(), s.fsys.Remove(filepath.Join(s.dir, l.name))); err != nil {
				return err
			}
			break
		}
		if err := l.readHeader(g); err != nil {
			return errors.Join(err, l.file.Close())
		}
		if err := s.replaySealed(last, l); err != nil {
			return errors.Join(err, l.file.Close())
		}
		last = l

		// The store owns the file from here on, so that Open closes it if a later step fails.
		s.journal.file = l.file
	}
	if last == nil {
		return fmt.Errorf("%s: %w: the file is missing", journalName(generation), ErrCorruptStore)
	}
	return s.replayActive(last)
}

// replaySealed applies a journal file that has a successor. It was fully durable before next was
// started, so any missing record is corruption.
func (s *Store) replaySealed(l, next *journalFile) error {
	if l == nil {
		return nil
	}
	end, err := l.scan(l.header.Base, s.redo)
	if err == nil && end != next.header.Base {
		err = l.corruptionAt(end)
	}
	s.journal.file = nil
	return errors.Join(err, l.file.Close())
}

// replayActive applies the last journal file and resumes appending after its last good record.
//
// Records past the last flush mark may not be durable: after power loss, they or their data may be
// missing. The journal is truncated at the first such record, which restores a state at or after
// the last flush. After a process crash, only a partially written record and data that failed
// writeback can be missing.
func (s *Store) replayActive(l *journalFile) error {
	// The first pass finds the end of the valid records, and how far they are known to have been durable.
	durable := max(l.header.Base, s.flushed)
	mountID := l.header.MountID
	end, err := l.scan(l.header.Base, func(r *record) error {
		durable = max(durable, r.Flushed)
		if r.Kind == kindOpen {
			mountID = r.MountID
		}
		return nil
	})
	if err != nil {
		return err
	}

	// A crash can tear only what was not flushed. If the records end earlier, truncating there would silently drop
	// synced writes, so the store refuses to open.
	// An empty mount ID is an unknown one, and does not prove that the page cache has survived.
	sameMount := mountID != "" && mountID == s.journal.mountID
	if end < durable || l.provesCorruption(end, sameMount) {
		return l.corruptionAt(end)
	}

	// If there are unflushed mutations, the flush at the end of load must cover them.
	changed := false
	if _, err := l.scan(durable, func(r *record) error {
		changed = changed || r.Kind == kindUpdate || r.Kind == kindRemove
		return nil
	}); err != nil {
		return err
	}

	// Data and journal reach the disk in any order, so a record may have survived without its data. The loss is
	// reported before the journal is truncated: after a crash in between, no evidence of it would be left.
	good, err := l.scan(durable, func(r *record) error { return s.verifyRecordData(r, sameMount) })

	// After a remount, whole records may have vanished as well. That leaves no trace, so a loss is assumed.
	if errors.Is(err, errLost) || err == nil && wasRemounted(mountID, s.journal.mountID) {
		err = s.onDataLoss()
	}
	if err != nil {
		return err
	}

	// Everything after the first bad record is discarded, even valid records, which may depend on it.
	stale := !allZero(l.bytesFrom(good))
	if stale {
		s.logger.Warn("discarding incomplete unflushed writes after unclean shutdown",
			zap.String("file", l.name), zap.Uint64("offset", l.offset(good)))
		l.content = l.content[:l.offset(good)]
	}
	if _, err := l.scan(l.header.Base, s.redo); err != nil {
		return err
	}

	// Rewrite the unflushed records. If the last fsync failed, they exist only as clean pages in
	// the page cache, and no later fsync would write them or report an error.
	if _, err := l.file.WriteAt(l.bytesFrom(durable)[:good-durable], int64(l.offset(durable))); err != nil {
		return err
	}

	// flush does nothing unless the journal extends beyond s.flushed.
	s.flushed = good
	if changed {
		s.flushed = durable
	}
	if err := s.journal.resume(l, good, stale); err != nil {
		return err
	}

	// Repeat the mark, which the truncation may have removed. Without it, the next recovery would
	// verify sectors that have been reused by then, and roll back synced writes.
	return s.journal.append(&record{Kind: kindFlushMark, Flushed: durable}, true)
}

var (
	errLost       = errors.New("data lost")
	errUnreadable = errors.New("verify unflushed data") // wraps the error of a disk read
)

// verifyRecordData returns errLost if the data that r references is missing. If sameMount is set,
// there was no power loss, and direct writes are assumed to be intact.
func (s *Store) verifyRecordData(r *record, sameMount bool) error {
	sums := r.Sums
	for _, p := range r.Runs {
		mayBeLost := !sameMount || p.count <= maxBufferedBytes/sectorBytes
		if mayBeLost && !p.staged() && !p.spilled { // staged data is in the record itself
			// A read error does not prove that the write was lost. After a mere process crash, the record stays,
			// and reads of the chunk report the error.
			if err := s.verifyRun(r.ID, p, sums); err != nil && !(sameMount && errors.Is(err, errUnreadable)) {
				return err
			}
		}
		sums = sums[p.countResident():]
	}
	return nil
}

// verifyRun verifies a run's checksums and rewrites it if it may have been a buffered write. After
// a failed fsync such data exists only in the page cache, and no later fsync would report that.
func (s *Store) verifyRun(id chunkmeta.ID, p run, sums []uint32) error {
	// The file's new size was lost with the power.
	if !s.alloc.contains(p) {
		return errLost
	}
	buf := ioBuffer{first: p.first, bounce: bufpool.Get(int(p.count) * sectorBytes)}
	defer buf.release()
	list := buf.transfers(s.alloc, []run{p}, false)
	read := s.driver.do
	if shouldBuffer(list) {
		read = doBuffered
	}
	switch err := read(list); {
	case err != nil:
		return fmt.Errorf("%w: %w", errUnreadable, err)
	case buf.verify(id, &readPlan{runs: []run{p}, sums: sums}) != nil:
		return errLost
	case shouldBuffer(list):
		return doBuffered(buf.transfers(s.alloc, []run{p}, true))
	}
	return nil
}

// openJournalFile reads a journal file into memory and opens it for writing.
func (s *Store) openJournalFile(generation uint64) (*journalFile, error) {
	l := &journalFile{name: journalName(generation)}
	name := filepath.Join(s.dir, l.name)
	var err error
	l.content, err = vfs.ReadFile(s.fsys, name)
	if err != nil {
		return nil, err
	}
	// Drop most of the preallocated tail, keeping more zeros than any record can end with.
	const block = 64 << 10
	for n := len(l.content); n > 2*block && allZero(l.content[n-2*block:]); n = len(l.content) {
		l.content = l.content[:n-block]
	}
	l.file, err = s.fsys.OpenFile(name, os.O_RDWR, 0)
	return l, err
}

// journalFile is a journal file loaded for recovery.
type journalFile struct {
	file    vfs.File
	name    string
	content []byte
	header  journalHeader
}

func (l *journalFile) readHeader(generation uint64) error {
	payload, size, ok := readFrame(l.content[:min(len(l.content), journalHeaderBytes)], generation)
	if !ok || size > journalHeaderBytes {
		return fmt.Errorf("%s: %w at byte 0", l.name, ErrCorruptStore)
	}
	return codec.Decode(payload, &l.header)
}

// offset converts a position to an offset in the file.
func (l *journalFile) offset(pos uint64) uint64 { return pos - l.header.Base + journalHeaderBytes }

// bytesFrom returns the file's contents starting at position pos.
func (l *journalFile) bytesFrom(pos uint64) []byte {
	return l.content[min(uint64(len(l.content)), l.offset(pos)):]
}

// scan calls fn for each record starting at pos. It returns the position of the first invalid
// frame, or of the record for which fn failed.
func (l *journalFile) scan(pos uint64, fn func(*record) error) (end uint64, err error) {
	for {
		payload, size, ok := readFrame(l.bytesFrom(pos), pos)
		if !ok {
			return pos, nil
		}
		var r record
		if err := codec.Decode(payload, &r); err != nil {
			return pos, fmt.Errorf("%s: record at byte %d: %w", l.name, l.offset(pos), err)
		}
		if err := fn(&r); err != nil {
			return pos, err
		}
		pos += uint64(size)
	}
}

// provesCorruption reports whether later records show that the invalid frame at pos is corruption
// rather than a torn write. The evidence is a flush mark that covers pos or, if there was no power
// loss, any valid record.
func (l *journalFile) provesCorruption(pos uint64, sameMount bool) bool {
	// The invalid frame's length cannot be trusted, so try every position at which a frame can start.
	for at := pos + 8; len(l.bytesFrom(at)) > frameHeader; at += 8 {
		if payload, _, ok := readFrame(l.bytesFrom(at), at); ok {
			var r record
			if codec.Decode(payload, &r) == nil && (sameMount || r.Flushed > pos) {
				return true
			}
		}
	}
	return false
}

func (l *journalFile) corruptionAt(pos uint64) error {
	return fmt.Errorf("%s: %w at byte %d", l.name, ErrCorruptStore, l.offset(pos))
}

func allZero(b []byte) bool { return len(b) == 0 || b[0] == 0 && bytes.Equal(b[1:], b[:len(b)-1]) }

// resume prepares to append to l at position end. If stale is set, leftover bytes after end are
// truncated first.
func (j *journal) resume(l *journalFile, end uint64, stale bool) error {
	j.generation = l.header.Generation
	j.base = l.header.Base
	j.end = end
	j.last = end
	size, err := l.file.Size()
	if err != nil {
		return err
	}

	// The truncation must be durable before we append. Otherwise new records could end just where a discarded one
	// starts, and the next recovery would replay that too.
	if stale {
		size = j.offset(end)
		if err := errors.Join(l.file.Truncate(size), l.file.Sync()); err != nil {
			return err
		}
	}
	j.allocated = j.base + uint64(size-journalHeaderBytes)
	return nil
}

// rebuildAllocator derives the allocation bitmaps, the usage counters and the spill queue from the index.
func (s *Store) rebuildAllocator() error {
	var groups []group
	for id, c := range s.index.ascend(chunkmeta.ID{}) {
		for _, r := range c.runs {
			if r.staged() {
				continue
			}
			if err := s.alloc.reserve(r); err != nil {
				return chunkstore.WrapError("load", id, err)
			}
		}
		s.used.Add(int64(c.sectors))
		s.chunks.Add(1)
		groups = s.spills.appendGroups(groups[:0], nil, c.runs)
		s.spills.offer(id, c, groups)
	}
	return nil
}
