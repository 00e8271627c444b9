package raftstore

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/wal/frame"
)

const segmentSuffix = ".log"

// diskLog stores the Raft log in append-only segment files. An entry with an existing index
// replaces that entry and all later ones. An entry that leaves a gap discards all earlier ones,
// which a snapshot then covers.
type diskLog struct {
	disk         *disk
	dir          string
	segmentBytes int64 // size at which a new segment is started

	writeMu  sync.Mutex
	segments []*segment         // oldest first, the last one is active; guarded by writeMu
	buf      []byte             // guarded by writeMu
	marker   *vfs.DurableMarker // durable end of the active segment; guarded by writeMu

	mu        sync.RWMutex // guards the fields below; writers also hold writeMu
	first     uint64       // index of the first entry
	locations []location   // one per entry
}

// location is the position of a record on disk.
type location struct {
	file   *segment
	offset int64 // offset of the frame
	length int   // record length in bytes
}

func openLog(d *disk, dir string, segmentBytes int64) (_ *diskLog, err error) {
	l := &diskLog{disk: d, dir: dir, segmentBytes: segmentBytes}
	defer func() {
		if err != nil {
			err = errors.Join(err, l.Close())
		}
	}()
	entries, err := d.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	isOther := func(e fs.DirEntry) bool { return !strings.HasSuffix(e.Name(), segmentSuffix) }
	entries = slices.DeleteFunc(entries, isOther)

	// A log that has lost its last file looks like a valid, shorter one, but lacks entries that this member has
	// acknowledged. Only the marker, which is kept outside the directory, can reveal that.
	var durablePos uint64
	l.marker, durablePos, err = vfs.OpenDurableMarker(d.FS, dir+".durable")
	if err != nil {
		return nil, err
	}
	name := segmentName(durablePos >> offsetBits)
	if durablePos > 0 && (len(entries) == 0 || entries[len(entries)-1].Name() < name) {
		return nil, fmt.Errorf("log file %s: %w: file is missing", name, ErrCorrupt)
	}

	// The names have a fixed width, so they are listed oldest first. The order matters, because later records
	// replace earlier ones.
	for i, e := range entries {
		if err := l.loadSegment(filepath.Join(dir, e.Name()), i == len(entries)-1, durablePos); err != nil {
			return nil, fmt.Errorf("log file %s: %w", e.Name(), err)
		}
	}
	return l, nil
}

// loadSegment indexes the entries of the next segment. A torn write is tolerated only in the last
// segment, and only past durablePos, the position recorded by the durable-offset marker.
func (l *diskLog) loadSegment(name string, last bool, durablePos uint64) error {
	f, err := openSegment(l.disk, name, 0, l.segmentBytes)
	if err != nil {
		return err
	}

	// The segment is listed at once, so that openLog closes it after any error below.
	l.segments = append(l.segments, f)
	size, err := f.Size()
	if err != nil {
		return err
	}

	// A torn write can end the file in the middle of a frame's alignment. The rest then reads as zeros, so io.EOF
	// is expected.
	b := make([]byte, alignUp(size))
	if _, err := f.ReadAt(b, 0); err != nil && !errors.Is(err, io.EOF) {
		return err
	}

	lastWrite := int64(0) // offset of the last write
	f.end, err = readFrames(b, func(at int64, n int, r *record) {
		l.indexRecord(r, location{f, at, n})
		lastWrite = frame.WriteOffset(b[at:])
	})
	if err != nil {
		return err
	}

	// If the frames end before the marker, what is missing had been synced and acknowledged, and is no torn write.
	if f.seq == durablePos>>offsetBits && f.position() < durablePos {
		return fmt.Errorf("%w at byte %d: synced entries are missing", ErrCorrupt, f.end)
	}

	// What was just read may have come from the page cache alone, if the last process died before its fsync or saw
	// it fail. Raft will treat it as durable, so make it so.
	if last {
		if err := f.rewriteTail(b[lastWrite:f.end], lastWrite); err != nil {
			return err
		}
	}

	// Zeros after the frames are preallocated space. Anything else is a torn write, which was never acknowledged.
	// An earlier segment cannot have one, since the next is begun only after a successful sync.
	if len(bytes.TrimLeft(b[f.end:], "\x00")) == 0 {
		f.allocated = size
		return nil
	} else if !last {
		return fmt.Errorf("%w at byte %d", ErrCorrupt, f.end)
	}

	// The remains are erased, or a shorter write over them would leave some behind, to be misread at the next
	// start.
	return f.zeroTail(size)
}

// indexRecord applies a record to the in-memory index.
func (l *diskLog) indexRecord(r *record, p location) {
	l.mu.Lock()
	defer l.mu.Unlock()
	keep := r.Index - l.first // number of entries that precede r
	if r.Index < l.first || keep > uint64(len(l.locations)) {
		l.first = r.Index
		keep = 0
	}
	l.locations = l.locations[:keep]
	if !r.truncate {
		l.locations = append(l.locations, p)
	}
}

// bounds returns the first and last index. Both are 0 if the log is empty.
func (l *diskLog) bounds() (first, last uint64) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if len(l.locations) == 0 {
		return 0, 0
	}
	return l.first, l.first + uint64(len(l.locations)) - 1
}

