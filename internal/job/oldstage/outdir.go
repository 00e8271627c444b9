package oldstage

import (
	"cmp"
	"errors"
	"io/fs"
	"os"
	"path"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
)

// outDir is a directory of the source of stage-out, and its counterpart at the destination. That is created when its
// first entry is published. One that the job has renamed is filled under a hidden name, and then renamed too.
type outDir struct {
	entry
	export      *export
	parent      *outDir     // nil for the top
	base        *baseline   // the nearest
	final       string      // its name at the destination
	oldMode     fs.FileMode // at the destination, if it existed
	acl         posix.ACL   // the default ACL that it has or will inherit, or nil
	revealed    posix.Time  // when it or an ancestor was last renamed
	tracked     bool        // the destination is within a source of stage-in
	behindLink  bool        // the destination has a symlink in its place or in that of an ancestor
	viaOldLink  bool        // see merge.isUnchanged
	halfRemoved bool        // see node
	listed      bool        // all its entries are known
	wanted      bool        // it is to be created although it is empty
	err         error       // why nothing can be published in it

	item         *item      // publishes it, if that takes a step
	drain        *drainPass // that has planned it, or nil
	predecessor  []entry    // in a drain: the entry whose place it takes, and what the drain owns below that
	refilled     bool       // in a drain: it has a predecessor, and was not renamed into place after its last change
	numbered     bool       // in a drain: it is hidden although the job has not renamed it; see placeNumbered
	withdrawn    []*marker  // in a drain
	replacements []*item    // files that will replace others, until the publisher has waited for them

	mu         sync.Mutex // guards the fields below; taken before that of the parent
	current    string     // final, or the hidden name
	guarded    bool       // in S3: it has a guard in place of a hidden name, or will get one
	exists     bool
	prepareErr error // in S3, where a move that has failed cannot be repeated
	created    bool  // by this run
	modified   bool  // its entries were changed by this run
}

