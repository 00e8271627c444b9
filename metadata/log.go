package metadata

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

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/internal/wal/frame"
)

const logSuffix = ".log"

// diskLog keeps Raft's log in files that are only ever appended to. An entry whose index is taken already replaces the old
// one and all behind it. An entry that leaves a gap makes all before it obsolete: a snapshot holds them.
type diskLog struct {
	disk      *disk
	dir       string
	fileBytes int64 // a file that is longer is followed by a new one

	writing sync.Mutex
	files   []*logFile   // guarded by writing; the oldest first, the last is written to
	buf     []byte       // guarded by writing
	witness *vfs.Witness // of where the last file ends; guarded by writing

	mu     sync.RWMutex // changed by whoever holds writing
	first  uint64       // index of the first entry
	places []place      // of the entries
}

// place is where a record is.
type place struct {
	file *logFile
	at   int64 // of its frame
	n    int   // its length
}

func openLog(d *disk, dir string, fileBytes int64) (_ *diskLog, err error) {
	l := &diskLog{disk: d, dir: dir, fileBytes: fileBytes}
	defer func() {
		if err != nil {
			err = errors.Join(err, l.Close())
		}
	}()
	entries, err := d.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	entries = slices.DeleteFunc(entries, func(e fs.DirEntry) bool { return !strings.HasSuffix(e.Name(), logSuffix) })
	var reached uint64
	if l.witness, reached, err = vfs.OpenWitness(d.FS, dir+".witness"); err != nil {
		return nil, err
	}
	if name := logName(reached >> offsetBits); reached > 0 && (len(entries) == 0 || entries[len(entries)-1].Name() < name) {
		return nil, fmt.Errorf("log file %s: %w: it is missing", name, ErrDamaged)
	}
	for i, e := range entries {
		if err := l.load(filepath.Join(dir, e.Name()), i == len(entries)-1, reached); err != nil {
			return nil, fmt.Errorf("log file %s: %w", e.Name(), err)
		}
	}
	return l, nil
}

// load finds the entries in the next file. Only in the last one a crash can have cut a write off, and not before the position reached.
func (l *diskLog) load(name string, last bool, reached uint64) error {
	f, err := openLogFile(l.disk, name, 0, l.fileBytes)
	if err != nil {
		return err
	}
	l.files = append(l.files, f)
	size, err := f.Size()
	if err != nil {
		return err
	}
	b := make([]byte, aligned(size))
	if _, err := f.ReadAt(b, 0); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	written := int64(0) // where the last write began
	f.end, err = readFrames(b, func(at int64, n int, r *record) {
		l.put(r, place{f, at, n})
		written = frame.Written(b[at:])
	})
	if err != nil {
		return err
	}
	if f.seq == reached>>offsetBits && f.position() < reached {
		return fmt.Errorf("%w at byte %d: its end is missing", ErrDamaged, f.end)
	}
	if last {
		if err := f.again(b[written:f.end], written); err != nil {
			return err
		}
	}
	if len(bytes.TrimLeft(b[f.end:], "\x00")) == 0 {
		f.filled = size
		return nil
	} else if !last {
		return fmt.Errorf("%w at byte %d", ErrDamaged, f.end)
	}
	return f.clean(size)
}

// put makes a record known.
func (l *diskLog) put(r *record, p place) {
	l.mu.Lock()
	defer l.mu.Unlock()
	keep := r.Index - l.first // entries before it
	if r.Index < l.first || keep > uint64(len(l.places)) {
		l.first, keep = r.Index, 0
	}
	l.places = l.places[:keep]
	if !r.cut {
		l.places = append(l.places, p)
	}
}

