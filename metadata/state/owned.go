package state

import (
	"maps"
	"math"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// Owned is what belongs to a user.
type Owned struct {
	Files int64 // and directories, and whatever else has an inode
	Bytes int64 // the sizes of the files, holes included
}

// own counts an inode for its owner, or no longer with by = -1.
func (t *tables) own(n *inode, by int64) {
	h := t.owned[n.UID]
	h.Files += by
	if n.Mode.IsRegular() {
		h.Bytes += by * n.Size
		t.bytes += by * n.Size
	}
	if h == (Owned{}) {
		delete(t.owned, n.UID)
		return
	}
	t.owned[n.UID] = h
}

// OwnedBy returns what belongs to a user, up to what open files have grown by since their writers last told.
func (s *State) OwnedBy(uid uint32) Owned {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.owned[uid]
}

// Owned returns what belongs to each user.
func (s *State) Owned() map[uint32]Owned {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return maps.Clone(s.owned)
}

// Exceeds reports whether what is held would pass most with more, in which 0 means any number.
func (h Owned) Exceeds(more, most Owned) bool {
	return most.Files > 0 && more.Files > 0 && h.Files+more.Files > most.Files || most.Bytes > 0 && more.Bytes > 0 && h.Bytes+more.Bytes > most.Bytes
}

// Adds returns what a client's command would add at most, unless it was applied already, and below which directory of the root: 0 when
// it is none, or the command names an inode alone.
func (s *State) Adds(e *command.Entry) (more Owned, top posix.Ino) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	if _, done := s.outcomes.Get(outcome{session: e.Session, seq: e.Seq}); done {
		return Owned{}, 0
	}
	more, at := s.adds(e)
	switch e.Cmd.(type) {
	case *command.Rename, *command.Link:
		return more, s.topAt(at, true, &e.Cred)
	}
	return more, s.topAt(at, false, &e.Cred)
}

// topAt returns the directory of the root below which a name lies, or 0.
func (t *tables) topAt(at command.At, noFollow bool, cred *posix.Cred) posix.Ino {
	if p, errno := t.walk(at, followUnless(noFollow), cred); errno == 0 && p.dir != nil {
		return t.topOf(p.dir.Ino)
	}
	return 0
}

// brings returns what a new name for an old one adds to its directory of the root. A tree is not weighed: there has to be some room.
func (t *tables) brings(from, to command.At, cred *posix.Cred) Owned {
	n, _ := t.find(from, true, cred)
	if n == nil || t.topAt(from, true, cred) == t.topAt(to, true, cred) {
		return Owned{}
	}
	if from.Path == "" { // an inode alone, as in a mount's links, most likely lies there already
		return Owned{Bytes: 1}
	}
	if old, _ := t.find(to, true, cred); old != nil {
		return Owned{Bytes: n.Size - old.Size}
	}
	return Owned{Files: 1, Bytes: max(n.Size, 1)}
}

// topOf returns the directory of the root that dir is, or lies below.
func (t *tables) topOf(dir posix.Ino) posix.Ino {
	for range t.inodes.count { // in a damaged tree the way may be a circle
		up, ok := t.dentries.Get(dentry{dir: dir, name: ".."})
		if !ok || dir == posix.RootIno {
			break
		}
		if up.ino() == posix.RootIno {
			return dir
		}
		dir = up.ino()
	}
	return 0
}

// Top is a directory of the root, with what lies below it.
type Top struct {
	Ino  posix.Ino
	Path string
	Owned
}

// Tops adds up what lies below the wanted directories of the root, which takes as long as to list it. A file with several names there counts once.
func (s *Snapshot) Tops(wanted func(path string) bool) (all []Top) {
	s.entries(posix.RootIno, func(d dentry) {
		if d.mode().IsDir() && wanted("/"+d.name) {
			all = append(all, Top{d.ino(), "/" + d.name, s.below(d.ino())})
		}
	})
	return all
}

func (t *tables) below(top posix.Ino) (sum Owned) {
	seen := map[posix.Ino]bool{top: true} // of those that can be met again
	for todo := []posix.Ino{top}; len(todo) > 0; todo = todo[1:] {
		t.entries(todo[0], func(d dentry) {
			n := t.inodes.get(d.ino())
			if n == nil || seen[n.Ino] {
				return
			}
			if n.Nlink > 1 || n.Mode.IsDir() {
				seen[n.Ino] = true
			}
			if sum.Files++; n.Mode.IsRegular() {
				sum.Bytes += min(n.Size, math.MaxInt64/2-sum.Bytes)
			} else if n.Mode.IsDir() {
				todo = append(todo, n.Ino)
			}
		})
	}
	return sum
}

// entries calls fn for what a directory holds.
func (t *tables) entries(dir posix.Ino, fn func(dentry)) {
	t.dentries.Ascend(dentry{dir: dir}, func(d dentry) bool {
		if d.dir == dir && d.name != ".." {
			fn(d)
		}
		return d.dir == dir
	})
}

// adds returns what a command would add at most, and where.
func (t *tables) adds(e *command.Entry) (h Owned, at command.At) {
	switch m := e.Cmd.(type) {
	case *command.Create:
		at = m.At
		if n, _ := t.find(m.At, m.NoFollow, &e.Cred); n == nil || m.Nameless {
			h.Files = 1
		}
		if m.Write {
			h.Bytes = h.Files // nobody makes a file to leave it empty
		}
	case *command.Mkdir:
		h.Files, at = 1, m.At
	case *command.Symlink:
		h.Files, at = 1, m.At
	case *command.Rename:
		h, at = t.brings(m.Old, m.New, &e.Cred), m.New
	case *command.Link:
		h, at = t.brings(m.Old, m.New, &e.Cred), m.New
	case *command.CreateMany:
		if len(m.Files) == 0 {
			break
		}
		at = command.At{Dir: m.Dir, Path: m.Files[0].Name}
		if m.Files[0].Time == 0 { // otherwise programs have them already
			h.Files = int64(len(m.Files))
		}
	case *command.Reserve:
		h.Bytes = m.Bytes
	case *command.SetAttr:
		if n, _ := t.find(m.At, m.NoFollow, &e.Cred); n != nil && m.Mask&(command.SetSize|command.SetBelow) != 0 {
			h.Bytes, at = m.Size-n.Size, m.At
		}
		if m.Mask&command.SetBelow != 0 {
			at = command.At{Dir: posix.RootIno, Path: m.Below + "/file"}
		}
	}
	return h, at
}
