package attach

import (
	"encoding/json"
	"errors"
	"fmt"
	"path"
	"syscall"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// key is the value of [posix.XattrAttachmentKey]. Unlike a job's record it has none of the source's settings, since the
// daemons of a standing cluster may belong to another user.
type key struct {
	Secret wire.AttachmentSecret
	Source store.RawString // see [store.Location.RealPath]
	Only   store.RawString // the name, if the source is a single file
	Proof  store.Proof
	Top    posix.Ino
}

func (a *Attachment) makeKey() key {
	plan := &a.Source
	return key{
		Secret: a.Secret, Source: store.RawString(plan.Route.Source.RealPath()), Only: plan.Route.Only,
		Proof: plan.Proof, Top: plan.Top,
	}
}

// checkSameSource returns an error unless k and old describe the same source.
func (k key) checkSameSource(old key) error {
	if k.Source != old.Source || k.Only != old.Only {
		return fmt.Errorf("its source is %s; attach that, or choose another directory",
			filetree.Quote(path.Join(string(old.Source), string(old.Only))))
	}

	// The path may now be a bare mount point, which would be imported as empty for good. Either mark is enough: inode
	// numbers can differ between hosts, and the proof changes with the entries of the top.
	if k.Top != old.Top && k.Proof != old.Proof {
		return errors.New("its source has been replaced or is not mounted here; use a host that sees the original")
	}
	return nil
}

// Continue takes over this user's writable attachment of the same source in a's place, if there is one. a then has its
// identity, and must not be published. The earlier process need not have ended, since a source may have several
// fetchers.
func (a *Attachment) Continue(fsys *client.FS) (found bool, _ error) {
	if !a.Writable {
		return false, nil
	}

	// Publish meets and explains whatever is wrong with the place. It never replaces an attachment's changes.
	dir := a.Source.Dir()
	info, err := fsys.Lstat(dir)
	if err != nil || !new(filetree.Attr(info)).IsAttachedWritable() {
		return false, nil
	}

	old, err := loadKey(fsys, dir)
	if err == nil {
		err = a.makeKey().checkSameSource(old)
	}
	if err != nil {
		return false, fmt.Errorf("cannot continue the attachment on %s: %w", filetree.Quote(dir), err)
	}
	a.Secret = old.Secret
	a.Dir = filetree.Attr(info).Ino
	return true, nil
}

func loadKey(fsys *client.FS, dir string) (k key, _ error) {
	// The key outlasts the ID if a detach is interrupted. Files are then missing, so the tree must not be used again.
	var text []byte
	_, _, err := readID(fsys, dir)
	if err == nil {
		text, err = fsys.Getxattr(dir, posix.XattrAttachmentKey)
	}
	switch {
	case errors.Is(err, syscall.ENODATA):
		return k, errors.New("it is partly detached; repeat 'benchfs detach --discard-changes'")
	case errors.Is(err, syscall.EACCES):
		return k, errors.New("you must own the directory and have permission to read it")
	case err != nil:
		return k, err
	}
	err = json.Unmarshal(text, &k)
	return k, err
}
