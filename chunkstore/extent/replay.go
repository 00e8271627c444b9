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
	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/vfs"
)

// replay applies the log files from a generation on and continues the last one.
func (s *Store) replay(generation uint64, generations []uint64) error {
	generations = slices.DeleteFunc(generations, func(g uint64) bool { return g < generation })
	var last *logFile
	for i, g := range generations {
		if g != generation+uint64(i) {
			return fmt.Errorf("%s: %w: the file is missing", logName(generation+uint64(i)), ErrDamaged)
		}
		l, err := s.openLog(g)
		if err != nil {
			return fmt.Errorf("%s: %w", logName(g), err)
		}
		if zero(l.content[:min(len(l.content), logHeaderBytes)]) && last != nil && i == len(generations)-1 {
			// The store stopped before it began this file.
			if err := errors.Join(l.file.Close(), s.fsys.Remove(filepath.Join(s.dir, l.name))); err != nil {
				return err
			}
			break
		}
		err = l.readHeader(g)
		if err == nil {
			err = s.finish(last, l)
		}
		if err != nil {
			return errors.Join(err, l.file.Close())
		}
		last, s.log.file = l, l.file
	}
	if last == nil {
		return fmt.Errorf("%s: %w: the file is missing", logName(generation), ErrDamaged)
	}
	return s.resume(last)
}

// finish applies a log file that next continues. All of it was durable before next was begun.
func (s *Store) finish(l, next *logFile) error {
	if l == nil {
		return nil
	}
	end, err := l.scan(l.header.Base, s.redo)
	if err == nil && end != next.header.Base {
		err = l.damage(end)
	}
	s.log.file = nil
	return errors.Join(err, l.file.Close())
}

// resume applies the last log file and goes on writing behind its last good record. What lies behind the last mark was not
// flushed for certain: after a loss of power, records may be missing there, and data that records speak of. The log is cut at
// the first such place, so the store is as it was at some moment after the last flush. When only the process had ended, nothing
// is missing but the record it was about to write, and what the disk has refused of the page cache.
func (s *Store) resume(l *logFile) error {
	proven, era := max(l.header.Base, s.flushed), l.header.Era
	end, err := l.scan(l.header.Base, func(r *record) error {
		proven = max(proven, r.Flushed)
		if r.Kind == kindEra {
			era = r.Era
		}
		return nil
	})
	if err != nil {
		return err
	}
	remembered := era != "" && era == s.log.era
	if end < proven || l.refutes(end, remembered) {
		return l.damage(end)
	}
	good, changed := end, false
	if _, err := l.scan(proven, func(r *record) error {
		changed = changed || r.Kind == kindChange || r.Kind == kindRemove
		return nil
	}); err != nil {
		return err
	}
	if good, err = l.scan(proven, func(r *record) error { return s.intact(r, remembered) }); errors.Is(err, errLost) {
		err = s.losing()
	}
	if err != nil {
		return err
	}
	stale := !zero(l.at(good))
	if stale {
		s.logger.Warn("changes that were never flushed are lost", zap.String("file", l.name), zap.Uint64("offset", l.offset(good)))
		l.content = l.content[:l.offset(good)]
	}
	if _, err := l.scan(l.header.Base, s.redo); err != nil {
		return err
	}
	// If the last flush had failed, only the page cache would have these records, and no later flush would say so.
	if _, err := l.file.WriteAt(l.at(proven)[:good-proven], int64(l.offset(proven))); err != nil {
		return err
	}
	s.flushed = good
	if changed {
		s.flushed = proven
	}
	return s.log.resume(l, good, stale)
}

var (
	errLost       = errors.New("data lost")
	errUnreadable = errors.New("check what was not flushed") // after a mere end of the process, that is for its readers to find
)

// intact returns errLost when the data that a record speaks of is not there. With remembered, what went past the page cache is taken to be.
func (s *Store) intact(r *record, remembered bool) error {
	sums := r.Sums
	for _, p := range r.Runs {
		if !p.staged() && (!remembered || p.count <= cachedBytes/sectorBytes) { // the bytes of a staged one are in the record
			if err := s.intactRun(r.ID, p, sums); err != nil && !(remembered && errors.Is(err, errUnreadable)) {
				return err
			}
		}
		sums = sums[p.count:]
	}
	return nil
}

