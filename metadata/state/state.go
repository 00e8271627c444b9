// Package state is the metadata as a function of its log: [State.Apply] takes one command after the other and gives the
// same results and the same bytes on every replica. There is no clock, no chance and no I/O in it.
//
// All of POSIX's namespace rules are enforced here and nowhere else. Where POSIX leaves a choice, Linux decides.
package state

import (
	"sync"
	"syscall"

	"github.com/tidwall/btree"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// State is the replicated metadata. Apply and Freeze are called by one goroutine; everything else by anyone at any time.
type State struct {
	mu sync.RWMutex
	tables
	touched []Touched // by the last command
}

// Touched is something that a command has changed: the attributes of an inode, or a directory's together with a name in it.
type Touched struct {
	Ino  posix.Ino
	Name string // "" = attributes alone
}

// tables are all that a snapshot holds. What they point to is shared with snapshots and copied when it changes.
type tables struct {
	index      uint64                     // of the last log entry applied
	change     uint64                     // commands applied so far: the version of what the last one changed
	nextIno    posix.Ino                  // never used before
	bytes      int64                      // sum of the sizes of all files
	owned      map[uint32]Owned           // by user
	stored     [placement.MaxReplicas]int // inodes that may have chunks, by copies
	def        placement.Layout
	nextTarget placement.TargetID
	cluster    *placement.Map // replaced, never changed

	inodes   table
	dentries *btree.BTreeG[dentry]
	links    *btree.BTreeG[symlink]
	xattrs   *btree.BTreeG[xattr]
	sessions *btree.BTreeG[session]
	outcomes *btree.BTreeG[outcome]
	writers  *btree.BTreeG[writer]
	rests    *btree.BTreeG[posix.Ino] // inodes with hasRest
	trims    *btree.BTreeG[trim]
	orphans  *btree.BTreeG[posix.Ino] // inodes without a name
	locks    *btree.BTreeG[lock]
	claims   *btree.BTreeG[Claim]
	given    *btree.BTreeG[given]
}

// New returns the metadata of a new file system: an empty root directory of root's. def is the layout of files for which
// nobody chooses one.
func New(def placement.Layout) *State {
	s := &State{tables: emptyTables()}
	s.def = def
	s.nextIno = posix.RootIno + 1
	s.nextTarget = 1
	root := s.inodes.add(posix.RootIno)
	root.Mode, root.Nlink, root.Version = 0o040755, 2, 1
	s.own(root, 1)
	s.change = 1
	s.dentries.Set(dentryOf(posix.RootIno, "..", root))
	return s
}

func emptyTables() tables {
	inoLess := func(a, b posix.Ino) bool { return a < b }
	return tables{
		cluster:  &placement.Map{},
		owned:    map[uint32]Owned{},
		inodes:   newTable(),
		dentries: newTree(dentryLess),
		links:    newTree(func(a, b symlink) bool { return a.ino < b.ino }),
		xattrs:   newTree(xattrLess),
		sessions: newTree(func(a, b session) bool { return a.id < b.id }),
		outcomes: newTree(outcomeLess),
		writers:  newTree(writerLess),
		rests:    newTree(inoLess),
		trims:    newTree(func(a, b trim) bool { return a.ino < b.ino }),
		orphans:  newTree(inoLess),
		locks:    newTree(lockLess),
		claims:   newTree(func(a, b Claim) bool { return a.Dir < b.Dir }),
		given:    newTree(func(a, b given) bool { return a.first < b.first }),
	}
}

// change is one command while it is applied.
type change struct {
	*State
	*command.Header
	now posix.Time
	who session // of the client, as it will be kept
}

// Apply makes the change e and returns what it came to. index is that of the log entry; several commands may share one. A
// command that its session has sent before changes nothing and returns the first one's result.
func (s *State) Apply(index uint64, e *command.Entry) command.Result {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.index = index
	s.change++
	s.touched = s.touched[:0]
	c := change{State: s, Header: &e.Header, now: e.Now}
	if r, done := c.before(); done {
		return r
	}
	if c.barred(e.Cmd) {
		return fail(ErrClaimed)
	}
	r := c.apply(e.Cmd)
	c.after(r)
	return r
}

// Touched returns what the last command has changed. It is for whoever calls Apply, and valid until he does so again.
func (s *State) Touched() []Touched { return s.touched }

// renew gives n's attributes a new version.
func (c *change) renew(n *inode) {
	n.Version = c.change
	c.touched = append(c.touched, Touched{Ino: n.Ino})
}

func (c *change) apply(cmd command.Command) command.Result {
	switch m := cmd.(type) {
	case *command.Create:
		return c.create(m)
	case *command.Mkdir:
		return c.mkdir(m)
	case *command.Symlink:
		return c.symlink(m)
	case *command.Link:
		return c.link(m)
	case *command.Unlink:
		return c.unlink(m)
	case *command.Rename:
		return c.rename(m)
	case *command.SetAttr:
		return c.setAttr(m)
	case *command.SetXattr:
		return c.setXattr(m)
	case *command.RemoveXattr:
		return c.removeXattr(m)
	case *command.OpenWrite:
		return c.openWrite(m)
	case *command.Report:
		return c.report(m)
	case *command.Accessed:
		return c.accessed(m)
	case *command.Reserve:
		return c.reserve(m)
	case *command.Trimmed:
		return c.trimmed(m)
	case *command.Collected:
		return c.collected(m)
	case *command.SessionOpen:
		return c.sessionOpen(m)
	case *command.SessionEnd:
		return c.sessionEnd(m)
	case *command.Join:
		return c.join(m)
	case *command.JoinNode:
		return c.joinNode(m)
	case *command.Synced:
		return c.synced(m)
	case *command.Lock:
		return c.lock(m)
	case *command.DropTargets:
		return c.dropTargets(m)
	case *command.RemoveNode:
		return c.removeNode(m)
	case *command.SetTargets:
		return c.setTargets(m)
	case *command.Claim:
		return c.claim(m)
	case *command.Disclaim:
		return c.disclaim(m)
	case *command.CreateMany:
		return c.createMany(m)
	case *command.Swept:
		c.given.Delete(given{first: m.First})
		return command.Result{}
	case *command.Mend:
		return c.mend(m)
	}
	return fail(syscall.ENOSYS)
}

func fail(e syscall.Errno) command.Result { return command.Result{Errno: e} }

// done returns the result of a command that made, opened or changed n.
func (c *change) done(n *inode) command.Result {
	r := command.Result{Attr: n.Attr}
	if n.Mode.IsRegular() {
		r.Layout = n.layout()
		_, r.Trim = c.trims.Get(trim{ino: n.Ino})
	}
	return r
}
