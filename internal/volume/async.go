package volume

import (
	"cmp"
	"context"
	"errors"
	"math"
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

// Caller is the user of a system call that may be queued.
type Caller struct {
	Cred *posix.Cred // need not have the supplementary groups

	// ReadGroups returns the supplementary groups, and is called only if they may matter. If it is nil, Cred has them.
	ReadGroups func() []uint32
}

// ErrMustCommit says that a call cannot be queued. Nothing has changed, and the caller must use [Volume.Mutate].
var ErrMustCommit = errors.New("the operation must be committed synchronously")

// MutateAsync executes a command on names or attributes without waiting for its commit, and returns the inode that it
// has created, linked or modified. It may acquire directory delegations. Its error is [ErrMustCommit] or the
// error of the call. cmd must neither open a file nor set a size, and is retained with its strings and slices.
func (v *Volume) MutateAsync(ctx context.Context, by Caller, cmd command.Command) (Entry, error) {
	// The error is dropped because the caller falls back to Mutate, which repeats the flush and reports it.
	if flushForSetMtime(ctx, v.buffers, cmd) != nil {
		return Entry{}, ErrMustCommit
	}
	lease := v.beginLease()
	r, err := v.applyAsync(ctx, by, cmd)
	if err != nil {
		return Entry{}, err
	}
	r.s.completeAttr(ctx, &r.Attr, r.writerClock)
	return r.s.newEntry(lease, r.Inode, r.TTL, r.writerClock), nil
}

// CreateAsync is like [Volume.MutateAsync] for a [Volume.Open] that creates a regular file. It returns
// nil if the caller must use Open.
func (v *Volume) CreateAsync(
	ctx context.Context, by Caller, at command.At, flag int, mode, umask posix.Mode,
) (*Handle, Lease) {
	h := &Handle{sessions: v.sessions, cred: by.Cred, flag: flag}
	lease := v.beginLease()
	r, err := v.applyAsync(ctx, by, &command.Create{
		At: at, Mode: syscall.S_IFREG | mode.Perm(), Umask: umask, Exclusive: true,
		Read: h.readable(), Write: h.writable(),
	})
	if err != nil {
		return nil, Lease{}
	}

	h.account = r.account
	h.attr = r.Attr
	h.created = true
	h.pending = r.pending
	h.attach(r.Layout, &r.Attr)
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

// applyAsync executes cmd on the cache and queues it. Its errors are those of [Volume.MutateAsync].
func (v *Volume) applyAsync(ctx context.Context, by Caller, cmd command.Command) (r asyncResult, _ error) {
	op := command.Op{Cmd: cmd, Cred: *by.Cred}
	s := v.findCachingSession()
	acct := v.Usage.Find(ctx, by.Cred, command.Paths(cmd)[0])

	// A call that has been acknowledged can no longer be delayed by a rate limit, or refused because of a quota or
	// a lost lock. Where any of these may apply, the synchronous path decides.
	if s == nil || !op.MayBeQueued() || acct.IsLimited() || acct.UserOverQuota.Load() || v.MayHaveLostLocks() {
		return r, ErrMustCommit
	}

	// The operation is counted only if it is queued. Otherwise accounted is dropped, which needs no cleanup, and
	// the synchronous path counts the call.
	accounted := acct.BeginUnlimited()

	// Admit refuses only the occasional mkdir in a cluster of several hosts. Their ranks create the same
	// directories, and a host that is cut off with such a mkdir queued would lose all that it has put there.
	//
	// That mkdir still passes through the queue if it can, and waits there. One commit then flushes the queue, creates
	// the directory and delegates it, which would otherwise take three.
	mustConfirm := !s.Dirs.Admit(cmd.Kind(), v.Cluster.View().Layouts.SeveralHosts)
	if dir := command.Paths(cmd)[0].Dir; mustConfirm && !s.Cache.IsHeld(dir) && !s.Dirs.Acquire(ctx, dir) {
		return r, ErrMustCommit
	}

	if s.reportForSetMtime(ctx, cmd) != nil {
		return r, ErrMustCommit
	}

	// The cache predicts nothing while the lease has lapsed.
	s.Revalidate(ctx)

	// Each failed prediction names one thing that the cache lacks, and an operation such as a rename may lack
	// several. Fetch them one by one. If the same is missing twice, another client keeps taking it away, and a
	// synchronous call is cheaper than a contest.
	for tried := map[metacache.Lack]bool{}; ; {
		r = s.queueOp(ctx, op)
		if r.Errno != 0 && cmd.Kind() != command.KindCreate { // Open may find a use for an existing file
			accounted.End(0, 0, r.Errno)
			return r, r.Errno
		}

		// The kernel keeps the parent locked meanwhile, so no other program here can build on the new directory.
		if r.Touched != nil && mustConfirm {
			if applied, err := r.pending.Confirm(ctx); !applied {
				return r, cmp.Or(err, ErrMustCommit)
			}
		}
		if r.Touched != nil {
			r.s = s
			r.account = acct
			accounted.End(0, 0, nil)

			// This may be part of rm -r, which will enter the next subdirectory in a moment.
			if c, ok := cmd.(*command.Unlink); ok && c.Dir {
				s.takeOver(ctx, s.Cache.RecordRmdir(c.At.Dir))
			}
			return r, nil
		}

		if r.Lack == (metacache.Lack{}) || tried[r.Lack] {
			return r, ErrMustCommit
		}
		tried[r.Lack] = true
		if r.Groups {
			op.Cred.Groups = []uint32{} // not nil, which stands for unknown
			if by.ReadGroups != nil {
				op.Cred.Groups = append(op.Cred.Groups, by.ReadGroups()...)
			}
		} else if !s.obtain(ctx, cmd, r.Lack) {
			return r, ErrMustCommit
		}
	}
}

// dirsPerTree is how many directories takeOver may request for each tree. Beyond that, a removal has to prove itself by
// further calls of rmdir.
const dirsPerTree = 32

// takeOver gets the delegations and listings of some trees that are about to be removed, with two requests per level.
// Errors are left to the calls that follow.
func (s *sessionState) takeOver(ctx context.Context, level []posix.Ino) {
	// The caller's rmdir has succeeded, and its kernel has the parent locked, so an outage must not keep us here.
	ctx, cancel := context.WithTimeout(ctx, session.ProbeTimeout)
	defer cancel()
	for budget := dirsPerTree * len(level); budget > 0 && len(level) > 0; {
		level = level[:min(len(level), budget, command.MaxDelegateMany)]
		budget -= len(level)
		granted := s.Dirs.AcquireMany(ctx, level)
		if req := s.Cache.PlanListings(granted); len(req.Dirs) > 0 {
			_, _ = s.fetchPages(ctx, req)
		}
		level = s.Cache.ListUndelegatedSubdirs(granted)
	}
}

// obtain fetches what the cache lacks for an operation, if that is likely to pay off.
func (s *sessionState) obtain(ctx context.Context, cmd command.Command, lack metacache.Lack) bool {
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
	if lack.Xattr != "" {
		_, err := s.fetchXattr(ctx, &wire.XattrRequest{At: lack.Unknown, NoFollow: true, Name: lack.Xattr})
		return err == nil || IsErrno(err, syscall.ENODATA)
	}
	req := &wire.LookupRequest{At: lack.Unknown, NoFollow: true, Grant: true, MayLag: s.Cache.MayLag()}
	_, _, err := s.lookup(ctx, req)
	return err == nil
}

// queueOp applies op to the cache and queues it, together with a report of each writer in reported.
func (s *sessionState) queueOp(ctx context.Context, op command.Op, reported ...session.Reporter) (r asyncResult) {
	// All of this runs with the queue locked. Operations thus reach the leader in the order in which they changed
	// the cache, and no write report is taken between an operation and its effect on the file's writer.
	pending := s.Dirs.Predict(ctx, &op, func() *metacache.Outcome {
		view := s.Cluster.View()
		op.Time = posix.TimeOf(time.Now())

		// A new file's data may be stored before the leader knows of the file. The epoch lets the leader, and the
		// writer through createEpoch, tell whether its chain has lost power in between.
		op.Epoch = view.Epoch

		// The cached attributes lack the unreported writes, so the writer must order a change of its file against them:
		// the new ctime must be later than theirs, and a new mtime must survive their report.
		var w *writer
		r.writerClock = s.writers.clock.Load()
		if at := command.Paths(op.Cmd)[0]; at.Path == "" {
			w, _ = s.writers.find(at.Dir, 0)
		}
		if w != nil {
			op.Time = locked(w, func() posix.Time { return w.state.NextChangeTime(op.Time) })
		}

		// The open of a reader is recorded first. Otherwise a revocation of the new file could be acknowledged without
		// reporting the open.
		create, _ := op.Cmd.(*command.Create)
		opensReader := create != nil && create.Read && !create.Write && op.Ino != 0
		if opensReader {
			s.Opens.AddLocal(op.Ino)
		}

		var prefix *placement.PrefixRequest
		r.Outcome = s.Cache.Apply(&op, func(dir placement.Layout) placement.Layout {
			l := view.Layouts.Choose(dir, LocalHost(), uint64(op.Ino))
			if !create.Write {
				return l
			}
			prefix = new(s.prefixes.reserve())
			return view.Layouts.AddLocalPrefix(l, LocalHost(), uint64(op.Ino), *prefix)
		})
		if r.Touched != nil && w != nil {
			w.update(func() { w.state.QueueChange(op.Cmd, op.Time) })
		}
		if r.Touched == nil && opensReader {
			s.Opens.Remove(op.Ino)
		}

		// The leader gives every creator the same initial grant, so we can write under it before the create is
		// sent. The inode number is new, so no earlier writer can have returned that grant.
		if r.Touched != nil && create != nil && create.Write {
			predicted := &command.Result{Attr: r.Attr, Layout: r.Layout, Grant: command.InitialGrant(r.Layout)}

			// The largest clock value tells add that no writer has been removed since the grant.
			r.writer = s.writers.add(predicted, math.MaxUint64)
			r.writer.createEpoch = view.Epoch
			r.writer.update(func() { r.writer.state.MarkAsyncCreate(time.Now()) })
		}
		if prefix != nil {
			s.prefixes.settle(*prefix, r.writer)
		}
		s.prefixes.recordRemoval(r.Removed)
		return &r.Outcome
	}, reported...)
	r.pending = pending
	return r
}
