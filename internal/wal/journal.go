// Package wal keeps records on disk, in order, until whoever wrote them needs them no more.
package wal

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/vfs"
)

// Config says where a journal lies and what it promises.
type Config struct {
	FS           vfs.FS      // nil means the operating system's
	Dir          string      // required, and the journal's alone; it is made if need be
	SegmentBytes int64       // a file that is longer is followed by a new one; 0 means 16 MiB
	NoSync       bool        // a record then survives the end of the process, but not a loss of power
	Log          *zap.Logger // is told of damage; nil means none
}

// Journal is an open journal. Its files, the segments, are numbered and written one after the other, each by one process only.
type Journal struct {
	cfg Config

	mu       sync.Mutex
	waiting  *batch    // of records that nobody writes yet
	segments []segment // the oldest first
	broken   error     // why nothing is written any more

	writing sync.Mutex // held while writing; taken before mu
	file    vfs.File   // the newest segment, or nil when the next record begins one
	buf     []byte
}

type segment struct {
	number uint64
	bytes  int64
}

// batch is what is written at once.
type batch struct {
	records [][][]byte
	done    chan struct{}
	segment uint64 // where the records are; set before done, as err
	err     error
}

// Places where tests stop the process or let the disk fail.
var (
	beforeWrite = failpoint.New("journal.before-write")
	beforeSync  = failpoint.New("journal.before-sync")
	afterSync   = failpoint.New("journal.after-sync")
)

const suffix = ".journal"

// Open opens the journal in cfg.Dir. It does not read what is there.
func Open(cfg Config) (*Journal, error) {
	cfg.SegmentBytes = cmp.Or(cfg.SegmentBytes, 16<<20)
	cfg.Log = cmp.Or(cfg.Log, zap.NewNop())
	if cfg.FS == nil {
		cfg.FS = vfs.OS
	}
	j := &Journal{cfg: cfg}
	if err := vfs.MakeDir(cfg.FS, cfg.Dir, 0o750); err != nil {
		return nil, err
	}
	entries, err := cfg.FS.ReadDir(cfg.Dir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		digits, ok := strings.CutSuffix(e.Name(), suffix)
		n, err := strconv.ParseUint(digits, 10, 64)
		if !ok || err != nil {
			continue // not ours
		}
		st, err := cfg.FS.Stat(j.path(n))
		if err != nil {
			return nil, err
		}
		j.segments = append(j.segments, segment{n, st.Size()})
	}
	slices.SortFunc(j.segments, func(a, b segment) int { return cmp.Compare(a.number, b.number) })
	return j, nil
}

func (j *Journal) path(n uint64) string {
	return filepath.Join(j.cfg.Dir, fmt.Sprintf("%016d%s", n, suffix))
}

// Append writes a record, given in parts, and returns when it is durable, with the segment it is in. Callers that wait at the
// same time share one write. After a write or a sync has failed, nobody knows what the disk holds, so every later call fails
// too; only where the disk was full can it go well again.
func (j *Journal) Append(record ...[]byte) (segment uint64, err error) {
	j.mu.Lock()
	b := j.waiting
	first := b == nil
	if first {
		b = &batch{done: make(chan struct{})}
		j.waiting = b
	}
	b.records = append(b.records, record)
	j.mu.Unlock()
	if !first {
		<-b.done
		return b.segment, b.err
	}
	j.writing.Lock() // meanwhile others join
	defer j.writing.Unlock()
	j.mu.Lock()
	j.waiting = nil
	j.mu.Unlock()
	b.segment, b.err = j.write(b.records)
	close(b.done)
	return b.segment, b.err
}

// write writes records behind all others. j.writing is held.
func (j *Journal) write(records [][][]byte) (segment uint64, err error) {
	if err := j.Err(); err != nil {
		return 0, err
	}
	last, err := j.last()
	if err != nil {
		return 0, err
	}
	b := j.buf[:0]
	for _, r := range records {
		b = appendFrame(b, last.bytes, r)
	}
	if cap(b) <= 4<<20 {
		j.buf = b
	}
	if err = beforeWrite.Pass(); err == nil {
		_, err = j.file.WriteAt(b, last.bytes)
	}
	if errors.Is(err, syscall.ENOSPC) {
		return 0, err // the next write takes the place of what was written
	} else if err == nil && !j.cfg.NoSync {
		err = j.sync(last.bytes == 0)
	}
	j.mu.Lock()
	defer j.mu.Unlock()
	if err != nil {
		j.broken = fmt.Errorf("write to journal: %w", err)
		return 0, j.broken
	}
	j.segments[len(j.segments)-1].bytes += int64(len(b))
	return last.number, nil
}

