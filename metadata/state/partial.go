package state

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/kv"
)

// Partial is a state that holds only what one operation depends on. A mount fills it from its cache, applies the
// operation, and copies the changes back. The mount thus follows the POSIX rules with the very code that will later
// commit the operation.
//
// A Partial takes whatever has not been added for absent. It has no quotas, and its version numbers mean nothing.
// It is not safe for concurrent use. Its methods must not be inlined; see hiddenTables.
type Partial struct{ state State }

// NewPartial returns an empty partial state.
//
//go:noinline
func NewPartial() *Partial {
	// The form for a namespace on disk keeps its inodes in a map, whereas the other would allocate a page for each.
	t := emptyTables()
	t.inodes.disk = &diskInodes{table: kv.NewTable(nil, ""), edited: map[posix.Ino]*inode{}}
	return &Partial{State{hidden: t}}
}

// Reset empties p. It clears only the tables that a queued operation can change, since it runs for each system call.
// A handler that begins to write another table must add that here.
//
//go:noinline
func (p *Partial) Reset() {
	t := reveal(p.state.hidden)
	clear(t.inodes.disk.edited)
	t.inodes.count = 0
	clear(t.usage)
	clear(t.xattrBytes)
	clear(t.extraLinks)
	t.dentries.tree.Clear()
	t.symlinks.tree.Clear()
	t.xattrs.tree.Clear()
	t.hardLinks.tree.Clear()
	t.writers.Clear()
	t.orphans.Clear()
	t.delegations.Clear()
	p.state.modifications = p.state.modifications[:0]
}

// AddInode adds an inode, unless p has it already. xattrs are its extended attributes, in which a nil value stands for
// an absent one. The values are retained but not modified.
//
//go:noinline
func (p *Partial) AddInode(a *posix.Attr, layout placement.Layout, xattrs map[string][]byte) {
	t := reveal(p.state.hidden)
	if t.inodes.disk.edited[a.Ino] != nil {
		return
	}
	n := t.inodes.add(a.Ino)
	n.Attr = *a
	n.setLayout(layout)
	for name, value := range xattrs {
		if value != nil {
			t.xattrs.Set(xattr{a.Ino, name, value})
			n.flags |= findACLFlag(name)
		}
	}
}

// AddEntry adds a directory entry, whose name may be "..". The inode ino must have been added.
//
//go:noinline
func (p *Partial) AddEntry(dir posix.Ino, name string, ino posix.Ino) {
	t := reveal(p.state.hidden)
	t.dentries.Set(newDentry(dir, name, t.inodes.get(ino)))
}

// Apply executes an operation on names or attributes. It returns the changes, which are valid until Reset, or the
// error of the system call.
//
//go:noinline
func (p *Partial) Apply(op *command.Op) ([]Modification, syscall.Errno) {
	const anySession = 1
	header := &command.Header{Session: anySession, Cred: op.Cred}
	c := applier{State: &p.state, tables: reveal(p.state.hidden), Header: header, now: op.Time, op: op}
	r := c.dispatchNamespace(op.Cmd)
	return p.state.modifications, r.Errno
}

// FindInode returns an inode that has been added or created. Link is set only for one that has been created.
//
//go:noinline
func (p *Partial) FindInode(ino posix.Ino) InodeInfo {
	found, _ := p.state.Lookup(command.At{Dir: ino}, true, &posix.Cred{}, 0)
	return found
}

// FindEntry returns the inode and the file type that a name leads to, or zeros.
//
//go:noinline
func (p *Partial) FindEntry(dir posix.Ino, name string) (posix.Ino, posix.Mode) {
	d, _ := reveal(p.state.hidden).dentries.Get(dentry{dir: dir, name: name})
	return d.ino(), d.mode()
}

// ListXattrs returns the extended attributes of an inode, whose values are read-only and never nil. It also reports
// whether they are within the allowance that each inode adds for its owner, so that no quota needs to be checked.
//
//go:noinline
func (p *Partial) ListXattrs(ino posix.Ino) (all map[string][]byte, withinAllowance bool) {
	all = map[string][]byte{}
	var cost int64
	for _, x := range reveal(p.state.hidden).listXattrs(ino) {
		all[x.name] = append([]byte{}, x.value...)
		cost += x.cost()
	}
	return all, cost <= ownerXattrBytesPerInode
}
