package metacache

import (
	"maps"
	"slices"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
)

// Outcome is the result of [Cache.Apply]. If it is zero, only the leader can execute the operation.
type Outcome struct {
	Inode                 // that the operation has created or linked, or whose attributes it has set
	TTL      TTLs         // of that inode, and of its new name
	Touched  []posix.Ino  // all inodes that it has changed; nil if it was not applied
	Reserved []command.At // the names that it has changed under shares; Touched may lack their directories
	Removed  posix.Ino    // the inode whose last link it has removed, or 0

	Errno syscall.Errno // if not 0, the system call fails with this error, and nothing has changed

	Lack // if not zero, another attempt may succeed
}

// Lack names one thing that the caller of [Cache.Apply] must obtain first.
type Lack struct {
	Missing command.At // a directory that must be delegated, with the name, if any, whose reservation would do too
	Unknown command.At // an inode or entry that must be looked up
	Xattr   string     // if not empty, only this extended attribute of the inode Unknown is needed
	Groups  bool       // Op.Cred.Groups is nil, and the result may depend on the supplementary groups
}

// Apply executes op on the cache, if the session's delegations ensure that the leader will reach the same result. After
// a success, the caller must commit op, after all earlier ones.
//
// Apply completes op. It raises op.Time above the times that it replaces, names the inodes that are moved and
// removed, and gives a new file the layout that place makes of the directory's.
func (c *Cache) Apply(op *command.Op, place func(placement.Layout) placement.Layout) Outcome {
	c.mu.Lock()
	defer c.mu.Unlock()

	// Eviction comes first, so that no node disappears during the operation.
	c.evictIfFull()
	c.partial.Reset()
	t := &transaction{Cache: c, op: op, now: c.now()}
	t.claim()
	if !op.MayBeQueued() || !t.load() || !t.prepare(place) {
		return Outcome{Lack: t.Lack}
	}

	// The operation runs on a copy, so it can still be declined once we see what it changes.
	changes, errno := c.partial.Apply(op)
	if errno != 0 {
		if t.shared == nil && isFinal(errno) {
			return Outcome{Errno: errno}
		}
		return Outcome{}
	}
	if !t.mayAcknowledge(changes) {
		return Outcome{Lack: t.Lack}
	}

	t.store(changes)
	if t.shared != nil {
		t.recordShared()
	}
	return t.Outcome
}

// isFinal reports whether an error may be passed to the program. Among the others are refusals that the caller's
// capabilities may overcome, and the requests of the state machine for an import or a fetch.
func isFinal(errno syscall.Errno) bool {
	switch errno {
	case syscall.EEXIST, syscall.ENOENT, syscall.ENOTDIR, syscall.EISDIR, syscall.ENOTEMPTY, syscall.EINVAL,
		syscall.ENODATA, syscall.EOPNOTSUPP:
		return true
	}
	return false
}

// transaction is one call of [Cache.Apply]. It knows what an operation depends on and which delegation covers what,
// but leaves the POSIX rules to package state.
type transaction struct {
	*Cache
	Outcome
	op     *command.Op
	now    time.Duration
	shared []posix.Ino // the directories whose shares it may use
	found  [2]*node    // what each path of the command leads to, or nil
}

// covers reports whether the session may change n without the leader.
func (t *transaction) covers(n *node) bool {
	// A share covers single names, so other clients could see a file through another of its links.
	hasOneName := n.dir != nil || n.Attr.Nlink == 1
	if t.isExclusive(n.scope) || hasOneName && slices.Contains(t.shared, n.scope) {
		return true
	}

	// The scope of a file with links in several directories is 0, which leaves nothing to request.
	t.Missing = command.At{Dir: n.scope}
	return false
}

// require returns a node with attributes. Otherwise it returns nil, and asks the caller of Apply to look ino up.
func (t *transaction) require(ino posix.Ino) *node {
	n := t.findAttr(ino, t.now)
	if n == nil {
		t.Unknown = command.At{Dir: ino}
	}
	return n
}

