package plan

import (
	"cmp"
	"errors"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// These obstacles keep a file or directory of a stage-out from its path. So does [store.ErrNotDir].
var (
	errBehindLink = errors.New("behind a symbolic link, which stage-out does not follow")
	errCollision  = errors.New("another file of the job has the same destination")
	errIsDir      = errors.New("the destination has a directory in place of a file")
)

// StageOut plans a stage-out: a drain's comparison without the removals, against the entries that stage-ins have
// recorded. The destination is shared with others, so those entries need not say what it has now. The caller therefore
// calls [StageOut.Compare], lists the paths that [StageOut.Needs], and passes them to [StageOut.Place].
type StageOut struct {
	Top   *Node            // the directory to copy, or the only file
	Only  string           // the name of that file, or ""
	Links map[string]*Node // by path, what is copied in place of a symlink

	Unstorable []posix.Mode // see [Planner.Unstorable]

	Seeded   map[string]Copy // by path, what was staged in from the destination
	IsInside bool            // the whole destination is within the source of a stage-in

	// StagedLinks has those paths of Links that are followed now, but were staged in as links. The destination has the
	// link too, so only what the job has changed behind it is of interest. WasStaged recognizes the other files.
	StagedLinks map[string]bool
	WasStaged   func(manifest.State) bool

	// Claim reserves a path among all outputs of the job, and returns the inode that has got it first. Directories ask
	// with 0, so that stage-outs can share them. The top of a drain is reserved for its inode beforehand.
	Claim func(path string, ino posix.Ino) (owner posix.Ino, wasTaken bool)

	changed map[string]*Placement // with all their ancestors
}

// Placement says where a new or changed file or directory of a stage-out goes.
type Placement struct {
	Node     *Node
	Path     string // where it belongs
	At       string // where it goes; that is Path unless there is an obstacle
	Obstacle error  // what is in its way, or in that of an ancestor

	// IsTracked means that the path is within the source of a stage-in, where edits at the destination are protected.
	IsTracked bool

	// A file may destroy any file at its place if ReplacesAny is set, and otherwise only the version Replaces.
	// Publishing keeps another version beside the file, as a conflict.
	ReplacesAny bool
	Replaces    string
	Found       *store.Entry // what the destination has at At, or nil

	parent       *Placement
	isBehindLink bool // it is at or below one of the StagedLinks
}

// IsConflict reports whether the file would displace a version that has to be kept.
func (p *Placement) IsConflict() bool { return p.Found != nil && !p.ReplacesAny && p.Replaces == "" }

// MayBeEqual reports whether the file's contents should be compared with Found. That can settle a conflict, since both
// sides may have changed in the same way. Otherwise it is worth the reading only if it is likely to save the copy.
func (p *Placement) MayBeEqual() bool {
	a := &p.Node.Attr
	if p.Found == nil {
		return false
	} else if a.Mode.IsSymlink() {
		return p.IsConflict() && p.Found.Target == p.Node.Target
	}

	// Some file systems keep only whole seconds.
	isLikely := p.Found.Mtime.Time().Unix() == a.Mtime.Time().Unix()
	return p.Found.Mode.IsRegular() && p.Found.Size == a.Size && (isLikely || p.IsConflict())
}

// Compare finds what the job has added or changed. It returns the number of special files, which it leaves out.
func (s *StageOut) Compare() (special int) {
	m := NewPlanner(nil, 0)
	m.Unstorable = s.Unstorable
	m.top = s.Top
	if s.Only != "" {
		m.top = newDirNode()
		m.top.children = map[string]*Node{s.Only: s.Top}
	}
	for name, c := range s.Seeded {
		// A directory stays in an unknown state, so that the change lists all of them.
		if !c.IsDir && !s.isReplaced(path.Dir(name)) {
			m.Adopt(name, c)
		}
	}
	change := m.diff(s)

	s.changed = map[string]*Placement{}
	dirs := map[string]*Placement{".": {Path: ".", At: ".", IsTracked: s.IsInside}}
	for _, d := range change.Dirs {
		if d.Path == "." {
			continue
		}
		p := s.claim(dirs[path.Dir(d.Path)], d.Path, d.Node)
		dirs[d.Path] = p

		// A directory that was staged in, and that its owner has removed since, comes back only for a changed file.
		if p != nil && !s.Seeded[d.Path].IsDir && !p.isBehindLink {
			s.add(p)
		}
	}

	for _, f := range change.Files {
		name := f.Names[0].Path
		dir := dirs[path.Dir(name)]
		switch a := &f.Node.Attr; {
		case dir == nil:
		case !a.Mode.IsRegular() && !a.Mode.IsSymlink():
			special++
		case (dir.isBehindLink || s.StagedLinks[name]) && s.WasStaged(manifest.HashState(a)):
		default:
			s.add(s.claim(dir, name, f.Node))
		}
	}
	return special + len(change.Devices) + len(change.Unstorable)
}

// isReplaced reports whether a later stage-in has found a file in place of a directory or of one of its ancestors.
func (s *StageOut) isReplaced(dir string) bool {
	c, isSeeded := s.Seeded[dir]
	return dir != "." && (isSeeded && !c.IsDir || s.isReplaced(path.Dir(dir)))
}

// claim returns nil if another output takes the same inode to the same place, or does so with an ancestor.
func (s *StageOut) claim(parent *Placement, name string, n *Node) *Placement {
	if parent == nil {
		return nil
	}

	ino := n.Attr.Ino
	if n.Attr.Mode.IsDir() {
		ino = 0
	}
	owner, wasTaken := s.Claim(name, ino)
	if wasTaken && owner == n.Attr.Ino {
		return nil
	}

	_, isSeeded := s.Seeded[name]
	p := &Placement{Node: n, Path: name, parent: parent}
	p.IsTracked = parent.IsTracked || isSeeded
	p.isBehindLink = parent.isBehindLink || s.StagedLinks[name]
	if owner != ino {
		p.Obstacle = errCollision
	}
	return p
}

// add notes that p, which may be nil, has to be at the destination, and so have its ancestors below the top.
func (s *StageOut) add(p *Placement) {
	for ; p != nil && p.parent != nil && s.changed[p.Path] == nil; p = p.parent {
		s.changed[p.Path] = p
	}
}

// Needs returns the inode that may go to a path, or nil if [StageOut.Place] need not know what the destination has
// there. It may be called concurrently.
func (s *StageOut) Needs(name string) *Node {
	if s.changed[name] == nil {
		name = besideSuffix.ReplaceAllString(name, "")
	}
	if p := s.changed[name]; p != nil {
		return p.Node
	}
	return nil
}

// Place completes the plan, given what the destination has by path. It returns parents before their children.
func (s *StageOut) Place(found map[string]*store.Entry) (placements []*Placement) {
	for _, p := range s.changed {
		placements = append(placements, p)
	}
	slices.SortFunc(placements, func(a, b *Placement) int { return strings.Compare(a.Path, b.Path) })

	for _, p := range placements {
		p.IsTracked = p.IsTracked && p.parent.Obstacle == nil
		s.aim(p, joinPath(p.parent.At, path.Base(p.Path)), found)

		// A stage-out removes nothing, and has only a part of what is behind a link. So it must not take the name of
		// an obstacle. The cluster is about to go, so the results are saved beside it.
		if p.Obstacle == nil {
			p.Obstacle = p.findObstacle()
		}
		if p.Obstacle != nil {
			p.IsTracked = false
			s.aim(p, nameBeside(p.At, p.Node), found)
		}
		p.Obstacle = cmp.Or(p.Obstacle, p.parent.Obstacle)
	}
	return placements
}

// aim directs p at a path, and decides what it may destroy there.
func (s *StageOut) aim(p *Placement, at string, found map[string]*store.Entry) {
	p.At = at
	p.Found = found[at]
	p.Replaces = ""
	p.ReplacesAny = !p.IsTracked && p.Obstacle == nil

	// The copy may take hours, so the commit checks this version again. It is the stable one, because publishing
	// another hard link of the file changes its ctime.
	seeded := s.Seeded[p.Path].Version
	if p.IsTracked && p.Found != nil && (seeded == p.Found.Version || seeded == p.Found.StableVersion()) {
		p.Replaces = p.Found.StableVersion()
	}
}

func (p *Placement) findObstacle() error {
	mode := p.Node.Attr.Mode
	switch {
	case p.Found == nil, p.Found.Mode.IsDir() && mode.IsDir():
		return nil
	case p.Found.Mode.IsDir():
		return errIsDir
	case p.Found.IsSymlink() && (p.isBehindLink || !mode.IsSymlink() && p.IsConflict()):
		// The job has seen the link's target under this name, and has not replaced the link itself.
		return errBehindLink
	case mode.IsDir():
		return store.ErrNotDir
	}
	return nil
}

var besideSuffix = regexp.MustCompile(`\.benchfs-conflict-[0-9a-f]{8}`)

// nameBeside returns a path beside at. It is the same for as long as n does not change, so a repeated stage-out adds no
// second copy, and another job does not replace this one.
func nameBeside(at string, n *Node) string {
	dir, name := path.Split(at)
	a := &n.Attr
	id := fmt.Append(nil, name, a.Ino, int64(a.Btime))
	if !a.Mode.IsDir() {
		id = fmt.Append(id, manifest.HashState(a))
	}

	const maxStem = 200 // leaves space for the suffix within NAME_MAX
	if len(name) > maxStem {
		name = strings.ToValidUTF8(name[:maxStem], "")
	}
	return fmt.Sprintf("%s%s.benchfs-conflict-%08x", dir, name, uint32(xxhash.Sum64(id)))
}
