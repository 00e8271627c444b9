package volume

import (
	"context"
	"math"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/account"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/rpc/wire"
)

// MutateAsync acknowledges a Mkdir, Symlink, Unlink, Rename or SetAttr without waiting for its commit,
// and returns the inode that it has created or modified. It may acquire directory delegations. If it
// returns false, nothing has changed and the caller must use [Volume.Mutate]. cred need not have the
// supplementary groups. cmd and its strings are retained.
func (v *Volume) MutateAsync(ctx context.Context, cred *posix.Cred, cmd command.Command) (Entry, bool) {
	if flushForSetMtime(ctx, v.buffers, cmd) != nil {
		return Entry{}, false
	}
	lease := v.beginLease()
	r, ok := v.applyAsync(ctx, cred, cmd)
	if !ok {
		return Entry{}, false
	}
	r.s.completeAttr(ctx, &r.Attr, r.writerClock)
	return lease.newEntry(r.Inode, r.TTL), true
}

// CreateAsync is like [Volume.MutateAsync] for a [Volume.Open] that creates a regular file. It returns
// nil if the caller must use Open.
func (v *Volume) CreateAsync(
	ctx context.Context, cred *posix.Cred, at command.At, flag int, mode, umask posix.Mode,
) (*Handle, Lease) {
	if flag&syscall.O_ACCMODE == os.O_RDONLY || flag&syscall.O_DSYNC != 0 {
		return nil, Lease{}
	}
	lease := v.beginLease()
	create := &command.Create{At: at, Mode: syscall.S_IFREG | mode.Perm(), Umask: umask, Exclusive: true, Write: true}
	r, ok := v.applyAsync(ctx, cred, create)
	if !ok {
		return nil, Lease{}
	}
	h := &Handle{sessions: v.sessions, opener: opener{cred: cred}, flag: flag, account: r.account}
	h.attr = r.Attr
	h.created = true
	h.pending = r.pending
	h.attach(r.writer.layout, &r.Attr)
	h.binding.Store(&binding{s: r.s, w: r.writer})
	return h, lease.newEntry(r.Inode, r.TTL).Lease
}

// asyncResult describes an operation that has been queued.
type asyncResult struct {
	metacache.Outcome
	s           *sessionState
	account     *account.Account
	pending     session.Pending
	writer      *writer // of a new regular file
	writerClock uint64  // writerTable.clock before the attributes were read
}

func (v *Volume) applyAsync(ctx context.Context, cred *posix.Cred, cmd command.Command) (r asyncResult, ok bool) {
	s := v.findCachingSession()
	acct := v.Usage.Find(ctx, cred, command.Paths(cmd)[0])
	if s == nil || acct.IsLimited() || acct.UserOverQuota.Load() || v.MayHaveLostLocks() {
		return r, false // it may have to be delayed or refused
	}
	accounted := acct.BeginUnlimited()
	if !s.Dirs.Admit(cmd.Kind(), v.Cluster.View().Layouts.SeveralHosts) {
		return r, false
	}
	s.Revalidate(ctx)
	op := command.Op{Cmd: cmd, Cred: *cred}
	for tried := map[command.At]bool{}; ; {
		r = s.queueOp(ctx, op)
		if r.Touched != nil {
			r.s = s
			r.account = acct
			accounted.End(0, 0, nil)
			if c, ok := cmd.(*command.Unlink); ok && c.Dir {
				s.Dirs.AcquireAhead(c.At.Dir)
			}
			return r, true
		}
		need := r.Unknown
		if r.Missing != 0 {
			need = command.At{Dir: r.Missing, Path: "."}
		}
		if need.Dir == 0 || tried[need] || !s.obtain(ctx, cmd, &r.Outcome) {
			return r, false
		}
		tried[need] = true
	}
}

// obtain fetches what the cache lacks for an operation, if that is likely to pay off.
func (s *sessionState) obtain(ctx context.Context, cmd command.Command, lack *metacache.Outcome) bool {
	if lack.Missing != 0 {
		names := metacache.ListReservable(cmd)
		isRefused := func(at command.At) bool { return !s.Dirs.Reserve(ctx, at, cmd) }
		return s.Dirs.Acquire(ctx, lack.Missing) ||
			names != nil && s.Dirs.AcquireShare(ctx, names[0].Dir) && !slices.ContainsFunc(names, isRefused)
	}
	if s.Cache.Delegations() == 0 && !s.Dirs.Wants(0) {
		return false
	}
	req := &wire.LookupRequest{At: lack.Unknown, NoFollow: true, Grant: true, MayLag: s.Cache.MayLag()}
	_, _, err := s.lookup(ctx, req)
	return err == nil
}

// queueOp applies op to the cache and queues it, if the cache can predict the result.
func (s *sessionState) queueOp(ctx context.Context, op command.Op) (r asyncResult) {
	pending := s.Dirs.Predict(ctx, &op, func() *metacache.Outcome {
		view := s.Cluster.View()
		op.Time = posix.TimeOf(time.Now())
		op.Epoch = view.Epoch
		var w *writer
		set, _ := op.Cmd.(*command.SetAttr)
		r.writerClock = s.writers.clock.Load()
		if set != nil {
			w, _ = s.writers.find(set.At.Dir, 0)
		}
		if w != nil {
			op.Time = locked(w, func() posix.Time { return w.state.NextChangeTime(op.Time) })
		}
		r.Outcome = s.Cache.Apply(&op, func(dir placement.Layout) placement.Layout {
			return view.Layouts.Choose(dir, LocalHost(), uint64(op.Ino))
		})
		if r.Touched != nil && w != nil {
			w.update(func() { w.state.QueueSetAttr(set, op.Time) })
		}
		if r.Touched != nil && op.Cmd.Kind() == command.KindCreate {
			predicted := &command.Result{Attr: r.Attr, Layout: r.Layout, Grant: command.InitialGrant(r.Layout)}
			r.writer = s.writers.add(predicted, math.MaxUint64)
			r.writer.createEpoch = view.Epoch
			r.writer.update(func() { r.writer.state.MarkAsyncCreate(time.Now()) })
		}
		return &r.Outcome
	})
	r.pending = pending
	return r
}