// load copies the inodes and entries that the command names into the partial state.
func (t *transaction) load() bool {
	for i, at := range command.Paths(t.op.Cmd) {
		if at.Path == "" {
			n := t.require(at.Dir)
			if n == nil || !t.covers(n) || !t.loadWithPermissions(n) {
				return false
			}
			t.found[i] = n
			continue
		}

		dir, ino := t.findEntryToChange(at)
		if dir == nil || !t.loadWithPermissions(dir) {
			return false
		}
		if ino == 0 {
			continue
		}

		// Whether a directory is empty cannot be told while a synchronous command is changing its entries.
		n := t.require(ino)
		if n == nil || t.isEntryChanging(ino, "") {
			return false
		}
		t.loadInode(n)
		t.partial.AddEntry(at.Dir, at.Path, ino)
		t.found[i] = n
	}
	return true
}

// findEntryToChange returns the directory of at, and the inode that the name leads to, or 0 if it is absent. dir is nil
// unless the name is known, and only this session can change it.
func (t *transaction) findEntryToChange(at command.At) (dir *node, ino posix.Ino) {
	if !at.IsName() || t.isEntryChanging(at.Dir, at.Path) {
		return nil, 0
	}

	// Under a share only the reserved name is ours. claim has checked that the directory's mode is valid. Its size and
	// times may lag, but no rule for a single name depends on them.
	if e, ok := t.findReserved(at); ok && slices.Contains(t.Reserved, at) {
		return t.nodes[at.Dir], e.ino
	}

	if !t.isExclusive(at.Dir) {
		t.Missing = at
		return nil, 0
	}
	dir = t.require(at.Dir)
	if dir == nil {
		return nil, 0
	}
	e, known := dir.findEntry(at.Path)
	if !known {
		t.Unknown = at
		return nil, 0
	}
	return dir, e.ino
}

func (t *transaction) loadInode(n *node) {
	t.partial.AddInode(&n.Attr, n.Layout, n.xattrs)

	// Our clock may be behind the leader's, and a change must still advance the ctime.
	t.op.Time = max(t.op.Time, n.Attr.Ctime+1)
}

// loadWithPermissions is loadInode for an inode whose permissions the operation may check, change or pass on.
func (t *transaction) loadWithPermissions(n *node) bool {
	needed := [...]string{posix.XattrACLAccess, posix.XattrCapability}
	if n.dir != nil {
		needed[1] = posix.XattrACLDefault
	}
	for _, name := range needed {
		if _, known := n.findXattr(name); !known {
			t.Unknown = command.At{Dir: n.Attr.Ino}
			t.Lack.Xattr = name
			return false
		}
	}
	t.loadInode(n)

	// The rules ask only about the group of an inode and the groups in its ACL.
	usesOtherGroups := n.Attr.GID != t.op.Cred.GID || n.xattrs[posix.XattrACLAccess] != nil
	return !usesOtherGroups || t.requireGroups()
}

func (t *transaction) requireGroups() bool {
	t.Groups = t.op.Cred.UID != 0 && t.op.Cred.Groups == nil
	return !t.Groups
}

// prepare completes the operation, and loads what it needs besides its paths. It returns false if the operation depends
// on something that the mount does not have.
func (t *transaction) prepare(place func(placement.Layout) placement.Layout) bool {
	// The inode number is 0 if the session has none reserved at the moment.
	if t.op.Creates() && t.op.Ino == 0 {
		return false
	}

	first := t.found[0]
	switch m := t.op.Cmd.(type) {
	case *command.Create:
		// The layout is chosen here, because data is written before the create is committed. The caller may yet send
		// the original command to the leader, so it stays as it is.
		ofDir := t.delegations[m.At.Dir].layout
		placed := *m
		placed.Layout = place(ofDir)
		t.op.Cmd = &placed

		// The leader expects the chunks of pending creates only in the directory's pool. It may take another one for
		// empty, and replace its chains without copying.
		return placed.Layout.Replicas == ofDir.Replicas

	case *command.Mkdir:
		return len(t.delegations) < MaxDelegations

	case *command.Link:
		return t.prepareMove(first, first.scope, m.New.Dir)

	case *command.Unlink:
		// If the operation arrives after our delegation was taken by force, the leader compares the inodes, so that it
		// does not remove or move another client's files.
		t.op.Victim = first.number()
		return m.ExpectedDir == 0 || m.ExpectedDir == t.op.Victim

	case *command.Rename:
		t.op.Source = first.number()
		t.op.Victim = t.found[1].number()
		if m.ExpectedDir != 0 && m.ExpectedDir != t.op.Victim {
			return false
		}

		// A directory that is to be replaced needs its ancestors too, since the error depends on whether it is one of
		// them.
		replacesDir := t.found[1] != nil && t.found[1].dir != nil
		if (m.Flags&command.RenameExchange != 0 || replacesDir) && !t.prepareMove(t.found[1], m.New.Dir, m.Old.Dir) {
			return false
		}
		return t.prepareMove(first, m.Old.Dir, m.New.Dir)

	case *command.SetAttr:
		// Shrinking a file involves its chunks.
		if m.Mask&command.SetSize != 0 && (m.Size < first.Attr.Size || first.Attr.Released) {
			return false
		}
		return m.Mask&command.SetGID == 0 || m.GID == t.op.Cred.GID || t.requireGroups()

	case *command.SetXattr:
		// The limits apply to all attributes of an inode together. The root has some that HasXattrs does not show.
		return first.hasAllXattrs() && first.Attr.Ino != posix.RootIno

	case *command.RemoveXattr:
		_, known := first.findXattr(m.Name)
		return known
	}
	return true
}