// bounds returns the first and the last index, 0 and 0 for an empty log.
func (l *diskLog) bounds() (first, last uint64) {
	l.mu.RLock()
	defer l.mu.RUnlock()
	if len(l.places) == 0 {
		return 0, 0
	}
	return l.first, l.first + uint64(len(l.places)) - 1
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
	l.mu.RLock() // until the entry is read: its file may be on its way out
	defer l.mu.RUnlock()
	if index < l.first || index-l.first >= uint64(len(l.places)) {
		return raft.ErrLogNotFound
	}
	p := l.places[index-l.first]
	b := make([]byte, frame.Head+p.n)
	if _, err := p.file.ReadAt(b, p.at); err != nil && !errors.Is(err, io.EOF) {
		return err
	}
	body := frame.Open(b, 0, p.at)
	if body == nil {
		return fmt.Errorf("log file %s: %w at byte %d", p.file.name, ErrDamaged, p.at)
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
	l.writing.Lock()
	defer l.writing.Unlock()
	return l.write(records)
}

// write makes records durable, then known. l.writing is held.
func (l *diskLog) write(records []record) error {
	f, err := l.last()
	if err != nil {
		return err
	}
	start := f.end
	l.buf = l.buf[:0]
	places := make([]place, len(records))
	for i := range records {
		places[i] = place{file: f, at: start + int64(len(l.buf))}
		l.buf, places[i].n = appendFrame(l.buf, start, &records[i])
	}
	if err := f.append(l.buf); err != nil {
		return err
	}
	l.witness.Note(f.position())
	for i := range records {
		l.put(&records[i], places[i])
	}
	return nil
}

// last returns the file to write to, a new one when the last is full. l.writing is held.
func (l *diskLog) last() (*logFile, error) {
	seq := uint64(0)
	if n := len(l.files); n > 0 {
		f := l.files[n-1]
		if f.end < l.fileBytes {
			return f, nil
		}
		seq = f.seq
	}
	f, err := openLogFile(l.disk, filepath.Join(l.dir, logName(seq+1)), os.O_CREATE|os.O_EXCL, l.fileBytes)
	if err != nil {
		return nil, err
	}
	l.files = append(l.files, f)
	return f, nil
}

// DeleteRange implements [raft.LogStore]. The range must reach one end of the log. What is removed from the beginning may be
// there again after a restart.
func (l *diskLog) DeleteRange(first, last uint64) error {
	l.writing.Lock()
	defer l.writing.Unlock()
	begin, end := l.bounds()
	switch {
	case end == 0 || first > last || last < begin || first > end:
		return nil
	case first > begin && last < end:
		return fmt.Errorf("delete log entries %d to %d of %d to %d: not at an end", first, last, begin, end)
	case last < end:
		l.mu.Lock()
		l.places = slices.Clone(l.places[last+1-begin:])
		l.first = last + 1
		l.mu.Unlock()
		return l.dropFiles()
	case first <= begin:
		first = 0 // with whatever a restart may bring back
	}
	if err := l.write([]record{{Log: raft.Log{Index: first}, cut: true}}); err != nil {
		return err
	}
	return l.dropFiles()
}

// dropFiles removes the files before that of the first entry, the oldest first and each for good, so that no crash leaves a
// hole. l.writing is held.
func (l *diskLog) dropFiles() error {
	for len(l.files) > 1 && (len(l.places) == 0 || l.places[0].file != l.files[0]) {
		f := l.files[0]
		l.files = l.files[1:]
		if err := f.remove(); err != nil {
			return err
		}
	}
	return nil
}

// sync makes all files durable.
func (l *diskLog) sync() error {
	l.writing.Lock()
	defer l.writing.Unlock()
	for _, f := range l.files {
		if err := f.Sync(); err != nil {
			return err
		}
	}
	return l.disk.SyncDir(l.dir)
}

// Close closes the files.
func (l *diskLog) Close() error {
	l.writing.Lock()
	defer l.writing.Unlock()
	errs := []error{l.witness.Close()}
	for _, f := range l.files {
		errs = append(errs, f.Close())
	}
	l.files, l.witness = nil, nil
	return errors.Join(errs...)
}
