package metaserver

import (
	"context"
	"errors"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/metaserver/caps"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// maxDirEntries limits one page of a listing. It is a compromise between round trips and the time for which a request
// holds the state's lock.
const maxDirEntries = 4096

// mutate commits a client's command. It responds only after conflicting capabilities have been revoked and any
// truncation has reached the targets, or cannot be noticed there; see finishOrDeferFence.
func (l *leader) mutate(ctx context.Context, e *command.Entry) (*wire.MutateReply, error) {
	// Locks and delegations change nothing that mounts cache, and have their own rules for conflicts.
	if want, ok := state.RequestedLock(e.Session, e.Cmd); ok {
		return l.applyLock(ctx, e, want)
	}
	switch m := e.Cmd.(type) {
	case *command.Delegate:
		return l.delegate(ctx, e, m)
	case *command.DelegateMany:
		return l.delegateMany(ctx, e, m.Dirs)
	case *command.ReportWrites:
		l.trimReports(m.Files)
	case *command.Batch:
		l.trimReports(m.Reports)
	case *command.Replace:
		end, err := l.beginReplace(ctx, &e.Header, m)
		if err != nil {
			return nil, err
		}
		defer end()
	case *command.BeginFetch:
		if err := l.admitFetch(ctx, e.Session, m.Ino); err != nil {
			return nil, err
		}
	case *command.Rename:
		if err := l.prepareRename(ctx, &e.Header, m); err != nil {
			return nil, err
		}
	}

	// All that follows the commit can fail, or be cut off by a failover. The client's retry then gets the stored
	// result, and repeats those steps.
	res, err := l.applyWithRecalls(ctx, e)
	if err != nil {
		return nil, err
	}

	// The revocations are listed now, so that those of later commands do not add to the wait.
	shown := l.listShownByResult(e.Cmd, &res)
	var outstanding []*caps.Revocation
	if shown != nil {
		outstanding = l.findOutstanding(e.Session, shown...)
	}
	var reply *wire.MutateReply
	if res.Errno == 0 {
		reply, err = l.finishMutation(ctx, e, e.Cmd.Kind(), res)
		if err != nil {
			return nil, err
		}
	}
	if shown != nil {
		// The attributes of a file with writers have been read again, and may show a later command.
		if reply != nil && reply.Attr.Version != res.Attr.Version {
			outstanding = l.findOutstanding(e.Session, shown...)
		}
		if err := l.awaitVisible(ctx, outstanding); err != nil {
			return nil, err
		}
	}
	if res.Errno != 0 {
		return nil, res.Errno
	}
	return reply, nil
}

// trimReports clears the fields of write reports that must not enter the log.
func (l *leader) trimReports(reports []command.WriteReport) {
	// Only watches use these. Replicas of a release without watches could not decode them.
	for i := 0; i < len(reports) && !l.watches.inUse.Load(); i++ {
		reports[i].Grown = 0
		reports[i].Overwrote = false
	}

	// These are needed before the first watch, and by a new leader that has not seen one yet.
	for i := 0; i < len(reports) && l.cfg.Meta.Map().FeatureVersion < version.FeatureSnapshots; i++ {
		reports[i].Unflushed = false
		reports[i].Discarded = 0
		reports[i].LostOps = false
	}
}

// finishMutation takes the steps that follow the successful commit of e. k is the kind of command that the client has
// sent, which differs from e's in replayResult.
func (l *leader) finishMutation(
	ctx context.Context, e *command.Entry, k command.Kind, res command.Result,
) (_ *wire.MutateReply, err error) {
	// Only SessionOpen sets this. The new session's timeout starts now.
	if res.Session != 0 {
		l.sessions.touch(res.Session, time.Now())
	}

	// A session that ends itself has stopped using its cache, so others need not wait for its lease.
	if k == command.KindSessionEnd {
		l.caps.End(e.Session)
		l.sessions.end(e.Session)
	}

	reply := &wire.MutateReply{Result: res}
	if err := l.finishStubCommand(ctx, e.Cmd, reply); err != nil {
		return nil, err
	}
	reply.Revoked, err = l.awaitRevocations(ctx, e, &res)
	if err != nil {
		return nil, err
	}

	// This follows the revocations, with which mounts report the files that they have opened from their caches.
	isDeferred := false
	if res.FencePending {
		isDeferred, err = l.finishOrDeferFence(ctx, e.Session, &res)
		if err != nil {
			return nil, err
		}
	}

	// The committed attributes lack what other writers have not reported. A file that is new or has a deferred fence
	// has no other writers, and the caller of AcquireWrite needs no attributes. An open must have the exact size, on
	// which I/O depends, but not the block count. The generation that BeginFetch returns is its token, and must not be
	// replaced by a later one.
	opens := k == command.KindCreate || k == command.KindOpenWrite
	if !res.Created && !isDeferred && k != command.KindAcquireWrite && k != command.KindBeginFetch {
		err := l.refreshAttr(ctx, e.Session, &reply.Attr, wire.AttrOptions{Exact: opens, SkipBlocks: opens})
		if err != nil {
			return nil, err
		}
	}

	// This comes last, so that the capabilities are granted on the newest state.
	reply.Lookups = l.lookUpAffected(ctx, e)
	return reply, nil
}

// finishOrDeferFence follows a truncation by session, whose result is res. It finishes the file's fence, unless that
// can be left to the background job.
func (l *leader) finishOrDeferFence(
	ctx context.Context, session uint64, res *command.Result,
) (isDeferred bool, _ error) {
	ino := res.Attr.Ino
	f, err := metadata.ReadLocal(l.cfg.Meta, func(s *state.State) state.FileStatus { return s.FileStatus(ino) })
	if err != nil {
		return false, err
	}

	// A reader goes straight to the targets, and must not find the old data there once the truncation has returned. One
	// that opens the file from now on gets its new size, which is 0 until the chunk has been emptied.
	mayHaveReaders := l.sessions.mayLackOpens(time.Now()) || l.caps.MayBeOpen(ino, res.Attr.Version, session)
	if mayHaveReaders || !f.Deferred || f.EmptiedIn != res.Grant.Generation {
		return false, l.data.finishFence(ctx, ino)
	}

	// The writer's first request will destroy the old data, so the nodes need a record of the command now; see
	// fenceTargets.
	if err := rpc.Park(ctx); err != nil {
		return false, err
	}
	m := l.cfg.Meta.Map()
	if err := l.cfg.Meta.AwaitReplication(ctx, m, m.Members(*f.Fence)); err != nil {
		return false, wire.Busy("truncate inode %d: %v", ino, err)
	}
	return true, nil
}

// lookup resolves a path, and optionally opens the file for reading and grants capabilities.
func (l *leader) lookup(ctx context.Context, r *wire.LookupRequest) (*wire.LookupReply, error) {
	reply, err := l.readEntry(ctx, r)

	// I/O asks for the size of an open file and passes nothing else on. A recall may be waiting for that I/O.
	if r.At.Path == "" && r.SkipBlocks && !r.Open && !r.Grant {
		return reply, err
	}
	var found posix.Ino
	if err == nil {
		found = reply.Attr.Ino
	}
	return reply, l.finishRead(ctx, r.Session, err, l.listShownByLookup(r.At, found))
}

// finishRead returns readErr, the outcome of a read, once what it shows is visible. An errno says something about the
// state too, but other errors need not wait.
func (l *leader) finishRead(ctx context.Context, session uint64, readErr error, shown []command.At) error {
	if _, isErrno := errors.AsType[syscall.Errno](readErr); readErr != nil && !isErrno {
		return readErr
	}
	if err := l.awaitVisible(ctx, l.findOutstanding(session, shown...)); err != nil {
		return err
	}
	return readErr
}

// readEntry is lookup without the wait for other mounts' caches.
func (l *leader) readEntry(ctx context.Context, r *wire.LookupRequest) (*wire.LookupReply, error) {
	// Another mount may have acknowledged changes along the path that are still in its queue.
	// MayLag counts only with NoFollow, because a symbolic link would turn a single name into a longer path.
	if err := l.recallDelegations(ctx, r.Session, r.MayLag && r.NoFollow, r.At); err != nil {
		return nil, err
	}

	// The open is recorded as part of the read. Otherwise the file could be unlinked and collected in between.
	var found state.InodeInfo
	err := l.term.Read(ctx, func(s *state.State) (errno syscall.Errno) {
		// A session that has opened the file from its cache may not have reported that yet, and says so with Held.
		// The claim counts only while the session exists, because its open files may be collected once it has
		// ended.
		held := r.Held && s.HasSession(r.Session)
		if r.Open {
			found, errno = s.Open(r.At, r.NoFollow, &r.Cred, r.Access, func(ino posix.Ino, linked bool) bool {
				return l.caps.Open(r.Session, r.OpenSeq, ino, linked || held, time.Now())
			})
		} else {
			found, errno = s.Lookup(r.At, r.NoFollow, &r.Cred, r.Access)
		}

		// An unlinked file that is not kept open may have lost its chunks already, and would read as zeros.
		// That matters only with Exact, which callers set if I/O depends on the result.
		if errno == 0 && r.Exact && found.Attr.Nlink == 0 && !held && !l.isPinned(s, r.Session, found.Attr.Ino) {
			return syscall.ESTALE
		}
		return errno
	})

	// A mount can cache that a name is absent. An error carries no capabilities, so that is a reply with inode 0,
	// and becomes ENOENT again below if nothing is granted.
	if err != nil && (err != syscall.ENOENT || !r.Grant) {
		return nil, err
	}
	reply := &wire.LookupReply{Attr: found.Attr, Layout: found.Layout, Link: found.Link}
	if err := l.refreshAttr(ctx, r.Session, &reply.Attr, r.AttrOptions); err != nil {
		return nil, err
	}

	// While the writers reported, the file may have lost this name and changed further. The reply must not combine the
	// name with a link count or mode that it never led to, so those stay as they were, and are not cached.
	outdated := r.At.Path != "" && !r.Open && restoreAuth(&reply.Attr, &found.Attr)

	// The grant follows refreshAttr, whose recalls change the inode and would void it.
	var granted wire.Caps
	grant := func(g *granter) { granted = g.grantLookup(r, &reply.Attr) }
	if r.Grant && !outdated && l.withGranter(ctx, r.Session, grant) {
		reply.Caps = granted
		reply.Term = l.term.Number()
	}
	if err != nil && reply.Caps == 0 {
		return nil, err
	}

	// The caller may read data on the strength of these attributes, and needs a map that is at least as new. Under
	// an older one, a target that has been left behind could pass data off as a hole.
	if r.Exact || r.Grant {
		reply.Epoch = l.cfg.Meta.Map().Epoch
	}
	return reply, nil
}

// restoreAuth gives a the mode, owner and link count of earlier, and reports whether any of them differed.
func restoreAuth(a, earlier *posix.Attr) bool {
	later := *a
	a.Mode = earlier.Mode
	a.UID = earlier.UID
	a.GID = earlier.GID
	a.Nlink = earlier.Nlink
	return *a != later
}

// findInode returns the zero value if ino does not exist. Unlike [state.State.FileStatus], it does not
// list the file's writers.
func findInode(s *state.State, ino posix.Ino) state.InodeInfo {
	found, _ := s.Lookup(command.At{Dir: ino}, true, &posix.Cred{}, 0)
	return found
}

// isPinned reports whether session can rely on an unlinked inode not being garbage-collected.
func (l *leader) isPinned(s *state.State, session uint64, ino posix.Ino) bool {
	hasReader := l.sessions.mayLackOpens(time.Now()) || len(l.caps.ListReaders(ino, 1)) > 0
	return s.FileStatus(ino).HasWriter || s.HasSession(session) && hasReader
}

func (l *leader) readDir(ctx context.Context, r *wire.ReadDirRequest) (*wire.ReadDirReply, error) {
	// The wait follows the grant. A name that changes and changes back in between would pass the grant's check, and
	// be cached before the second change is visible.
	reply, err := l.readListing(ctx, r)
	if err != nil {
		return nil, l.finishRead(ctx, r.Session, err, []command.At{{Dir: r.Dir}})
	}
	shown := listShownByPage(r.Dir, reply.Attrs)
	if !r.Ahead {
		return reply, l.finishRead(ctx, r.Session, nil, shown)
	}
	if !l.isVisible(r.Session, shown...) {
		return &wire.ReadDirReply{}, nil
	}
	return reply, nil
}

// readListing is readDir without the wait for other mounts' caches.
func (l *leader) readListing(ctx context.Context, r *wire.ReadDirRequest) (*wire.ReadDirReply, error) {
	if r.Limit <= 0 || r.Limit > maxDirEntries {
		r.Limit = maxDirEntries
	}

	// The holders of a delegation or of shares may have acknowledged entries that are still in their queues.
	if err := l.recallDelegations(ctx, r.Session, false, command.At{Dir: r.Dir}); err != nil {
		return nil, err
	}
	page, err := l.readPage(ctx, r)
	if err != nil {
		return nil, err
	}
	reply := &wire.ReadDirReply{Entries: page.Entries, Attrs: page.Attrs, Parent: page.Parent, End: page.End}

	// A mount gets capabilities, and looks up the files that are being written if it needs their attributes. So a
	// plain ls disturbs no writer.
	if r.Session != 0 {
		reply.Layouts = page.Layouts
		reply.Caps = make([]wire.Caps, len(page.Attrs))
		if !l.withGranter(ctx, r.Session, func(g *granter) { g.grantPage(r, reply) }) {
			withdrawPage(reply)
		}
		reply.Term = l.term.Number()
		reply.Epoch = l.cfg.Meta.Map().Epoch
		return reply, nil
	}

	// Other callers use the attributes as they are, so the writers are asked now. That happens in parallel, or each
	// dead writer would add its timeout.
	var g errgroup.Group
	g.SetLimit(maxParallelFiles)
	for i := range reply.Attrs {
		if reply.Attrs[i].Writing {
			g.Go(func() error { return l.refreshAttr(ctx, 0, &reply.Attrs[i], wire.AttrOptions{}) })
		}
	}
	return reply, g.Wait()
}

// readPage lists a directory. For a caller without a session, it first recalls the delegations of the
// subdirectories whose attributes it returns.
func (l *leader) readPage(ctx context.Context, r *wire.ReadDirRequest) (page state.DirPage, err error) {
	var delegated []command.At
	read := func(s *state.State) (errno syscall.Errno) {
		page, errno = s.ReadDir(r.Dir, &r.Cred, r.After, r.Limit, r.Attrs)
		for i := range page.Attrs {
			if a := &page.Attrs[i]; r.Session == 0 && a.Mode.IsDir() && s.FindCacheRight(0, a) < state.CacheShared {
				delegated = append(delegated, command.At{Dir: a.Ino})
			}
		}
		return errno
	}
	if err = l.term.Read(ctx, read); err != nil || delegated == nil {
		return page, err
	}
	if err = l.recallDelegations(ctx, 0, false, delegated...); err != nil {
		return page, err
	}
	err = l.term.Read(ctx, read)
	return page, err
}

func (l *leader) readXattr(ctx context.Context, r *wire.XattrRequest) (*wire.XattrReply, error) {
	// Changes that are queued under a directory's shares do not affect its extended attributes, so the shares can
	// stay. Following a symbolic link, however, may depend on the entries that they change.
	if err := l.recallDelegations(ctx, r.Session, r.NoFollow, r.At); err != nil {
		return nil, err
	}
	reply := &wire.XattrReply{}
	err := l.term.Read(ctx, func(s *state.State) (errno syscall.Errno) {
		if r.Name == "" {
			reply.Names, errno = s.ListXattr(r.At, r.NoFollow, &r.Cred)
		} else {
			reply.Value, errno = s.GetXattr(r.At, r.NoFollow, &r.Cred, r.Name)
		}
		return errno
	})
	return reply, l.finishRead(ctx, r.Session, err, l.listShownByLookup(r.At, 0))
}

func (l *leader) statFS(ctx context.Context, r *wire.StatFSRequest) (*wire.StatFSReply, error) {
	reply := &wire.StatFSReply{Replicas: int(l.cfg.Layout().Replicas)}
	var reclaimable int64
	err := l.term.Read(ctx, func(s *state.State) syscall.Errno {
		reclaimable = s.CountReclaimable()
		released := s.CountReleased()
		reply.Released = wire.ReleasedTotals{Files: released.Files, Bytes: released.Bytes}
		reply.Inodes = int64(s.Inodes())
		reply.Quota.Limit, reply.Quota.Used, reply.Quota.FreeBytes = s.FindSpace(r.Ino)
		return 0
	})
	if err != nil {
		return nil, err
	}
	reply.Bytes, reply.Free, err = l.cfg.Capacity()

	// A write gets the space that snapshots hold, so neither fallocate nor a program that checks first must give up on
	// it.
	reply.Held = min(max(reclaimable, 0), reply.Bytes-reply.Free)
	reply.Free += reply.Held
	reply.Releasable, reply.Draining = l.cfg.Releasable(reply.Bytes - reply.Free)

	// The cluster's free space is raw, and a quota counts each byte once.
	reply.Quota.FreeBytes = min(reply.Quota.FreeBytes, (reply.Free+reply.Releasable)/int64(max(reply.Replicas, 1)))
	return reply, err
}