// number returns the inode number of n, or 0 if n is nil.
func (n *node) number() posix.Ino {
	if n == nil {
		return 0
	}
	return n.Attr.Ino
}

// prepareMove is the part of prepare for an inode in the directory from that gets a name in to. n may be nil.
func (t *transaction) prepareMove(n *node, from, to posix.Ino) bool {
	switch {
	case n == nil || from == to:
		return true
	case n.Attr.Released:
		// The file may be leaving a writable attachment, and must then be fetched first.
		return false
	case n.dir != nil:
		t.partial.AddEntry(n.Attr.Ino, "..", from)
		return t.loadWithPermissions(n) && t.loadAncestors(from, to)
	}

	// An exclusive delegation would let us change the file's attributes, so it may take in from a shared directory only
	// a file that no other client can have cached.
	return t.isExclusive(from) || !t.isExclusive(to) || t.unsealed.created[n.Attr.Ino]
}

// loadAncestors loads the paths from two directories up to their common ancestor. They tell whether a directory would
// move below itself, or out of an attachment. All directories on them must be delegated already, so that no other
// client can move one.
func (t *transaction) loadAncestors(a, b posix.Ino) bool {
	paths := [...][]*node{t.listHeldAncestors(a), t.listHeldAncestors(b)}
	for _, path := range paths {
		for i, n := range path {
			t.loadInode(n)
			if i > 0 {
				t.partial.AddEntry(path[i-1].Attr.Ino, "..", n.Attr.Ino)
			}
		}
	}
	return slices.ContainsFunc(paths[0], func(n *node) bool { return slices.Contains(paths[1], n) })
}

// listHeldAncestors returns dir and its ancestors, as far as they are known and delegated exclusively.
func (t *transaction) listHeldAncestors(dir posix.Ino) (path []*node) {
	for t.isExclusive(dir) {
		n := t.findAttr(dir, t.now)
		if n == nil || slices.Contains(path, n) { // the root is its own parent
			break
		}
		path = append(path, n)
		dir = n.dir.parent
	}
	return path
}

// mayAcknowledge reports whether the session may acknowledge the changes that the operation has made in the partial
// state.
func (t *transaction) mayAcknowledge(changes []state.Modification) bool {
	for _, ino := range listChanged(changes) {
		// What counts is who covered the inode before the operation, since only others who knew it then could notice.
		// So a link or a move may leave a file that no delegation covers.
		if ino != t.op.Ino && !t.covers(t.nodes[ino]) {
			return false
		}

		// A write must clear a file's privileges. Only the leader can make all writers aware that the file has some.
		a := t.partial.FindInode(ino).Attr
		if a.Mode.IsRegular() && a.Mode&(syscall.S_ISUID|syscall.S_ISGID) != 0 {
			return false
		}
		if a.HasXattrs {
			xattrs, withinAllowance := t.partial.ListXattrs(ino)
			if !withinAllowance || xattrs[posix.XattrCapability] != nil {
				return false
			}
		}
	}
	return len(changes) > 0
}

func listChanged(changes []state.Modification) (inos []posix.Ino) {
	for i := range changes {
		if !slices.Contains(inos, changes[i].Ino) {
			inos = append(inos, changes[i].Ino)
		}
	}
	return inos
}

