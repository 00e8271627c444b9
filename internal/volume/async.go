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
	// The error is dropped because the caller falls back to Mutate, which repeats the flush and reports it.
	if flushForSetMtime(ctx, v.buffers, cmd) != nil {
		return Entry{}, false
	}
	lease := v.beginLease()
	r, ok := v.applyAsync(ctx, cred, cmd)
	if !ok {
		return Entry{}, false
	}
	r.s.completeAttr(ctx, &r.Attr, r.writerClock)
	return r.s.newEntry(lease, r.Inode, r.TTL, r.writerClock), true
}

// CreateAsync is like [Volume.MutateAsync] for a [Volume.Open] that creates a regular file. It returns
// nil if the caller must use Open.
func (v *Volume) CreateAsync(
	ctx context.Context, cred *posix.Cred, at command.At, flag int, mode, umask posix.Mode,
) (*Handle, Lease) {
	// A read-only handle needs the leader to pin the file. With O_DSYNC, the first write would wait for the commit
	// anyway.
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
	return h, r.s.newEntry(lease, r.Inode, r.TTL, r.writerClock).Lease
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

// applyAsync predicts the result of cmd from the cache and queues it. It returns false, having changed nothing,
// unless the leader is certain to reach the same result.
func (v *Volume) applyAsync(ctx context.Context, cred *posix.Cred, cmd command.Command) (r asyncResult, ok bool) {
	s := v.findCachingSession()
	acct := v.Usage.Find(ctx, cred, command.Paths(cmd)[0])

	// A call that has been acknowledged can no longer be delayed by a rate limit, or refused because of a quota or
	// a lost lock. Where any of these may apply, the synchronous path decides.
	if s == nil || acct.IsLimited() || acct.UserOverQuota.Load() || v.MayHaveLostLocks() {
		return r, false
	}

	// The operation is counted only if it is queued. Otherwise accounted is dropped, which needs no cleanup, and
	// the synchronous path counts the call.
	accounted := acct.BeginUnlimited()

	// Admit refuses only the occasional mkdir in a cluster of several hosts. Their ranks create the same
	// directories, and a host that is cut off with such a mkdir queued would lose all that it has put there.
	if !s.Dirs.Admit(cmd.Kind(), v.Cluster.View().Layouts.SeveralHosts) {
		return r, false
	}

	if s.reportForSetMtime(ctx, cmd) != nil {
		return r, false
	}

	// The cache predicts nothing while the lease has lapsed.
	s.Revalidate(ctx)

	// Each failed prediction names one thing that the cache lacks, and an operation such as a rename may lack
	// several. Fetch them one by one. If the same is missing twice, another client keeps taking it away, and a
	// synchronous call is cheaper than a contest.
	op := command.Op{Cmd: cmd, Cred: *cred}
	for tried := map[command.At]bool{}; ; {
		r = s.queueOp(ctx, op)
		if r.Touched != nil {
			r.s = s
			r.account = acct
			accounted.End(0, 0, nil)

			// This may be part of rm -r, which will enter the next subdirectory in a moment.
			if c, ok := cmd.(*command.Unlink); ok && c.Dir {
				s.Dirs.AcquireAhead(c.At.Dir)
			}
			return r, true
		}

		// What is lacking is either a lookup or a right. "./" keeps the two apart in tried. If the outcome names
		// neither, need.Dir is 0: nothing that we could fetch would help.
		need := r.Unknown
		if r.Missing.Dir != 0 {
			need = command.At{Dir: r.Missing.Dir, Path: "./" + r.Missing.Path}
		}
		if need.Dir == 0 || tried[need] || !s.obtain(ctx, cmd, &r.Outcome) {
			return r, false
		}
		tried[need] = true
	}
}

// obtain fetches what the cache lacks for an operation, if that is likely to pay off.
func (s *sessionState) obtain(ctx context.Context, cmd command.Command, lack *metacache.Outcome) bool {
	// An exclusive delegation of the directory is best, since it covers every name. If other clients use the
	// directory too, a shared delegation with a reservation of each name will do.
	if at := lack.Missing; at.Dir != 0 {
		if s.Dirs.Acquire(ctx, at.Dir) {
			return true
		}
		reservable := slices.Contains(metacache.ListReservable(cmd), at)
		return reservable && s.Dirs.AcquireShare(ctx, at.Dir) && s.Dirs.Reserve(ctx, at, cmd)
	}

	// The lookup would be wasted if the next attempt then failed for lack of a delegation.
	if s.Cache.Delegations() == 0 && !s.Dirs.Wants(0) {
		return false
	}
	req := &wire.LookupRequest{At: lack.Unknown, NoFollow: true, Grant: true, MayLag: s.Cache.MayLag()}
	_, _, err := s.lookup(ctx, req)
	return err == nil
}

// queueOp applies op to the cache and queues it, if the cache can predict the result.
func (s *sessionState) queueOp(ctx context.Context, op command.Op) (r asyncResult) {
	// All of this runs with the queue locked. Operations thus reach the leader in the order in which they changed
	// the cache, and no write report is taken between an operation and its effect on the file's writer.
	pending := s.Dirs.Predict(ctx, &op, func() *metacache.Outcome {
		view := s.Cluster.View()
		op.Time = posix.TimeOf(time.Now())

		// A new file's data may be stored before the leader knows of the file. The epoch lets the leader, and the
		// writer through createEpoch, tell whether its chain has lost power in between.
		op.Epoch = view.Epoch

		// The cached attributes lack the unreported writes, so the writer must order a SetAttr against them: its
		// ctime must be later than theirs, and an mtime that it sets must survive their report.
		var w *writer
		set, _ := op.Cmd.(*command.SetAttr)
		r.writerClock = s.writers.clock.Load()
		if set != nil {
			w, _ = s.writers.find(set.At.Dir, 0)
		}
		if w != nil {
			op.Time = locked(w, func() posix.Time { return w.state.NextChangeTime(op.Time) })
		}

		var prefix *placement.PrefixRequest
		r.Outcome = s.Cache.Apply(&op, func(dir placement.Layout) placement.Layout {
			prefix = new(s.prefixes.reserve())
			l := view.Layouts.Choose(dir, LocalHost(), uint64(op.Ino))
			return view.Layouts.AddLocalPrefix(l, LocalHost(), uint64(op.Ino), *prefix)
		})
		if r.Touched != nil && w != nil {
			w.update(func() { w.state.QueueSetAttr(set, op.Time) })
		}

		// The leader gives every creator the same initial grant, so we can write under it before the create is
		// sent. The inode number is new, so no earlier writer can have returned that grant.
		if r.Touched != nil && op.Cmd.Kind() == command.KindCreate {
			predicted := &command.Result{Attr: r.Attr, Layout: r.Layout, Grant: command.InitialGrant(r.Layout)}

			// The largest clock value tells add that no writer has been removed since the grant.
			r.writer = s.writers.add(predicted, math.MaxUint64)
			r.writer.createEpoch = view.Epoch
			r.writer.update(func() { r.writer.state.MarkAsyncCreate(time.Now()) })
		}
		if prefix != nil {
			s.prefixes.settle(*prefix, r.writer)
		}
		s.prefixes.recordRemoval(op.Victim)
		return &r.Outcome
	})
	r.pending = pending
	return r
}
