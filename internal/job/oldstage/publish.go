package oldstage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// concurrentObjects bounds the objects of a series that are published at a time.
const concurrentObjects = 1024

// publishItems gives sorted items their names, one after another, as their copies finish. In S3, where that takes a
// request each, consecutive files of a series go together.
func publishItems(items []*item) {
	var objects errgroup.Group
	objects.SetLimit(concurrentObjects)
	ready, series := 0, ""
	for _, it := range items {
		for ; ready <= it.needs; ready++ {
			items[ready].await(items[ready].ready)
		}
		// Overwriting a checkpoint in place destroys it, so do not begin until all of the new one is there.
		if it.old != nil {
			for _, other := range it.dir.replacements {
				other.await(other.ready)
			}
			it.dir.replacements = nil
		}
		last := series
		if series = ""; it.export.isToS3() {
			series = findSeries(it.source)
		}
		if series != last {
			_ = objects.Wait() // failures are in the items
		}
		if series == "" {
			publishItem(it)
			continue
		}
		objects.Go(func() error {
			publishItem(it)
			return nil
		})
	}
	_ = objects.Wait()
}

func publishItem(it *item) {
	x := it.export
	var err error
	switch {
	case x.ctx.Err() != nil: // its copy may still be running
	case it.err != nil:
		return
	case it.self == nil:
		err = publishFile(it)
	case x.gaps.holdsBack(it):
		err = errHeld
	default:
		err = it.self.publish()
		it.published = err == nil
	}
	if x.ctx.Err() != nil {
		it.addGap() // the other exports may continue
	} else if err != nil {
		it.fail(err)
	}
}

func publishFile(it *item) error {
	x := it.export
	if !it.skipped {
		if err := commitFile(it); err != nil {
			return err
		}
	}
	it.published, it.copy = true, nil
	x.addFile(outcome{Skipped: it.skipped})
	if it.saved[asideHeld] && it.aside != asideHeld {
		_ = x.dst.removeFile(x.ctx, path.Join(it.dir.locate(), asideHeld.name(it.entry))) // may not be permitted
	}
	if it.tracked {
		// An unknown version counts as changed. A file that was found equal may have been edited since.
		now, _ := it.statDestination()
		if now != nil && (!it.skipped || !hasChanged(it.old, now) || !x.isToS3() && isCopyOf(*now, it.entry)) {
			it.version = now.Version
		}
	}
	return nil
}

func commitFile(it *item) error {
	x := it.export
	if x.isToS3() && !x.isLarge(it.entry) { // not between makeWay and the upload
		x.pacer.wait(x.ctx, it.Size)
	}
	switch {
	case it.aside != asideNone:
	case x.gaps.holdsBack(it), x.live && it.isHeld():
		if it.aside = asideHeld; x.live {
			return errHeld
		}
	default:
		if err := x.policy.makeWay(it); err != nil {
			return err
		}
	}
	if x.isToS3() {
		return commitObject(it)
	}
	return renameCopy(it)
}

// statDestination returns the file that is in the item's place now, or nil. The listing may be hours old.
func (it *item) statDestination() (*entry, error) {
	return findEntry(it.export.ctx, it.export.dst, it.locate())
}

// findEntry returns nil for a name that is unused, or only a prefix in S3.
func findEntry(ctx context.Context, in source, name string) (*entry, error) {
	e, err := in.stat(ctx, entry{Path: rawString(name)})
	if isMissing(err) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	return &e, nil
}

// hasChanged compares two states of a file, in which nil means absent.
func hasChanged(old, now *entry) bool {
	switch {
	case old == nil || now == nil:
		return old != now
	case old.linked: // replacing another link has changed the ctime
		return now.id != old.id || now.Size != old.Size || now.Mtime != old.Mtime || now.Mode != old.Mode
	default:
		return now.Version != old.Version
	}
}

// isCopyOf goes by size and mtime, of which some file systems keep only the seconds.
func isCopyOf(e, original entry) bool {
	seconds := original.Mtime - original.Mtime%posix.Time(time.Second)
	return e.Size == original.Size && (e.Mtime == original.Mtime || e.Mtime == seconds)
}

func renameCopy(it *item) error {
	if err := cmp.Or(beforePublish.Pass(), it.dir.prepare()); err != nil {
		return err
	}
	if it.aside == asideNone && it.old != nil && it.old.Mode.IsRegular() && it.Mode.IsRegular() {
		if err := keepACL(it); err != nil {
			return fmt.Errorf("keep its ACL: %w", err)
		}
	}
	return it.export.dst.(*tree).fs.Rename(it.copy.upload.temp, it.locate())
}

// keepACL gives a copy the ACL of the file that it replaces. The group bits of that file's mode are the ACL's mask,
// and would otherwise become rights of the owning group.
func keepACL(it *item) error {
	var local filetree.Local
	top, temp := it.export.spec.External, it.copy.upload.temp
	acl, err := local.Getxattr(path.Join(top, it.locate()), posix.XattrACLAccess)
	if errors.Is(err, fs.ErrNotExist) { // removed since the listing
		return nil
	} else if err != nil {
		return ignoreUnsupported(ignoreNoData(err))
	}
	if err := local.Setxattr(path.Join(top, temp), posix.XattrACLAccess, acl, 0); err != nil {
		return err
	}
	return it.export.dst.(*tree).fs.Chmod(temp, it.copy.file.Mode)
}

// commitObject completes the upload of a large object, and makes the whole of a small one.
func commitObject(it *item) error {
	x := it.export
	if err := it.dir.prepare(); err != nil {
		return err
	}
	for {
		if it.copy != nil && string(it.copy.file.As) == it.locate() {
			if err := x.dst.commit(x.ctx, it.copy.file, it.copy.upload, it.copy.ranges); err != errRestart {
				return err
			}
		}
		if it.copy != nil { // an upload can change neither its key nor its metadata
			it.discardCopy()
			x.addBytes(-it.Size, false)
		}
		done := make(chan struct{})
		if it.startCopy(done); !it.await(done) {
			return errInterrupted
		} else if it.err != nil || it.skipped || !x.isLarge(it.entry) {
			return it.err
		}
	}
}