// store copies the changes from the partial state to the cache, and fills in the outcome.
func (t *transaction) store(changes []state.Modification) {
	subject := t.found[0]
	paths := command.Paths(t.op.Cmd)
	last := paths[len(paths)-1]
	if t.op.Creates() {
		subject = t.addCreated(last.Dir)
	}

	for i := range changes {
		if m := &changes[i]; m.Name != "" {
			// The entry counts as being under CapName, which the leader grants when the delegation is returned.
			ino, kind := t.partial.FindEntry(m.Ino, m.Name)
			dir := t.nodes[m.Ino].dir
			dir.changed = t.now
			t.setEntry(dir, m.Name, entry{ino, kind, ino != 0})
		}
	}
	for _, ino := range listChanged(changes) {
		t.storeInode(t.nodes[ino], t.partial.FindInode(ino).Attr)
	}

	if kind := t.op.Cmd.Kind(); kind != command.KindUnlink && kind != command.KindRename {
		t.Inode = subject.Inode
		t.TTL.Attr = t.lend(subject, t.now)
		if last.Path != "" {
			t.TTL.Name = t.lend(t.nodes[last.Dir], t.now)
		}
	}
}

// addCreated adds the node of the inode that the operation has created in dir.
func (t *transaction) addCreated(dir posix.Ino) *node {
	created := t.partial.FindInode(t.op.Ino)
	n := t.add(t.op.Ino, created.Attr.Mode.IsDir())
	n.Inode = Inode{created.Attr, created.Layout, created.Link}
	n.scope = created.Attr.Scope()
	n.hasAttr = true
	n.hasMode = true
	n.allXattrs = true
	n.privateUnder = t.delegations[dir]

	// The leader delegates a directory that a batch creates, and it is known to be empty. So a whole tree can be built
	// without an RPC.
	if n.dir != nil {
		// A program that creates subdirectories, as for a lock, is not removing the whole tree.
		t.delegations[dir].removal = nil

		t.delegations[t.op.Ino] = &delegation{layout: t.delegations[dir].layout}
		n.dir.complete = true
		n.dir.changed = t.now
	}
	return n
}

// storeInode gives n the attributes a, and the extended attributes and the parent that it has in the partial state.
func (t *transaction) storeInode(n *node, a posix.Attr) {
	// Responses under way lack the change and must not be stored, and later queries must wait for its commit. For a
	// file, that includes the lookups of its name.
	t.delegations[n.scope].lastUsed = t.now
	*t.changedAt.of(a.Ino) = t.tick()
	*t.changedAt.of(n.scope) = t.clock
	t.Touched = append(t.Touched, a.Ino, n.scope)

	if slices.Contains(t.shared, a.Ino) {
		// The size of a shared directory lags, so it may never have counted a removed entry. The kernel takes a
		// negative size for corruption, and fails all further use of the directory with EIO.
		a.Size = max(a.Size, 0)
	} else if a.Nlink == 0 {
		t.remove(n)
		return
	}

	if a.HasXattrs {
		xattrs, _ := t.partial.ListXattrs(a.Ino)
		n.allXattrs = n.hasAllXattrs()
		if n.allXattrs || n.xattrs == nil {
			n.xattrs = xattrs
		} else {
			// Each name that was known stays so, if only as absent.
			for name := range n.xattrs {
				n.xattrs[name] = nil
			}
			maps.Copy(n.xattrs, xattrs)
		}
	}

	// The partial state knows neither the leader's versions nor the file's writers.
	a.Version = n.Attr.Version
	a.DataVersion = n.Attr.DataVersion
	a.Writing = n.Attr.Writing
	n.Attr = a

	if parent, _ := t.partial.FindEntry(a.Ino, ".."); parent != 0 {
		n.dir.parent = parent
	}

	// A file that has moved stands or falls with its new directory. It counts as granted now, or an earlier revocation
	// of that directory would make it invalid.
	if a.Scope() != n.scope {
		n.scope = a.Scope()
		n.granted = t.clock
		t.lend(n, t.now) // the kernel keeps its TTL

		// The leader judges a late lock by the file's new directory, and would miss that we have lost the old one.
		n.privateUnder = nil
	}
}

func (t *transaction) remove(n *node) {
	if t.isPrivate(n) {
		*t.findRemovalSlot(n.Attr.Ino) = n.Attr.Ino
	}
	if n.dir != nil {
		t.endDelegation(n.Attr.Ino)
		t.names -= len(n.dir.entries)
	}
	delete(t.nodes, n.Attr.Ino)
	t.Removed = n.Attr.Ino
}
