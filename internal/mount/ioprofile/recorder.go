package ioprofile

import (
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/mount/names"
)

// Config configures a [Recorder].
type Config struct {
	File    string       // where to save the profile; must not be on the mount
	Cluster string       // cluster ID
	Names   *names.Table // which the mount keeps up to date
	Log     *zap.Logger
}

// Recorder accumulates a mount's profile. It is safe for concurrent use. A nil Recorder ignores requests.
type Recorder struct {
	cfg   Config
	host  string
	epoch time.Time // the origin of all times that are stored as durations

	saving sync.Mutex // held while the file is written; taken before mu
	failed bool       // the last save failed

	mu                    sync.Mutex
	started, changed      bool          // whether any request has begun; whether there is news since the last snapshot
	first, last           time.Duration // when the first request began and the last one ended
	waiting, dataWaiting  stopwatch
	patternWaiting        [NumPatterns]stopwatch
	total                 Usage
	patterns              [NumPatterns]PatternStats
	ops                   [numOps]OpStats
	readSizes, writeSizes [len(SizeLimits) + 1]SizeStats
	timeline              timeline
	files, dirs           table
	refusals              map[uint32]refusal // by thread
}

// New returns a Recorder with an empty profile. It does not touch the file.
func New(cfg Config) *Recorder {
	host, _ := os.Hostname() // without it, the report names the node after the profile's file
	return &Recorder{
		cfg: cfg, host: host, epoch: time.Now(), timeline: timeline{step: minStep},
		files: table{records: map[uint64]*record{}}, dirs: table{records: map[uint64]*record{}},
		refusals: map[uint32]refusal{},
	}
}

// now must be called under r.mu, so that stopwatches see times in order.
func (r *Recorder) now() time.Duration { return time.Since(r.epoch) }

func (r *Recorder) findFile(node uint64) *record {
	n, _ := r.cfg.Names.Find(node)
	return r.files.get(n)
}

// Request is a request that is being served. With at most four fields and four words it stays in registers, so
// that a mount without a profile does not pay for copying it.
type Request struct {
	recorder *Recorder // nil if it is not recorded
	ino      uint64
	start    time.Duration
	class
}

// class is what a request counts as.
type class struct {
	op      Op
	pattern Pattern
	synced  int32 // bytes that a small sync persists
}

