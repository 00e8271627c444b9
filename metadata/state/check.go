package state

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/posix"
)

// FaultKind says what is wrong with the namespace.
type FaultKind string

// The kinds of faults. What a fault of one of the first group looks like depends on others of it, and numbers on all of them.
const (
	Dangling FaultKind = "dangling" // a name that leads to no inode, to one of another type, or lies in no directory
	Double   FaultKind = "double"   // a further name of a directory
	Loop     FaultKind = "loop"     // a directory that lies below itself
	Lost     FaultKind = "lost"     // an inode that has links and no name
	Parent   FaultKind = "parent"   // ".." that does not lead to where the directory lies

	Links   FaultKind = "links"   // a wrong number of links
	Entries FaultKind = "entries" // a directory's size that is not the number of its entries
)

func (k FaultKind) counts() bool { return k == Links || k == Entries }

// Fault is a place where the namespace does not agree with itself.
type Fault struct {
	Kind FaultKind
	Ino  posix.Ino
	Dir  posix.Ino // where Name is, for the first three kinds; where ".." should lead
	Name string
	Text string
	is   int64 // the right number
}

// Check returns the faults of the namespace.
func (s *Snapshot) Check() []Fault { return s.check() }

// census counts what leads where.
type census struct {
	*tables
	links   map[posix.Ino]uint32 // names of an inode; ".." is none
	entries map[posix.Ino]int64
	subdirs map[posix.Ino]uint32
	names   map[posix.Ino]dentry // of directories
	faults  []Fault
}

func (t *tables) check() []Fault {
	c := census{t, map[posix.Ino]uint32{}, map[posix.Ino]int64{}, map[posix.Ino]uint32{}, map[posix.Ino]dentry{}, nil}
	t.dentries.Scan(func(d dentry) bool {
		if d.name != ".." {
			c.count(d)
		}
		return true
	})
	c.findLoops()
	t.inodes.all(func(n *inode) bool {
		c.compare(n)
		return true
	})
	return c.faults
}

func (c *census) count(d dentry) {
	dir, n := c.inodes.get(d.dir), c.inodes.get(d.ino())
	fault := Fault{Ino: d.ino(), Dir: d.dir, Name: d.name}
	switch {
	case dir == nil || !dir.Mode.IsDir():
		fault.Text = "lies in no directory"
	case n == nil:
		fault.Text = "leads nowhere"
	case n.Mode.Type() != d.mode():
		fault.Text = "has another type than what it leads to"
	}
	c.entries[d.dir]++
	if fault.Text != "" {
		fault.Kind = Dangling
		c.faults = append(c.faults, fault)
		return
	}
	c.links[d.ino()]++
	if !d.mode().IsDir() {
		return
	}
	c.subdirs[d.dir]++
	if first, ok := c.names[d.ino()]; ok || d.ino() == posix.RootIno {
		if parent := c.parent(d.ino()); ok && d.dir == parent && first.dir != parent {
			c.names[d.ino()], fault.Dir, fault.Name = d, first.dir, first.name
		}
		fault.Kind, fault.Text = Double, "is a further name of a directory"
		c.faults = append(c.faults, fault)
		return
	}
	c.names[d.ino()] = d
}

// findLoops reports one name of each circle of directories.
func (c *census) findLoops() {
	seen := map[posix.Ino]posix.Ino{} // directory to the one from which the way upwards came by first
	for start := range c.names {
		at := start
		for {
			if _, ok := seen[at]; ok || at == posix.RootIno {
				break
			}
			seen[at] = start
			up, ok := c.names[at]
			if !ok {
				break
			}
			at = up.dir
		}
		if at == posix.RootIno || seen[at] != start || c.names[at].name == "" {
			continue
		}
		least := c.names[at] // so that every replica finds the same
		for d := c.names[least.dir]; d.ino() != at; d = c.names[d.dir] {
			if d.ino() < least.ino() {
				least = d
			}
		}
		c.faults = append(c.faults, Fault{Kind: Loop, Ino: least.ino(), Dir: least.dir, Name: least.name, Text: "lies below itself"})
	}
	slices.SortStableFunc(c.faults, func(a, b Fault) int {
		return cmp.Or(cmp.Compare(a.Dir, b.Dir), strings.Compare(a.Name, b.Name))
	})
}

func (c *census) compare(n *inode) {
	links, entries := c.links[n.Ino], c.entries[n.Ino]
	fault := func(f Fault, format string, args ...any) {
		f.Ino, f.Text = n.Ino, fmt.Sprintf(format, args...)
		c.faults = append(c.faults, f)
	}
	root := n.Ino == posix.RootIno
	if links == 0 && !root {
		if n.Nlink > 0 || entries > 0 {
			fault(Fault{Kind: Lost}, "has %d links and no name", n.Nlink)
		}
		return
	}
	if n.Mode.IsDir() {
		if up := c.names[n.Ino].dir; !root && c.parent(n.Ino) != up {
			fault(Fault{Kind: Parent, Dir: up}, `".." leads to inode %d, not to %d`, c.parent(n.Ino), up)
		}
		if n.Size != entries {
			fault(Fault{Kind: Entries, is: entries}, "counts %d entries and has %d", n.Size, entries)
		}
		links = 2 + c.subdirs[n.Ino]
	}
	if n.Nlink != links {
		fault(Fault{Kind: Links, is: int64(links)}, "counts %d links and has %d", n.Nlink, links)
	}
}
