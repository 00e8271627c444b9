package volume

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/metadata/command"
)

const (
	maxBatchFiles    = 512 // files per command
	maxQueuedBatches = 32  // beyond this, creates become synchronous
	// createDelay lets a burst of creates share one command and be closed before it is sent.
	createDelay = 10 * time.Millisecond
)

// pendingCreates holds a session's directory delegations and the creates that have been
// acknowledged to the application but not yet committed. The delegations hide the delay from other
// clients. Local operations that depend on a pending create wait for it.
type pendingCreates struct {
	lastPoll atomic.Int64 // session age, in nanoseconds, at the start of the last successful recall poll
	count    atomic.Int32 // len(batches), readable without mu
	serial   atomic.Uint64

	mu       sync.Mutex
	dirs     map[posix.Ino]*delegation
	cooldown map[posix.Ino]time.Time // earliest time to request a delegation again
	next     posix.Ino               // next preallocated inode number
	end      posix.Ino               // end of the preallocated range, exclusive
	epoch    placement.Epoch         // cluster map epoch when the range was granted
	batches  []*createBatch          // uncommitted batches, oldest first
	sending  bool                    // sendCreates is running
}

// createBatch is a set of creates with the same directory and credentials, sent as one command.
type createBatch struct {
	command.CreateMany
	cred  *posix.Cred
	due   *time.Timer   // fires when the batch should be sent
	sent  bool          // the batch is in flight and must not change
	attrs []posix.Attr  // attributes, indexed like Files
	done  chan struct{} // closed when every create has committed or failed
	errs  map[int]error // errors by index in Files; valid once done is closed
}

// pendingCreate refers to one file of a batch. The zero value means no pending create.
type pendingCreate struct {
	*createBatch
	i int
}

// CreateAsync creates and opens a regular file like [Volume.Open], without waiting for the commit.
// The caller must have verified, under the delegation with the given ID, that name does not exist
// in dir and that cred may create it. If CreateAsync returns nil, the caller must fall back to
// Open.
func (v *Volume) CreateAsync(ctx context.Context, cred *posix.Cred, delegationID uint64, dir posix.Ino, name string, flag int, mode, umask posix.Mode) *Handle {
	s := v.leases.holder.Load()
	if s == nil || !s.delegationsValid() || flag&syscall.O_ACCMODE == os.O_RDONLY || flag&(os.O_APPEND|syscall.O_DSYNC) != 0 {
		return nil
	}
	if !s.hasReclaimed() || v.locks.lost.Load() > 0 {
		return nil
	}
	acct := v.accountFor(ctx, cred, command.At{Dir: dir})
	if acct.limits.Load() != nil {
		return nil // the request may have to be throttled or rejected
	}
	view := v.cluster.view.Load()
	p := &s.creates
	p.mu.Lock()
	defer p.mu.Unlock()
	d := p.dirs[dir]
	if d == nil || d.id != delegationID || p.next == p.end || p.epoch != view.Epoch || len(p.batches) > maxQueuedBatches {
		return nil
	}
	now := max(posix.TimeOf(time.Now()), d.attr.Ctime+1)
	f := command.NewFile{Name: strings.Clone(name), Ino: p.next, Mode: mode.Perm(), Umask: umask, Write: true, Time: now, Epoch: view.Epoch}
	p.next++
	a := posix.Attr{Ino: f.Ino, Nlink: 1, Writing: true, Atime: now, Mtime: now, Ctime: now, Btime: now}
	a.UID, a.GID, a.Mode = cred.NewOwner(&d.attr, syscall.S_IFREG|f.Mode&^umask)
	d.changes++
	d.attr.Size++
	d.attr.Mtime, d.attr.Ctime = now, now
	h := &Handle{v: v, cred: cred, flag: flag, account: acct, opener: callerOf(ctx), attr: a, createAttr: a}
	h.pending = p.add(dir, view.WritableLayout(d.layout), cred, f, a)
	h.f = v.inodes.get(file{f.Ino, h.pending.Layout}, &a)
	res := &command.Result{Attr: a, Layout: h.pending.Layout, Grant: command.InitialGrant(h.pending.Layout)}
	w := s.writers.add(s, res, math.MaxUint64)
	w.createEpoch = view.Epoch
	h.binding.Store(&binding{s, w})
	if !p.sending {
		p.sending = v.spawn(s.sendCreates)
	}
	acct.Record(zones.Request{Elapsed: time.Duration(posix.TimeOf(time.Now()) - now)})
	return h
}

// add appends a create to the directory's last batch if possible, or else starts a new batch.
func (p *pendingCreates) add(dir posix.Ino, l placement.Layout, cred *posix.Cred, f command.NewFile, a posix.Attr) pendingCreate {
	for _, b := range slices.Backward(p.batches) {
		if b.Dir != dir {
			continue
		}
		same := b.Files[len(b.Files)-1].Ino < f.Ino && b.Layout == l && b.cred.UID == cred.UID && b.cred.GID == cred.GID &&
			posix.SameApprovals(b.cred, cred) && slices.Equal(b.cred.Groups, cred.Groups)
		if same && !b.sent && len(b.Files) < maxBatchFiles {
			b.Files, b.attrs = append(b.Files, f), append(b.attrs, a)
			return pendingCreate{b, len(b.Files) - 1}
		}
		break
	}
	b := &createBatch{
		CreateMany: command.CreateMany{Dir: dir, Layout: l, Files: []command.NewFile{f}},
		cred:       cred, attrs: []posix.Attr{a}, due: time.NewTimer(createDelay), done: make(chan struct{}),
	}
	p.batches = append(p.batches, b)
	p.count.Add(1)
	return pendingCreate{b, 0}
}