// Begin starts to time a request. The caller must end it.
func (r *Recorder) Begin(op Op, ino uint64) Request {
	if r == nil {
		return Request{}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.beginLocked(ino, class{op: op, pattern: noPattern})
}

func (r *Recorder) beginLocked(ino uint64, c class) Request {
	q := Request{r, ino, r.now(), c}
	if !r.started {
		r.started = true
		r.first = q.start
	}
	r.changed = true
	r.waiting.start(q.start)
	if q.op.isData() {
		r.dataWaiting.start(q.start)
	}
	if q.pattern != noPattern {
		r.patternWaiting[q.pattern].start(q.start)
	}
	return q
}

// BeginTransfer is Begin for a read or write. Only runs of tiny requests match a pattern: no buffer
// would save the only request for a small file, or the one for the tail of a large file.
func (r *Recorder) BeginTransfer(op Op, ino, off uint64, size int) Request {
	if r == nil {
		return Request{}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	c := class{op: op, pattern: noPattern}
	f := r.findFile(ino)
	wasTiny := &f.tinyRead
	pattern := TinyReads
	if op == OpWrite {
		wasTiny = &f.tinyWrite
		pattern = TinyWrites
	}

	// A request at offset 0 starts a new pass over the file, as when a small one is read or written again.
	if size < TinyBytes && *wasTiny && off != 0 {
		c.pattern = pattern
	}
	*wasTiny = size < TinyBytes
	return r.beginLocked(ino, c)
}

// BeginSync is Begin for an fsync, or for a synchronous write of size bytes.
func (r *Recorder) BeginSync(op Op, ino uint64, size int) Request {
	if r == nil {
		return Request{}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	c := class{op: op, pattern: noPattern}
	synced := int64(size)
	if op == OpFsync {
		f := r.findFile(ino)
		synced = f.unsynced
		f.unsynced = 0
	}
	if synced < SmallSyncBytes {
		c.pattern = SmallSyncs
		c.synced = int32(synced)
	}
	return r.beginLocked(ino, c)
}

// BeginWrite is Begin for any kind of write.
func (r *Recorder) BeginWrite(in *fuse.WriteIn) Request {
	switch {
	case in.WriteFlags&fuse.WRITE_CACHE != 0: // mmap writeback; the kernel chooses its size and handle
		return r.Begin(OpWrite, in.NodeId)
	case in.Flags&syscall.O_DSYNC != 0:
		return r.BeginSync(OpWrite, in.NodeId, int(in.Size))
	}
	return r.BeginTransfer(OpWrite, in.NodeId, in.Offset, int(in.Size))
}

// End records the request. It takes a pointer to the handler's result, so that it can be deferred.
func (q Request) End(status *fuse.Status) { q.EndTransfer(new(uint32), status) }

// EndTransfer is End for a request that has transferred size bytes.
func (q Request) EndTransfer(size *uint32, status *fuse.Status) {
	if q.recorder != nil {
		q.recorder.end(q, int(*size), *status)
	}
}

// end stops the stopwatches that beginLocked has started for q, and adds q to all counters.
func (r *Recorder) end(q Request, size int, status fuse.Status) {
	r.mu.Lock()
	defer r.mu.Unlock()

	// The clock is read under the lock, because the stopwatches and the timeline need times that never decrease.
	now := r.now()
	r.last = now
	r.changed = true
	r.waiting.stop(now)

	u := Usage{Requests: 1, Time: now - q.start}
	sample := r.timeline.at(now - r.first)
	switch q.op {
	case OpRead:
		u.ReadBytes = int64(size)
		countSize(r.readSizes[:], u.ReadBytes)
	case OpWrite:
		u.WriteBytes = int64(size)
		countSize(r.writeSizes[:], u.WriteBytes)
	case OpCopy:
		// The report uses the request sizes to assess the application's buffers. A copy involves none, and is left
		// out.
		u.WriteBytes = int64(size)
	}

	// Data requests have their own stopwatch, so that the report can tell waiting for targets from waiting for
	// metadata.
	if q.op.isData() {
		r.dataWaiting.stop(now)
		sample.ReadBytes += u.ReadBytes
		sample.WriteBytes += u.WriteBytes
	} else {
		sample.Metadata++
	}

	// The pattern was chosen at the start, when its stopwatch had to begin. An fsync transfers nothing, and counts
	// the bytes that it has persisted instead.
	if q.pattern != noPattern {
		r.patternWaiting[q.pattern].stop(now)
		r.patterns[q.pattern].Count++
		r.patterns[q.pattern].Bytes += max(int64(q.synced), int64(size))
	}

	r.total.Add(u)
	r.ops[q.op].count(u.Time, status)
	r.charge(q.ino, u, q.pattern, u.Time)
}

// charge adds usage to an inode and, if that is a file, to its directory.
func (r *Recorder) charge(node uint64, u Usage, p Pattern, patternTime time.Duration) {
	add := func(to *record) {
		to.Add(u)
		to.unsynced += u.WriteBytes
		if p != noPattern {
			to.patternTime[p] += patternTime
		}
	}
	n, parent := r.cfg.Names.Find(node)
	if n.IsDir {
		add(r.dirs.get(n))
		return
	}
	add(r.files.get(n))
	if parent != nil {
		add(r.dirs.get(parent))
	}
}

func countSize(classes []SizeStats, size int64) {
	if size > 0 { // a read at the end of the file says nothing about the caller's buffer
		i, _ := slices.BinarySearch(SizeLimits[:], size+1)
		classes[i].Count++
		classes[i].Bytes += size
	}
}

func (s *OpStats) count(elapsed time.Duration, status fuse.Status) {
	s.Count++
	s.Time += elapsed
	s.Max = max(s.Max, elapsed)
	switch syscall.Errno(status) {
	case syscall.EIO, syscall.ENOSPC, syscall.EDQUOT, syscall.ENOLCK:
		s.Failed++
	}
}
