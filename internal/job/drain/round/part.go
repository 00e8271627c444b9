package round

import (
	"io/fs"
	"os"

	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/model/filemode"
)

// part is what a round does for one output. Its paths are those at the destination.
type part struct {
	*output
	files    []*file
	dirs     []publish.Dir
	removals []publish.Name
	problems []problem

	items   []transfer.Item // what has to be copied
	owners  []*file         // for each item
	holes   []int64         // likewise, in bytes; measured only for the items that did not fit
	garbage []string        // staged names that the round has no use for

	change   *plan.Change // of a drain
	stageOut *stageOut    // of a plain stage-out

	result SpecResult // so far; only the last round reports it
}

// file is an inode that a round publishes.
type file struct {
	publish.File
	node   *plan.Node
	err    error // why it cannot be staged
	copies int   // its items that are outstanding

	sums          fileSums
	isPatched     bool // Base has older data, even if only the size differs
	isUnavailable bool // the snapshot cannot be read, so only what is staged already can be published

	drained *plan.File // in a drain

	existing *store.Entry // a file in its place that is compared before any copying, or nil
	isEqual  bool         // that has the same contents
}

// describe returns a staged file as a transaction needs it, and whether it needs publishing at all.
func (f *file) describe() (_ publish.File, isNeeded bool) {
	described := f.File
	if !f.isEqual {
		return described, true
	}

	// Only the attributes can differ. Those of a file that the owner has written stay as they are.
	described.Staged = ""
	described.Base = publish.Name{Path: f.existing.Path, Version: f.existing.StableVersion()}
	differs := f.existing.Mode != f.Mode || f.existing.Mtime != f.Mtime
	return described, differs && f.Names[0].Version != publish.None
}

func newFile(n *plan.Node) *file {
	a := &n.Attr
	f := &file{node: n}
	f.File = publish.File{Mode: filemode.FromPosix(a.Mode), Mtime: a.Mtime, Changed: a.Ctime, Target: n.Target}
	if a.Mode.IsRegular() {
		f.Size = a.Size
	}

	// The copy belongs to this user, with whose rights another user's program must not run.
	if int(a.UID) != os.Geteuid() {
		f.Mode &^= fs.ModeSetuid | fs.ModeSetgid
	} else if int(a.GID) != os.Getegid() {
		f.Mode &^= fs.ModeSetgid
	}
	return f
}

func newDir(path string, n *plan.Node) publish.Dir {
	return publish.Dir{Path: path, Mode: filemode.FromPosix(n.Attr.Mode), Mtime: n.Attr.Mtime}
}

// needsData reports whether f has bytes for which no source at the destination has been found.
func (f *file) needsData() bool { return f.Size > 0 && f.Base.Path == "" }

func (p *part) isEmpty() bool { return len(p.files)+len(p.dirs)+len(p.removals) == 0 }

// listFiles returns what differs from the destination. If withFailed is set, it reads nothing that the staging of a
// drain changes.
func (p *part) listFiles(withFailed bool) (files []publish.File) {
	for _, f := range p.files {
		if !f.isEqual && (withFailed || f.err == nil) && p.checkName(f.Names[0].Path) == nil {
			files = append(files, f.File)
		}
	}
	return files
}