// DelegatedAttr returns the locally known attributes of a delegated directory or a pending create.
// It returns false if they must be fetched from the leader.
func (v *Volume) DelegatedAttr(ino posix.Ino) (posix.Attr, bool) {
	s := v.leases.holder.Load()
	if s == nil || !s.delegationsValid() {
		return posix.Attr{}, false
	}
	p := &s.creates
	p.mu.Lock()
	defer p.mu.Unlock()
	if d := p.dirs[ino]; d != nil {
		return d.attr, !d.attrStale
	}
	for _, b := range p.batches {
		if i, ok := slices.BinarySearchFunc(b.attrs, ino, func(a posix.Attr, ino posix.Ino) int { return cmp.Compare(a.Ino, ino) }); ok {
			return b.attrs[i], b.Files[i].Report.End == 0 && !v.inodes.modified(ino)
		}
	}
	return posix.Attr{}, false
}

// sendCreates commits batches in order until the queue is empty.
func (s *session) sendCreates() {
	p := &s.creates
	for {
		p.mu.Lock()
		if len(p.batches) == 0 {
			p.sending = false
			p.mu.Unlock()
			return
		}
		b := p.batches[0]
		p.mu.Unlock()
		<-b.due.C
		p.mu.Lock()
		b.sent = true
		p.mu.Unlock()
		s.commitBatch(b)
		p.mu.Lock()
		p.batches = p.batches[1:]
		p.count.Add(-1)
		p.mu.Unlock()
		close(b.done)
	}
}

func (s *session) commitBatch(b *createBatch) {
	b.errs = map[int]error{}
	for first := 0; first < len(b.Files); {
		m := b.CreateMany
		m.Files = b.Files[first:]
		res, err := s.mutate(s.ctx, b.cred, &m)
		first += int(res.Offset)
		if err == nil {
			continue
		}
		s.v.log.Error("async create failed; file is lost and syncing its directory will return EIO", zap.Uint64("ino", uint64(b.Files[first].Ino)), zap.Uint64("dir", uint64(b.Dir)), zap.Error(err))
		s.v.createErrors.Store(b.Dir, err)
		for b.errs[first] = err; !isDefinitive(err) && first < len(b.Files); first++ {
			b.errs[first] = err // cluster or session unavailable: fail the rest too
		}
		first++
	}
}

// flush commits the pending creates that an operation on files could observe. It reports whether it
// had to wait. It stops waiting when ctx is done, and the operation must then fail.
func (p *pendingCreates) flush(ctx context.Context, files ...command.At) bool {
	if p.count.Load() == 0 {
		return false
	}
	p.mu.Lock()
	var last *createBatch
	for _, b := range p.batches {
		if slices.ContainsFunc(files, b.affects) {
			last = b
		}
	}
	p.mu.Unlock()
	if last != nil {
		p.expedite()
		select {
		case <-last.done:
		case <-ctx.Done():
		}
	}
	return last != nil
}

// expedite cancels the batching delay of all queued batches.
func (p *pendingCreates) expedite() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, b := range p.batches {
		b.due.Reset(0)
	}
}

// affects reports whether at may refer to the batch's directory or one of its files. A path with
// several components may resolve to anything.
func (b *createBatch) affects(at command.At) bool {
	return at.Dir == b.Dir || strings.Contains(at.Path, "/") || at.Dir >= b.Files[0].Ino && at.Dir <= b.Files[len(b.Files)-1].Ino
}

// FlushCreates waits for the pending creates in dir, or in all directories if dir is 0. It returns
// EIO once for creates that have failed.
func (v *Volume) FlushCreates(ctx context.Context, dir posix.Ino) (err error) {
	if s := v.session.current.Load(); s != nil && dir == 0 {
		s.creates.flushAll(ctx)
	} else if s != nil {
		s.creates.flush(ctx, command.At{Dir: dir})
	}
	if err := ctx.Err(); err != nil {
		return err
	}
	for in, cause := range v.createErrors.Range {
		if dir == 0 || in == dir {
			v.createErrors.Delete(in)
			err = fmt.Errorf("%w: async create in directory inode %d: %w", syscall.EIO, in, cause.(error))
		}
	}
	return err
}

// flushAll waits for all creates queued so far.
func (p *pendingCreates) flushAll(ctx context.Context) { p.flush(ctx, command.At{Path: "/"}) }

// wait waits for the create to complete and returns its error.
func (p pendingCreate) wait(ctx context.Context, s *session) error {
	if p.createBatch == nil {
		return nil
	}
	select {
	case <-p.done:
		return p.errs[p.i]
	default:
		s.creates.expedite()
	}
	select {
	case <-p.done:
		return p.errs[p.i]
	case <-ctx.Done():
		return ctx.Err()
	}
}

// attachReport adds the final report of a closed file to its create, which saves a separate command.
// It returns false if there is no unsent create, or the report queue is responsible for the file.
func (p pendingCreate) attachReport(w *writer) bool {
	s := w.s
	s.creates.mu.Lock()
	defer s.creates.mu.Unlock()
	s.reports.mu.Lock()
	defer s.reports.mu.Unlock()
	w.mu.Lock()
	inUse, tooLarge := w.handles > 0, len(w.unsynced.overwrites) > command.MaxOverwrites/maxBatchFiles
	w.mu.Unlock()
	if p.sent || inUse || tooLarge || w.everQueued {
		return false
	}
	p.Files[p.i].Report = w.takeReport()
	s.writers.release(w, 1) // lookups of the file wait for its create
	return true
}
