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
	"github.com/benchfs/benchfs/internal/volume/route"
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

	saving  sync.Mutex     // held while the file is written; taken before mu
	failed  bool           // the last save failed
	readCPU func() CPUTime // since its last call

	mu                    sync.Mutex
	started, changed      bool          // whether any request has begun; whether there is news since the last snapshot
	first, last           time.Duration // when the first request began and the last one ended
	waiting               stopwatch
	evidence              [route.NumActivities]evidence // since the mount was last idle
	peers                 map[string]*Breakdown         // the client's waits, by address
	causes, recent        Breakdown                     // of the waiting before and since the last endInterval
	cpu                   CPUTime
	total                 Usage
	classes               [NumClasses]SizeStats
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
		refusals: map[uint32]refusal{}, peers: map[string]*Breakdown{}, readCPU: new(cpuMeter).read,
	}
}

// now must be called under r.mu, so that the stopwatch sees times in order.
func (r *Recorder) now() time.Duration { return time.Since(r.epoch) }

func (r *Recorder) findFile(node uint64) *record {
	n, _ := r.cfg.Names.Find(node)
	return r.files.get(n)
}

// Request is a request that is being served. It is nil if it is not recorded, and must not be used after its end.
type Request struct {
	recorder    *Recorder
	op          Op
	class       Cause
	ino         uint64
	synced      int64         // bytes that a sync persists
	start, mark time.Duration // see stopwatch.start
	isTail      bool          // it continues a large transfer
	before      evidence
}

// requests holds those that have ended, so that recording allocates nothing.
var requests = sync.Pool{New: func() any { return &Request{} }}

// Begin starts to time a request. The caller must end it.
func (r *Recorder) Begin(op Op, ino uint64) *Request {
	if r == nil {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.beginLocked(op, ino)
}

func (r *Recorder) beginLocked(op Op, ino uint64) *Request {
	q := requests.Get().(*Request)
	*q = Request{recorder: r, op: op, class: op.findClass(), ino: ino, start: r.now()}
	q.before = r.evidence[op.findActivity()]
	q.mark = r.waiting.start(q.start)

	if !r.started {
		r.started = true
		r.first = q.start
	}
	r.changed = true
	return q
}

// BeginTransfer is Begin for a read or write. Only runs of tiny requests count as such: no buffer
// would save the only request for a small file, or the one for the tail of a large file.
func (r *Recorder) BeginTransfer(op Op, ino, off uint64, size int) *Request {
	if r == nil {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	q := r.beginLocked(op, ino)
	f := r.findFile(ino)
	wasTiny := &f.tinyRead
	tiny := TinyReads
	if op == OpWrite {
		wasTiny = &f.tinyWrite
		tiny = TinyWrites
	}

	// A request at offset 0 starts a new pass over the file, as when a small one is read or written again.
	if size < TinyBytes && *wasTiny && off != 0 {
		q.class = tiny
	}
	*wasTiny = size < TinyBytes

	// The kernel splits a large call with an unaligned buffer, and the last part can have any size.
	q.isTail = off != 0 && off == f.largeEnd
	if size >= SmallBytes {
		f.largeEnd = off + uint64(size)
	}
	return q
}

// BeginSync is Begin for an fsync, or for a synchronous write of size bytes.
func (r *Recorder) BeginSync(op Op, ino uint64, size int) *Request {
	if r == nil {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	q := r.beginLocked(op, ino)
	q.synced = int64(size)
	if op == OpFsync {
		f := r.findFile(ino)
		q.synced = f.unsynced
		f.unsynced = 0
	}
	if q.synced < SmallSyncBytes {
		q.class = SmallSyncs
	}
	return q
}

// BeginWrite is Begin for any kind of write.
func (r *Recorder) BeginWrite(in *fuse.WriteIn) *Request {
	switch {
	case in.WriteFlags&fuse.WRITE_CACHE != 0: // mmap writeback; the kernel chooses its size and handle
		return r.Begin(OpWrite, in.NodeId)
	case in.Flags&syscall.O_DSYNC != 0:
		return r.BeginSync(OpWrite, in.NodeId, int(in.Size))
	}
	return r.BeginTransfer(OpWrite, in.NodeId, in.Offset, int(in.Size))
}

// End records the request. It takes a pointer to the handler's result, so that it can be deferred.
func (q *Request) End(status *fuse.Status) { q.EndTransfer(new(uint32), status) }

// EndTransfer is End for a request that has transferred size bytes.
func (q *Request) EndTransfer(size *uint32, status *fuse.Status) {
	if q != nil {
		q.recorder.end(q, int(*size), *status)
	}
}

// end adds q to all counters.
func (r *Recorder) end(q *Request, size int, status fuse.Status) {
	r.mu.Lock()
	defer r.mu.Unlock()

	// The clock is read under the lock, because the stopwatch and the timeline need times that never decrease.
	now := r.now()
	r.last = now
	r.changed = true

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

	if q.op.isData() {
		sample.ReadBytes += u.ReadBytes
		sample.WriteBytes += u.WriteBytes
	} else {
		sample.Metadata++
	}

	// Only now is the size of a read known. An fsync transfers nothing, and counts the bytes that it has persisted.
	bytes := max(q.synced, int64(size))
	if q.class == Copying && bytes < SmallBytes && !q.isTail && q.op != OpFallocate {
		q.class = SmallRequests
	}

	// A program finds the end of a file with whatever is left of its buffer. A larger one would not save that read.
	if q.class == TinyReads && size == 0 {
		q.class = SmallRequests
	}
	r.classes[q.class].Count++
	r.classes[q.class].Bytes += bytes
	r.total.Add(u)
	r.ops[q.op].count(u.Time, status)

	share := r.waiting.stop(now, q.mark)
	parts := divideRequest(q.class, share, u.Time, &q.before, &r.evidence[q.op.findActivity()])
	r.charge(q.ino, u, &parts)
	requests.Put(q)

	// Only differences of the evidence count, and those of large floating-point numbers lose their precision.
	if r.waiting.pending == 0 {
		clear(r.evidence[:])
	}
}

// charge adds waiting to the mount. It adds that and usage to an inode and, if that is a file, to its directory.
func (r *Recorder) charge(node uint64, u Usage, parts *Breakdown) {
	r.recent.Add(parts)
	add := func(to *record) {
		to.Add(u)
		to.unsynced += u.WriteBytes
		to.causes.Add(parts)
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
