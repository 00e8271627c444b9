package extent

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/vfs"
)

const (
	logHeaderBytes = 128
	logStep        = 256 << 10 // bytes by which the log's file grows
	logReserve     = 256 << 10 // kept for those who free space when the file cannot grow
	logAhead       = 1 << 20   // bytes that [journal.prepare] has ready
)

var (
	beforeAppend = failpoint.New("chunk.log.before-append")
	afterAppend  = failpoint.New("chunk.log.after-append")
)

// logHeader begins each file of the log.
type logHeader struct {
	Generation uint64
	Base       uint64 // position of the first record; all before it was durable when the file was made
	Era        string
}

// Code implements [codec.Message].
func (h *logHeader) Code(c *codec.Coder) {
	codec.Uint(c, &h.Generation)
	codec.Uint(c, &h.Base)
	c.String(&h.Era)
}

func logName(generation uint64) string { return fmt.Sprintf("log-%08d", generation) }

// journal is the index log. Positions count the bytes of all records since the store was made.
type journal struct {
	fsys vfs.FS
	dir  string
	era  string // of this process; see eraOf

	mu         sync.Mutex
	file       vfs.File
	generation uint64
	base       uint64
	end        uint64 // behind the last record
	last       uint64 // behind the last record that is no mark
	room       uint64 // how far the file is allocated
	buf        []byte
	failed     error

	short chan struct{} // receives when half of what was prepared is used
}

// offset returns where in its file a position lies.
func (j *journal) offset(pos uint64) int64 { return int64(pos-j.base) + logHeaderBytes }

// append writes a record, which then outlives the process. It returns ENOSPC with the log unchanged when there is no room;
// those who free space may use the reserve. After any other error, and once the store has failed, it returns ErrFailed.
func (j *journal) append(r *record, frees bool) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	if j.failed != nil {
		return j.failed
	}
	j.buf = appendFrame(j.buf[:0], j.end, r)
	end := j.end + uint64(len(j.buf))
	if end+logAhead/2 > j.room {
		select {
		case j.short <- struct{}{}:
		default:
		}
	}
	if end+logReserve > j.room {
		if err := j.extend(end + logReserve); err != nil && (!frees || end > j.room) {
			return err
		}
	}
	err := beforeAppend.Pass()
	if err == nil {
		_, err = j.file.WriteAt(j.buf, j.offset(j.end))
	}
	if err == nil {
		err = afterAppend.Pass()
	}
	if err != nil {
		return j.fail(err)
	}
	j.end = end
	if r.Kind != kindMark && r.Kind != kindEra {
		j.last = end
	}
	return nil
}

// extend lengthens the file up to position end at least. j.mu is held.
func (j *journal) extend(end uint64) error {
	for j.room < end {
		if err := lengthen(j.file, j.offset(j.room), logStep); errors.Is(err, syscall.ENOSPC) {
			return err
		} else if err != nil {
			return j.fail(err)
		}
		j.room += logStep
	}
	return nil
}

var logZeros [logStep]byte

// lengthen gives a file n bytes more. They are written, not only allocated: a flush of what overwrites them takes half the time.
func lengthen(f vfs.File, off, n int64) error {
	err := allocate(f, off, off+n)
	for end := off + n; off < end && err == nil; off += int64(len(logZeros)) {
		_, err = f.WriteAt(logZeros[:min(int64(len(logZeros)), end-off)], off)
	}
	return err
}

// prepare lengthens the file before appends need it, and has it on the disk before a flush waits for it.
func (j *journal) prepare() error {
	for {
		j.mu.Lock()
		f, done := j.file, j.end+logAhead <= j.room
		err := j.failed
		if err == nil && !done {
			err = j.extend(j.room + logStep)
		}
		j.mu.Unlock()
		if err != nil || done {
			return err
		}
		if err := f.Sync(); err != nil {
			return j.stop(err)
		}
	}
}

// stop puts the store out of use; see fail.
func (j *journal) stop(err error) error {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.fail(err)
}

// fail puts the store out of use for ever, since nobody knows what is on the disk now. j.mu is held.
func (j *journal) fail(err error) error {
	if j.failed == nil {
		j.failed = fmt.Errorf("%w: %w", chunkstore.ErrFailed, err)
	}
	return j.failed
}

// state returns the positions behind the last record and behind the last that is no mark, or the failure that put the store
// out of use.
func (j *journal) state() (end, last uint64, failed error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.end, j.last, j.failed
}

// length returns the bytes of records in the current file.
func (j *journal) length() int64 {
	j.mu.Lock()
	defer j.mu.Unlock()
	return int64(j.end - j.base)
}

// create makes the file for a generation of the log and leaves it without a header.
func (j *journal) create(generation uint64) (vfs.File, error) {
	f, err := j.fsys.OpenFile(filepath.Join(j.dir, logName(generation)), os.O_CREATE|os.O_TRUNC|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	err = lengthen(f, 0, logHeaderBytes+logAhead)
	if err == nil {
		err = f.Sync()
	}
	if err == nil {
		err = j.fsys.SyncDir(j.dir)
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// begin directs the log to a new file. Everything before must be durable. j.mu is held.
func (j *journal) begin(f vfs.File, generation uint64) error {
	header := appendFrame(nil, generation, &logHeader{Generation: generation, Base: j.end, Era: j.era})
	if _, err := f.WriteAt(header, 0); err != nil {
		return err
	}
	j.file, j.generation, j.base, j.room = f, generation, j.end, j.end+logAhead
	return nil
}