// locate returns the present path at the destination.
func (d *outDir) locate() string {
	if d.parent == nil {
		return "."
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	return path.Join(d.parent.locate(), d.current)
}

// isHidden reports whether d or an ancestor does not have its final name yet.
func (d *outDir) isHidden() bool {
	if d.parent == nil {
		return false
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.current != d.final || d.guarded || d.parent.isHidden()
}

func (d *outDir) isPresent() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.exists
}

// placeTemp returns a temporary path for a file of d, in the nearest directory that exists and will not move. There
// it inherits the same group, ACL and layout as it would in d.
func (d *outDir) placeTemp(e entry) string {
	for !d.isPresent() || d.isHidden() {
		d = d.parent
	}
	_ = d.prepare() // the copy then fails too
	return newTempPath(d.locate()+"/", flatten(e))
}

// prepare makes sure that the directory exists and accepts new entries.
func (d *outDir) prepare() error {
	t, isTree := d.export.dst.(*tree)
	name := d.locate()
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.modified {
		return nil
	} else if !isTree {
		return d.preparePrefix()
	} else if d.exists {
		if d.modified = true; d.isLocked() { // until finish
			return ignoreUnsupported(t.fs.Chmod(name, d.oldMode|0o700))
		}
		return nil
	} else if err := d.parent.prepare(); err != nil {
		return err
	}
	err := t.fs.Mkdir(name, d.parent.inherit(d.Mode).Perm()|0o700)
	if d.created = err == nil; errors.Is(err, fs.ErrExist) { // another transfer was first
		if info, statErr := t.fs.Lstat(name); statErr == nil && info.IsDir() {
			err = nil
		}
	}
	d.exists, d.modified = err == nil, err == nil
	return err
}

func (d *outDir) isLocked() bool { return d.oldMode != 0 && d.oldMode&0o700 != 0o700 }

// publish creates an empty directory, or reveals a hidden one.
func (d *outDir) publish() error {
	t, isTree := d.export.dst.(*tree)
	if !isTree {
		return d.publishPrefix()
	}
	if d.wanted && !d.isPresent() {
		if err := d.prepare(); err != nil {
			return err
		}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if parent := d.parent.locate(); d.exists && d.current != d.final {
		if err := cmp.Or(d.parent.prepare(), beforePublish.Pass()); err != nil {
			return err
		} else if err := d.reveal(t, path.Join(parent, d.current), path.Join(parent, d.final)); err != nil {
			return err
		}
	}
	d.current = d.final
	return nil
}

// reveal renames the directory. d.mu must be held.
func (d *outDir) reveal(t *tree, from, to string) error {
	if d.predecessor == nil {
		return t.fs.Rename(from, to)
	} else if err := d.item.removeMarkers(); err != nil {
		return err
	}
	return d.drain.swap(t, from, to)
}

// preparePrefix is prepare for S3. d.mu must be held.
func (d *outDir) preparePrefix() (err error) {
	if d.parent != nil {
		err = d.parent.prepare()
	}
	if err = cmp.Or(err, d.prepareErr); err == nil && d.guarded {
		err = d.drain.guard(d)
	}
	d.modified, d.prepareErr = err == nil, err
	return err
}

// publishPrefix is publish for S3.
func (d *outDir) publishPrefix() error {
	b, ctx, name := d.export.dst.(*bucket), d.export.ctx, d.locate()
	needsObject := d.wanted && (!d.exists || d.drain != nil)
	if err := d.prepare(); err != nil {
		return err
	} else if err := b.finishDir(ctx, entry{Path: rawString(name)}, needsObject); err != nil || !d.guarded {
		return err
	} else if err := b.removeFile(ctx, path.Join(name, guardName)); err != nil {
		return err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.guarded = false
	return nil
}

// finish sets the attributes, makes the entries durable, and checks that the source has not gained or lost any.
func (d *outDir) finish() error {
	x := d.export
	if t, isTree := x.dst.(*tree); isTree && d.exists && d.err == nil && (d.modified || !d.tracked) {
		if err := d.finishTree(t); err != nil {
			return err
		}
	}
	if !d.listed || x.route.Only != "" || x.live {
		return nil
	}
	return checkUnchanged(x.ctx, x.src, new(d.entry))
}

func (d *outDir) finishTree(t *tree) error {
	name := d.locate()
	f, err := t.open(name, os.O_RDONLY|syscall.O_DIRECTORY)
	if err != nil {
		return err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return err
	}
	mode := info.Mode()
	if d.created {
		mode = d.parent.inherit(d.Mode) | mode&fs.ModeSetgid
	} else if d.modified && d.isLocked() {
		mode = d.oldMode
	}
	if d.parent != nil && (d.created || !d.tracked) {
		err = ignoreUnsupported(t.fs.Lchtimes(name, time.Time{}, d.Mtime.Time()))
	}
	if mode != info.Mode() { // any chmod by a user outside the group would clear the setgid bit
		err = cmp.Or(err, ignoreUnsupported(t.fs.Chmod(name, mode)))
	}
	if err != nil || d.export.ctx.Err() != nil {
		return err
	}
	return syncDir(f)
}

func (d *outDir) readDefaultACL() error {
	if d.export.isToS3() {
		return nil
	}
	value, err := filetree.Local{}.Getxattr(path.Join(d.export.spec.External, d.locate()), posix.XattrACLDefault)
	if d.acl = nil; err == nil {
		d.acl, _ = posix.ParseACL(value) // the kernel has validated it
	}
	return ignoreUnsupported(ignoreNoData(err))
}

var readUmask = sync.OnceValue(func() fs.FileMode { return fs.FileMode(*volume.ProcessUmask()) })

// inherit returns the mode that an entry would have if the job had created it in d. A default ACL takes the place of
// the umask, so this undoes the umask where the mode looks like its result. A private file stays private.
func (d *outDir) inherit(mode fs.FileMode) fs.FileMode {
	if len(d.acl) == 0 || mode&fs.ModeSymlink != 0 {
		return mode
	}
	for _, requested := range []fs.FileMode{0o666, 0o777} {
		if mode.Perm() == requested&^readUmask() && mode&0o077 != 0 {
			mode |= requested
		}
	}
	allowed, _ := d.acl.Mode()
	return mode &^ (fs.ModePerm &^ fs.FileMode(allowed))
}