// intactRun writes again what may have gone through the page cache: if the last flush had failed, only that has it, and no later one would say so.
func (s *Store) intactRun(id chunkstore.ID, p run, sums []uint32) error {
	if !s.space.holds(p) {
		return errLost
	}
	m := image{first: p.first, rest: bufpool.Get(int(p.count) * sectorBytes)}
	defer m.release()
	list, read := m.transfers(s.space, []run{p}, false), s.driver.do
	if cacheable(list) {
		read = throughCache
	}
	switch err := read(list); {
	case err != nil:
		return fmt.Errorf("%w: %w", errUnreadable, err)
	case m.verify(id, &sight{runs: []run{p}, sums: sums}) != nil:
		return errLost
	case cacheable(list):
		return throughCache(m.transfers(s.space, []run{p}, true))
	}
	return nil
}

// openLog reads a log file.
func (s *Store) openLog(generation uint64) (*logFile, error) {
	l := &logFile{name: logName(generation)}
	name := filepath.Join(s.dir, l.name)
	var err error
	if l.content, err = vfs.ReadFile(s.fsys, name); err != nil {
		return nil, err
	}
	// Most of the end was allocated and never written. What is left of it is longer than the zeros that a record may end with.
	const block = 64 << 10
	for n := len(l.content); n > 2*block && zero(l.content[n-2*block:]); n = len(l.content) {
		l.content = l.content[:n-block]
	}
	l.file, err = s.fsys.OpenFile(name, os.O_RDWR, 0)
	return l, err
}

// logFile is a file of the log while the store is being loaded.
type logFile struct {
	file    vfs.File
	name    string
	content []byte
	header  logHeader
}

func (l *logFile) readHeader(generation uint64) error {
	payload, size, ok := readFrame(l.content[:min(len(l.content), logHeaderBytes)], generation)
	if !ok || size > logHeaderBytes {
		return fmt.Errorf("%s: %w at byte 0", l.name, ErrDamaged)
	}
	return codec.Decode(payload, &l.header)
}

// offset returns where in the file a position lies.
func (l *logFile) offset(pos uint64) uint64 { return pos - l.header.Base + logHeaderBytes }

// at returns the content from a position on.
func (l *logFile) at(pos uint64) []byte {
	return l.content[min(uint64(len(l.content)), l.offset(pos)):]
}

// scan calls fn for each record from a position on. It returns the position behind which no valid one follows, or that of the
// record for which fn returned an error.
func (l *logFile) scan(pos uint64, fn func(*record) error) (end uint64, err error) {
	for {
		payload, size, ok := readFrame(l.at(pos), pos)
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

// refutes reports whether something further on shows that the loss of the record at pos is no crash's work: a mark that says it
// was durable, or any record at all if the operating system has forgotten nothing.
func (l *logFile) refutes(pos uint64, remembered bool) bool {
	for at := pos + 8; len(l.at(at)) > frameHeader; at += 8 {
		if payload, _, ok := readFrame(l.at(at), at); ok {
			var r record
			if codec.Decode(payload, &r) == nil && (remembered || r.Flushed > pos) {
				return true
			}
		}
	}
	return false
}

func (l *logFile) damage(pos uint64) error {
	return fmt.Errorf("%s: %w at byte %d", l.name, ErrDamaged, l.offset(pos))
}

func zero(b []byte) bool { return len(b) == 0 || b[0] == 0 && bytes.Equal(b[1:], b[:len(b)-1]) }

// resume continues a log file behind its last good record. stale says that something else follows there.
func (j *journal) resume(l *logFile, end uint64, stale bool) error {
	j.generation, j.base, j.end, j.last = l.header.Generation, l.header.Base, end, end
	size, err := l.file.Size()
	if err != nil {
		return err
	}
	if stale {
		size = j.offset(end)
		if err := errors.Join(l.file.Truncate(size), l.file.Sync()); err != nil {
			return err
		}
	}
	j.room = j.base + uint64(size-logHeaderBytes)
	return nil
}

// count finds out which sectors the chunks have.
func (s *Store) count() error {
	var used int64
	var err error
	s.index.chunks.Scan(func(e entry) bool {
		for _, r := range e.chunk.runs {
			if r.staged() {
				continue
			}
			if err = s.space.reserve(r); err != nil {
				err = fail("load", e.id, err)
				return false
			}
		}
		used += int64(e.chunk.sectors)
		return true
	})
	s.used.Store(used)
	s.chunks.Store(int64(s.index.chunks.Len()))
	return err
}