func (j *Journal) sync(named bool) error {
	if err := beforeSync.Pass(); err != nil {
		return err
	}
	if err := j.file.Sync(); err != nil {
		return err
	}
	if named {
		if err := j.cfg.FS.SyncDir(j.cfg.Dir); err != nil {
			return err
		}
	}
	return afterSync.Pass()
}

// last returns the segment to write to, a new one when there is none or it is full. j.writing is held.
func (j *Journal) last() (segment, error) {
	if j.file != nil {
		if last := j.newest(); last.bytes < j.cfg.SegmentBytes {
			return last, nil
		}
	}
	return j.begin()
}

// newest returns the segment with the highest number, or the zero value.
func (j *Journal) newest() segment {
	j.mu.Lock()
	defer j.mu.Unlock()
	if len(j.segments) == 0 {
		return segment{}
	}
	return j.segments[len(j.segments)-1]
}

// begin ends the newest segment and begins another. j.writing is held.
func (j *Journal) begin() (segment, error) {
	if err := j.end(); err != nil {
		return segment{}, err
	}
	s := segment{number: j.newest().number + 1}
	f, err := j.cfg.FS.OpenFile(j.path(s.number), os.O_CREATE|os.O_EXCL|os.O_RDWR, 0o640)
	if err != nil {
		return segment{}, err
	}
	j.file = f
	j.mu.Lock()
	defer j.mu.Unlock()
	j.segments = append(j.segments, s)
	return s, nil
}

// end closes the newest segment. j.writing is held.
func (j *Journal) end() error {
	f := j.file
	j.file = nil
	if f == nil {
		return nil
	}
	return f.Close()
}

// Cut sees to it that later records are in another segment than earlier ones, and returns its number. The number is never
// used again, whatever is dropped and whenever the power goes.
func (j *Journal) Cut() (segment uint64, err error) {
	j.writing.Lock()
	defer j.writing.Unlock()
	if last := j.newest(); j.file != nil && last.bytes == 0 {
		return last.number, nil
	}
	s, err := j.begin()
	if err != nil {
		return 0, err
	}
	return s.number, j.cfg.FS.SyncDir(j.cfg.Dir)
}

// Drop removes segments for good, but never the newest.
func (j *Journal) Drop(unneeded func(segment uint64) bool) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	var errs []error
	last := len(j.segments) - 1
	kept := j.segments[:0]
	for i, s := range j.segments {
		if i == last || !unneeded(s.number) {
			kept = append(kept, s)
		} else if err := j.cfg.FS.Remove(j.path(s.number)); err != nil {
			errs = append(errs, err)
			kept = append(kept, s)
		}
	}
	if len(kept) <= last {
		errs = append(errs, j.cfg.FS.SyncDir(j.cfg.Dir))
	}
	j.segments = kept
	return errors.Join(errs...)
}

// Bytes returns how much the journal holds.
func (j *Journal) Bytes() (n int64) {
	j.mu.Lock()
	defer j.mu.Unlock()
	for _, s := range j.segments {
		n += s.bytes
	}
	return n
}

// Within returns the lowest number from which on the segments hold at most so many bytes together.
func (j *Journal) Within(bytes int64) (segment uint64) {
	j.mu.Lock()
	defer j.mu.Unlock()
	for _, s := range slices.Backward(j.segments) {
		if bytes -= s.bytes; bytes < 0 {
			return s.number + 1
		}
	}
	return 0
}

// Err returns why nothing is written any more, or nil.
func (j *Journal) Err() error {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.broken
}

// Close closes the journal. Nobody may write any more.
func (j *Journal) Close() error {
	j.writing.Lock()
	defer j.writing.Unlock()
	return j.end()
}
