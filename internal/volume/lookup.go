package volume

import (
	"context"
	"fmt"
	"slices"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Lookup resolves req.At and returns the inode's attributes. Use Open to keep an inode alive after
// it is unlinked.
func (v *Volume) Lookup(ctx context.Context, req *wire.LookupRequest) (*wire.LookupReply, error) {
	return v.lookupAccounted(ctx, req, false)
}

// LookupStale is like [Volume.Lookup], but with Config.Cached the result may be out of date. Callers must not act on
// its inode number: after a rename, that belongs to a file which the path no longer names.
func (v *Volume) LookupStale(ctx context.Context, req *wire.LookupRequest) (*wire.LookupReply, error) {
	return v.lookupAccounted(ctx, req, v.cfg.Cached)
}

func (v *Volume) lookupAccounted(
	ctx context.Context, req *wire.LookupRequest, allowStale bool,
) (r *wire.LookupReply, err error) {
	b, err := v.Usage.Find(ctx, &req.Cred, req.At).Begin(ctx, 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.End(0, 0, err) }()

	if allowStale {
		r, err = v.lookupAtNode(ctx, *req, time.Time{})
		if r != nil || err != nil {
			return r, err
		}
	}
	r, _, err = v.lookup(ctx, req)
	return r, err
}

// Getattr returns an inode's current attributes from the leader.
func (v *Volume) Getattr(ctx context.Context, ino posix.Ino) (posix.Attr, error) {
	return v.getAttr(ctx, ino, exact)
}

var (
	exact    = wire.AttrOptions{Exact: true}
	sizeOnly = wire.AttrOptions{Exact: true, SkipBlocks: true} // what I/O depends on
)

func newStatRequest(ino posix.Ino, want wire.AttrOptions) *wire.LookupRequest {
	return &wire.LookupRequest{At: command.At{Dir: ino}, AttrOptions: want}
}

func (ss *sessions) getSize(ctx context.Context, ino posix.Ino) (posix.Attr, error) {
	return ss.getAttr(ctx, ino, sizeOnly)
}

func (ss *sessions) getAttr(ctx context.Context, ino posix.Ino, want wire.AttrOptions) (posix.Attr, error) {
	r, _, err := ss.lookup(ctx, newStatRequest(ino, want))
	if err != nil {
		return posix.Attr{}, err
	}
	return r.Attr, nil
}

func (ss *sessions) lookup(ctx context.Context, req *wire.LookupRequest) (*wire.LookupReply, metacache.TTLs, error) {
	if s := ss.current.Load(); s != nil {
		return s.lookup(ctx, req)
	}
	r, err := route.CallLeader(ctx, ss.Cluster, wire.Lookup, req)
	return r, metacache.TTLs{}, err
}

// lookup returns the leader's attributes, completed by the session's unreported state. If req asks for
// capabilities, it caches them. It modifies req.
func (s *sessionState) lookup(
	ctx context.Context, req *wire.LookupRequest,
) (r *wire.LookupReply, ttl metacache.TTLs, err error) {
	req.Session = s.ID

	// The leader may not have heard yet that we have opened the inode from the cache. If the file has been
	// unlinked, it needs our word that the file is still alive.
	req.Held = req.At.Path == "" && s.Opens.Has(req.At.Dir)
	retries := route.NewRetry(s.Cluster.Timeout)
	refetched := false
	flush := req.At
	for {
		// The leader must have the queued operations that this lookup depends on. The ticket and the clock are
		// taken before the request, so that they reveal a revocation or a close that overtakes the response.
		ticket, pending, err := s.PrepareQuery(ctx, flush, req.MayLag)
		if err != nil {
			return nil, ttl, err
		}
		start := s.writers.clock.Load()
		r, err = route.CallLeader(ctx, s.Cluster, wire.Lookup, req)
		if err != nil {
			return nil, ttl, err
		}

		// The caller may read the file next. With an older cluster map than the leader's, it could ask a target
		// that has left the chain, and take missing data for a hole.
		if err := s.Cluster.CatchUp(ctx, r.Epoch); err != nil {
			if err := retries.Wait(ctx, err); err != nil {
				return nil, ttl, err
			}
			continue
		}

		// Only now do we know which inode the name leads to. Queued operations may change that inode too, as when
		// it is a subdirectory in which we are creating files. The leader's attributes are then behind what we have
		// acknowledged. If the caller accepts lagging times for a directory, and they will not be cached as exact
		// under CapRead, it is enough to add our own changes to them.
		mayLag := req.MayLag && r.Attr.Mode.IsDir() && !r.Caps.Has(wire.CapRead)
		patched := mayLag && pending.OverlayTimes(&r.Attr)
		if ino := r.Attr.Ino; ino != 0 && !patched && pending.Changes(ino) {
			// Otherwise use the cache's prediction. Failing that, commit the whole queue, for which a Dir of 0
			// stands, and ask once more.
			in, _, ok := s.Cache.Lookup(ino, "")
			if !ok && flush.Dir != 0 {
				flush.Dir = 0
				continue
			}

			// The attributes in this response are out of date, so only the name may be cached.
			r.Caps &= wire.CapName
			if ok {
				r.Attr = in.Attr
			}
		}

		// The cache holds committed attributes, so it gets them before the unreported writes are added.
		if req.Grant {
			ttl = s.Cache.PutLookup(ticket, req.At, r)
		}

		// The response may lack writes of ours that we can no longer add to it: while it was on its way, their
		// writer was closed, or moved on to a later generation of the file. The leader has them by now, so ask
		// again. Do so too if the leader must count blocks beyond the size that it knows. Once is enough for each:
		// the second request follows all writes that preceded this call.
		switch countTo, ok := s.overlay(&r.Attr, start); {
		case !ok && !refetched:
			refetched = true
		case countTo > 0 && !req.SkipBlocks && req.CountBlocksTo == 0:
			req.CountBlocksTo = countTo
		default:
			return r, ttl, nil
		}
	}
}

// ReadDir returns one page of directory entries from the leader.
func (v *services) ReadDir(ctx context.Context, req *wire.ReadDirRequest) (r *wire.ReadDirReply, err error) {
	b, err := v.Usage.Find(ctx, &req.Cred, command.At{Dir: req.Dir}).Begin(ctx, 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.End(0, 0, err) }()
	r, err = route.CallLeader(ctx, v.Cluster, wire.ReadDir, req)
	if err != nil {
		return nil, err
	}
	if err := checkPage(req, r); err != nil {
		return nil, err
	}
	return r, nil
}

// checkPage rejects a malformed response. Callers index its slices in parallel, and would panic.
func checkPage(req *wire.ReadDirRequest, r *wire.ReadDirReply) error {
	n := len(r.Attrs)
	lacksAttrs := req.Attrs && n != len(r.Entries)
	lacksCaps := req.Session != 0 && (len(r.Layouts) != n || len(r.Caps) != n)
	if lacksAttrs || lacksCaps {
		return fmt.Errorf("read directory %d: %d attributes for %d entries: %w",
			req.Dir, len(r.Attrs), len(r.Entries), syscall.EIO)
	}
	return nil
}

// Xattr returns the value of an extended attribute, or all attribute names if req.Name is empty. The
// result is read-only.
func (v *Volume) Xattr(ctx context.Context, req *wire.XattrRequest) (r *wire.XattrReply, err error) {
	b, err := v.Usage.Find(ctx, &req.Cred, req.At).Begin(ctx, 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.End(0, 0, err) }()

	// Without a session, there is neither a queue to wait for nor a cache to fill.
	s := v.current.Load()
	if s == nil {
		return route.CallLeader(ctx, v.Cluster, wire.Xattr, req)
	}
	return s.fetchXattr(ctx, req)
}

// fetchXattr sends req to the leader, and caches the response if it can. It modifies req.
func (s *sessionState) fetchXattr(ctx context.Context, req *wire.XattrRequest) (*wire.XattrReply, error) {
	// The file's create or chmod may still be queued. Changes of a shared directory's entries do not affect its
	// extended attributes, so a query by inode does not wait for those. The ticket keeps the response out of the
	// cache if a revocation overtakes it.
	ticket, _, err := s.PrepareQuery(ctx, req.At, req.At.Path == "")
	req.Session = s.ID
	if err != nil {
		return nil, err
	}
	r, err := route.CallLeader(ctx, s.Cluster, wire.Xattr, req)

	// The cache holds single values by inode, and the response does not say which inode a path has led to.
	if req.At.Path != "" || req.Name == "" {
		return r, err
	}

	// nil stands for an absent attribute, so an empty value must not be nil. All users share the cache, and
	// trusted.* only appears absent to the unprivileged ones.
	if err == nil {
		s.Cache.PutXattr(ticket, req.At.Dir, req.Name, append([]byte{}, r.Value...))
	} else if IsErrno(err, syscall.ENODATA) && !posix.IsTrustedXattr(req.Name) {
		s.Cache.PutXattr(ticket, req.At.Dir, req.Name, nil)
	}
	return r, err
}

// Entry is a dentry or an inode, as a mount passes it to the kernel.
type Entry struct {
	Attr posix.Attr    // Ino is 0 for a name that does not exist
	Link string        // symlink target; may be empty in a cached entry
	Age  time.Duration // for which a node's metadata cache has held it
	Lease
}

// CachedEntry returns an inode or a single name in a directory without an RPC, and without checking
// permissions. It returns false if the caller must use [Volume.FetchEntry].
func (ss *sessions) CachedEntry(at command.At) (Entry, bool) {
	s := ss.findCachingSession()
	if s == nil {
		return Entry{}, false
	}

	// Both are read before the cache, so that they reveal a revocation or a close that comes in between.
	lease := ss.beginLease()
	start := s.writers.clock.Load()
	in, ttl, ok := s.Cache.Lookup(at.Dir, at.Path)
	if !ok {
		return Entry{}, false
	}

	// A nonzero countTo means that only the chunk servers know the block count, which takes an RPC.
	countTo, ok := s.overlay(&in.Attr, start)
	return s.newEntry(lease, in, ttl, start), ok && countTo == 0
}

// FetchEntry is like [Volume.Lookup] for an inode or a single name, and caches the result. After several
// lookups in one directory it lists that, in order to save the rest.
func (v *Volume) FetchEntry(ctx context.Context, req *wire.LookupRequest) (_ Entry, err error) {
	b, err := v.Usage.Find(ctx, &req.Cred, req.At).Begin(ctx, 0)
	if err != nil {
		return Entry{}, err
	}

	// The kernel's lease counts from before the request, since a revocation may overtake the response.
	s := v.findCachingSession()
	lease := v.beginLease()
	lookup := v.lookup
	req.NoFollow = true // the kernel follows symbolic links itself
	var start uint64
	if s != nil {
		start = s.writers.clock.Load()
		s.Revalidate(ctx)

		// The kernel looks a name up before it creates or removes it. In a shared directory, one RPC can both
		// reserve the name for that change and bring its entry.
		if s.Dirs.ReserveForLookup(ctx, req.At, &req.Cred) {
			if e, ok := v.CachedEntry(req.At); ok {
				b.End(0, 0, nil)
				return e, nil
			}
		}

		// Stay with s even if it expires now. Its successor may not be registered for caching yet.
		req.Grant = true
		req.MayLag = s.Cache.MayLag()
		lookup = s.lookup
	}
	r, ttl, err := lookup(ctx, req)

	// End is not deferred, because the listing that may follow is accounted as requests of its own.
	b.End(0, 0, err)
	if err != nil {
		return Entry{}, err
	}

	// Count the miss toward a listing only if a listing would have saved it, that is, if the attributes may be
	// cached or the name is absent. For a lookup by inode, the directory is the file's parent. The listing runs
	// before we respond, so that the caller's next lookups hit the cache instead of racing with it.
	dir := r.Attr.Parent
	if s != nil && (ttl.Attr > 0 || r.Attr.Ino == 0) {
		if req.At.Path != "" {
			dir = req.At.Dir
		}
		s.statAhead(ctx, dir)

		// An absent name is usually about to be created, which is no sign that a tree is being read.
		if r.Attr.Ino != 0 {
			v.listAhead(ctx, s, dir)
		}
	}
	return s.newEntry(lease, metacache.Inode{Attr: r.Attr, Link: r.Link}, ttl, start), nil
}

// statAhead counts a lookup in dir, and lists dir into the cache once such lookups have cost as much as a listing.
// It stops as soon as the leader grants nothing under which a page could be cached. Errors are left to the lookups
// that follow.
func (s *sessionState) statAhead(ctx context.Context, dir posix.Ino) {
	more, attrs := s.Cache.CountMiss(dir)
	for after := ""; more; {
		r, err := s.fetchPage(ctx, &wire.ReadDirRequest{Dir: dir, After: after, Attrs: attrs, Ahead: true})

		// Names alone can be cached only under CapRead on the directory. A page with attributes brings capabilities
		// on its inodes, so it is of use under any capability on the directory.
		cached := err == nil && (r.DirCaps.Has(wire.CapRead) || attrs && r.DirCaps != 0)
		more = cached && !r.End && len(r.Entries) > 0
		if more {
			after = r.Entries[len(r.Entries)-1].Name
		}
	}
}

// ListDir returns the entries of an open directory whose names sort after the given one, or a page of them. The
// result is read-only. It has attributes only if it has come from the leader, and attributes with Writing set may
// be out of date. by is the user who has opened the directory.
func (v *Volume) ListDir(ctx context.Context, by *posix.Cred, dir posix.Ino, after string) (*wire.ReadDirReply, error) {
	req := &wire.ReadDirRequest{Dir: dir, Cred: *v.OnBehalfOf(by), After: after, Attrs: true}
	r, err := v.listPage(ctx, req)
	if IsErrno(err, syscall.EACCES) { // with a restricted credential, attributes need search permission
		req.Attrs = false
		return v.listPage(ctx, req)
	}
	return r, err
}

func (v *Volume) listPage(ctx context.Context, req *wire.ReadDirRequest) (*wire.ReadDirReply, error) {
	s := v.findCachingSession()
	if s == nil {
		return v.ReadDir(ctx, req)
	}
	s.Revalidate(ctx)
	if r := s.Cache.List(req.Dir, req.After); r != nil {
		return r, nil
	}
	r, err := s.fetchPage(ctx, req)
	if err == nil {
		v.listAhead(ctx, s, req.Dir)
	}
	return r, err
}

// listAhead follows a request that has read in dir, and may list other directories into the cache.
func (v *Volume) listAhead(ctx context.Context, s *sessionState, dir posix.Ino) {
	// The leader refuses this to a restricted client, which needs a request for each open anyway.
	if v.Identity().IsRestricted() {
		return
	}
	s.Cache.ListAhead(dir, func(req *wire.ReadDirsRequest) []wire.ReadDirReply {
		pages, _ := s.fetchPages(ctx, req) // errors are left to the lookups that follow
		return pages
	})
}

// fetchPages gets pages of several directories from the leader, and caches them.
func (s *sessionState) fetchPages(ctx context.Context, req *wire.ReadDirsRequest) (_ []wire.ReadDirReply, err error) {
	first := command.At{Dir: req.Dirs[0].Dir}
	b, err := s.Usage.Find(ctx, &req.Dirs[0].Cred, first).Begin(ctx, 0)
	if err != nil {
		return nil, err
	}
	defer func() { b.End(0, 0, err) }()

	for i := range req.Dirs {
		req.Dirs[i].Session = s.ID
	}
	ticket, pending := s.PrepareGuess()
	r, err := route.CallLeader(ctx, s.Cluster, wire.ReadDirs, req)
	if err != nil {
		return nil, err
	}
	pages := r.Pages[:min(len(r.Pages), len(req.Dirs))]
	for i := range pages {
		dir := &req.Dirs[i]
		if err := checkPage(dir, &pages[i]); err != nil {
			return nil, err
		}

		// We have not waited for our queued operations, so the page may lack them.
		if pending.Changes(dir.Dir) {
			pages[i].DirCaps = 0
		}
		if pages[i].DirCaps != 0 {
			s.storePage(ctx, ticket, pending, dir, &pages[i])
		}
	}
	return pages, nil
}

// fetchPage gets a page of a listing from the leader, and caches it.
func (s *sessionState) fetchPage(ctx context.Context, req *wire.ReadDirRequest) (*wire.ReadDirReply, error) {
	ticket, pending, err := s.PrepareQuery(ctx, command.At{Dir: req.Dir}, false)
	req.Session = s.ID
	if err != nil {
		return nil, err
	}
	r, err := s.ReadDir(ctx, req)
	if err != nil {
		return nil, err
	}
	s.storePage(ctx, ticket, pending, req, r)

	// The cache holds committed attributes, so our unreported access times are added only now. Unlike lookup, this
	// adds no unreported writes: such files have Writing set, which tells the caller not to rely on their
	// attributes.
	for i := range r.Attrs {
		s.OverlayAtime(&r.Attrs[i])
	}
	return r, nil
}

// storePage caches a page of a directory that none of the pending operations changes.
func (s *sessionState) storePage(
	ctx context.Context, ticket metacache.Ticket, pending session.Backlog,
	req *wire.ReadDirRequest, r *wire.ReadDirReply,
) {
	// Only the queued operations on this directory have been committed. If a subdirectory has queued operations of
	// its own, its attributes are out of date. Writing tells the caller so, and only the name may be cached.
	for i := range r.Attrs {
		if a := &r.Attrs[i]; a.Mode.IsDir() && pending.Changes(a.Ino) {
			a.Writing = true
			r.Caps[i] &= wire.CapName
		}
	}

	// Cached files can be opened and read without another RPC, which is safe only with a cluster map as recent as
	// their attributes. The listing itself is right without that map, so a failure only leaves it uncached.
	if s.Cluster.CatchUp(ctx, r.Epoch) == nil {
		s.Cache.PutPage(ticket, req, r)
	}
}

// CachedXattr is like [Volume.Xattr] for an inode, without an RPC. It returns false if the caller must use Xattr.
// cred need not have the supplementary groups.
func (v *Volume) CachedXattr(cred *posix.Cred, ino posix.Ino, name string) (value []byte, _ syscall.Errno, ok bool) {
	s := v.findCachingSession()
	if s == nil {
		return nil, 0, false
	}
	a, value, ok := s.Cache.Xattr(ino, name)
	if !ok {
		return nil, 0, false
	}

	// Respond only where success or ENODATA is certain. The empty cases leave all other errors to the leader, so
	// that their order of precedence is implemented once. They are an attribute that the caller may not be allowed
	// to see, an invalid name, and an ACL of a symbolic link, for which the error is EOPNOTSUPP.
	errno, needsAccess := cred.CheckGetXattr(&a, name)
	switch {
	case errno != 0, needsAccess && !cred.SurelyHasAccess(&a, posix.R):
	case posix.CheckXattrName(name) != 0, posix.CheckXattrNamespace(name) != 0:
	case a.Mode.IsSymlink() && posix.IsACLXattr(name):
	case value == nil:
		return nil, syscall.ENODATA, true
	default:
		return value, 0, true
	}
	return nil, 0, false
}

// CachedXattrNames is like [Volume.CachedXattr] for the list of an inode's extended attributes.
func (v *Volume) CachedXattrNames(cred *posix.Cred, ino posix.Ino) (names []string, ok bool) {
	s := v.findCachingSession()
	if s == nil {
		return nil, false
	}
	names, ok = s.Cache.ListXattrs(ino)
	return slices.DeleteFunc(names, func(name string) bool { return !cred.ListsXattr(name) }), ok
}