// FirstIndex implements [raft.LogStore].
func (l *diskLog) FirstIndex() (uint64, error) {
	first, _ := l.bounds()
	return first, nil
}

// LastIndex implements [raft.LogStore].
func (l *diskLog) LastIndex() (uint64, error) {
	_, last := l.bounds()
	return last, nil
}

// GetLog implements [raft.LogStore].
func (l *diskLog) GetLog(index uint64, log *raft.Log) error {
	l.mu.RLock() // held across the read, so that compaction cannot remove the segment
	defer l.mu.RUnlock()
	if index < l.first || index-l.first >= uint64(len(l.locations)) {
		return raft.ErrLogNotFound
	}
	p := l.locations[index-l.first]
	b := make([]byte, frame.HeaderSize+p.length)
	if _, err := p.file.ReadAt(b, p.offset); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	body := frame.Decode(b, 0, p.offset)
	if body == nil {
		return fmt.Errorf("log file %s: %w at byte %d", p.file.name, ErrCorrupt, p.offset)
	}
	var r record
	err := codec.Decode(body, &r)
	*log = r.Log
	return err
}

// StoreLogs implements [raft.LogStore].
func (l *diskLog) StoreLogs(logs []*raft.Log) error {
	records := make([]record, len(logs))
	for i, e := range logs {
		records[i].Log = *e
	}
	l.writeMu.Lock()
	defer l.writeMu.Unlock()
	return l.writeRecords(records)
}

// writeRecords makes records durable and then indexes them. The caller must hold writeMu.
func (l *diskLog) writeRecords(records []record) error {
	f, err := l.activeSegment()
	if err != nil {
		return err
	}
	start := f.end
	l.buf = l.buf[:0]
	locations := make([]location, len(records))
	for i := range records {
		locations[i] = location{file: f, offset: start + int64(len(l.buf))}
		l.buf, locations[i].length = appendFrame(l.buf, start, &records[i])
	}
	if err := f.append(l.buf); err != nil {
		return err
	}

	// The marker follows the sync. If it ran ahead, a crash in between would look like lost entries.
	l.marker.Set(f.position())
	for i := range records {
		l.indexRecord(&records[i], locations[i])
	}
	return nil
}

// activeSegment returns the segment to append to, starting a new one if the last is full. The
// caller must hold writeMu.
func (l *diskLog) activeSegment() (*segment, error) {
	seq := uint64(0)
	if n := len(l.segments); n > 0 {
		f := l.segments[n-1]
		if f.end < l.segmentBytes {
			return f, nil
		}
		seq = f.seq
	}
	f, err := openSegment(l.disk, filepath.Join(l.dir, segmentName(seq+1)), os.O_CREATE|os.O_EXCL, l.segmentBytes)
	if err != nil {
		return nil, err
	}
	l.segments = append(l.segments, f)
	return f, nil
}

// DeleteRange implements [raft.LogStore]. The range must be a prefix or a suffix of the log. A
// deleted prefix may reappear after a restart.
func (l *diskLog) DeleteRange(first, last uint64) error {
	l.writeMu.Lock()
	defer l.writeMu.Unlock()
	begin, end := l.bounds()
	switch {
	case end == 0 || first > last || last < begin || first > end:
		return nil
	case first > begin && last < end:
		return fmt.Errorf("delete log entries %d to %d of %d to %d: range is neither a prefix nor a suffix",
			first, last, begin, end)
	// Compaction needs no record. If the entries reappear after a restart, they are still correct.
	case last < end:
		l.mu.Lock()

		// The copy frees the memory of the deleted locations, which a subslice would keep.
		l.locations = slices.Clone(l.locations[last+1-begin:])
		l.first = last + 1
		l.mu.Unlock()
		return l.removeObsoleteSegments()
	case first <= begin:
		first = 0 // also discard any deleted prefix that a restart would restore
	}

	// A deleted suffix conflicts with the leader's log, and must not come back. Segments are append-only, so a
	// record says that, and it must be durable before any file is removed.
	if err := l.writeRecords([]record{{Index: first, truncate: true}}); err != nil {
		return err
	}
	return l.removeObsoleteSegments()
}

// removeObsoleteSegments removes the segments that precede the first entry. It goes oldest first
// and syncs each removal, so that a crash cannot leave a gap. The caller must hold writeMu.
func (l *diskLog) removeObsoleteSegments() error {
	for len(l.segments) > 1 && (len(l.locations) == 0 || l.locations[0].file != l.segments[0]) {
		f := l.segments[0]
		l.segments = l.segments[1:]
		if err := f.remove(); err != nil {
			return err
		}
	}
	return nil
}

// sync makes all segments and their directory entries durable.
func (l *diskLog) sync() error {
	l.writeMu.Lock()
	defer l.writeMu.Unlock()
	for _, f := range l.segments {
		if err := f.Sync(); err != nil {
			return err
		}
	}
	return l.disk.SyncDir(l.dir)
}

// Close closes the log's files.
func (l *diskLog) Close() error {
	l.writeMu.Lock()
	defer l.writeMu.Unlock()
	errs := []error{l.marker.Close()}
	for _, f := range l.segments {
		errs = append(errs, f.Close())
	}
	l.segments = nil
	l.marker = nil
	return errors.Join(errs...)
}
