package publish

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/job/store"
)

func (tr *tree) statDir(ctx context.Context, name string) (*entry, error) { return tr.stat(ctx, name) }

func (tr *tree) list(ctx context.Context, dir string) ([]store.Entry, error) {
	names, err := tr.readNames(dir)
	if err != nil {
		return nil, err
	}

	entries := make([]store.Entry, len(names))
	err = forEach(ctx, len(names), func(i int) error {
		e, err := tr.stat(ctx, path.Join(dir, names[i]))
		if e != nil {
			entries[i] = e.Entry
		}
		return err
	})
	return slices.DeleteFunc(entries, func(e store.Entry) bool { return e.Path == "" }), err
}

// createInArea calls create once the work area exists. create must add an entry to it, which then keeps it in place.
func (tr *tree) createInArea(ctx context.Context, create func() error) error {
	// The last job to leave may remove the area at any time, and another user's job may have created it without having
	// set its mode yet. Both take one system call, for which these attempts allow about a second.
	const attempts = 10
	delay := backoff.Exponential{Min: time.Millisecond, Max: time.Second}

	for i := 0; ; i++ {
		if err := tr.createArea(ctx); err != nil && !isGone(err) {
			return err
		}

		err := create()
		if !isGone(err) && !store.IsDenied(err) || i == attempts || !delay.Wait(ctx) {
			return err
		}
	}
}

func (tr *tree) enter(ctx context.Context, lockFile item) error {
	if err := tr.createInArea(ctx, func() error { return tr.createFile(lockFile.path(), nil) }); err != nil {
		return err
	}

	// NFS may map this user to another.
	e, err := tr.stat(ctx, lockFile.path())
	if err != nil {
		return err
	}
	if e != nil {
		tr.uid = e.Inode.UID
	}

	if err := tr.writeTag(); err != nil {
		return err
	}
	if err := tr.syncDir(store.WorkDir); err != nil {
		return err
	}
	return tr.syncDir(".")
}

// isGone also recognizes a directory that another NFS client has removed.
func isGone(err error) bool { return store.IsMissing(err) || errors.Is(err, unix.ESTALE) }

func (tr *tree) createArea(ctx context.Context) error {
	area, err := tr.stat(ctx, store.WorkDir)
	if err != nil || area.isDir() {
		return err
	}
	if area != nil {
		return fmt.Errorf("%s is not a directory; BenchFS needs that name, so rename it", store.WorkDir)
	}

	return tr.changeTop(ctx, func(top *entry) error {
		if err := tr.mkdir(store.WorkDir, top.Mode|0o700); err != nil {
			return ignoreExisting(err)
		}

		return tr.shareArea(ctx, top)
	})
}

func ignoreExisting(err error) error {
	if errors.Is(err, fs.ErrExist) {
		return nil
	}
	return err
}

// changeTop lets change add or remove the work area, and preserves the attributes of the top, which are a drain's.
func (tr *tree) changeTop(ctx context.Context, change func(top *entry) error) error {
	before, err := tr.statExisting(ctx, ".")
	if err != nil {
		return err
	}
	if err := tr.setAttrs(before, before.Mode|0o700, before.Mtime); err != nil {
		return err
	}

	changeErr := change(before)
	after, err := tr.statExisting(ctx, ".")
	if err != nil {
		return err
	}

	// The time is set even if it looks right; see finishDir.
	return errors.Join(changeErr, tr.setMtime(".", before.Mtime), tr.setAttrs(after, before.Mode, after.Mtime))
}

func (tr *tree) writeTag() error {
	return ignoreExisting(tr.createFile(store.WorkDirTag, func(f *os.File) error {
		_ = tr.writeAt(f, []byte(areaNotice), 0) // only the name matters, and a full disk must not prevent a recovery
		return ignoreMissing(tr.chmod(store.WorkDirTag, 0o644))
	}))
}

func (tr *tree) leave(ctx context.Context) error {
	names, err := tr.readNames(store.WorkDir)
	if err != nil || slices.ContainsFunc(names, func(name string) bool { return name != path.Base(store.WorkDirTag) }) {
		return err
	}

	err = ignoreMissing(tr.unlink(store.WorkDirTag))
	if err == nil {
		err = tr.changeTop(ctx, func(*entry) error { return tr.rmdir(store.WorkDir) })
	}

	switch {
	case err == nil:
		return tr.syncDir(".")
	case errors.Is(err, fs.ErrExist), store.IsDenied(err):
		// Another job has just entered, or the area is another user's in a sticky directory.
		err = tr.writeTag()
	}

	if isGone(err) {
		return nil
	}
	return err
}

func (tr *tree) listItems(ctx context.Context) ([]item, error) {
	names, err := tr.readNames(store.WorkDir)
	if err != nil {
		return nil, err
	}

	var items []item
	for _, name := range names {
		it, ok := parseItem(name)
		if !ok {
			continue
		}

		if it.holder == dataSuffix {
			if err := checkCopied(ctx, tr, it); err != nil {
				return nil, err
			}
			continue
		}

		// A transaction that has been renamed since the listing stays in it, so that the caller looks again.
		e, err := tr.stat(ctx, it.path())
		if err != nil && !isGone(err) {
			return nil, err
		}

		if it.role == roleTransaction && e != nil && e.Mode.IsRegular() {
			continue // the token of such a copy
		}

		it.foreign = e != nil && (e.Inode.UID != tr.uid || e.IsSymlink())
		items = append(items, it)
	}
	return items, nil
}

func (tr *tree) has(ctx context.Context, it item) (bool, error) {
	// An NFS client revalidates a directory when it is opened, and then drops the names that it has cached.
	area, err := tr.open(store.WorkDir, unix.O_DIRECTORY)
	var e *entry
	if err == nil {
		defer area.Close()
		e, err = tr.stat(ctx, it.path())
	}

	if isGone(err) {
		return false, nil
	}
	return e != nil, err
}

func (tr *tree) create(ctx context.Context, it item) error {
	if err := ignoreExisting(tr.mkdir(it.dir(), 0o700)); err != nil {
		return err
	}

	e, err := tr.statExisting(ctx, it.dir())
	if err != nil {
		return err
	}
	if !e.isDir() || e.Inode.UID != tr.uid {
		return fmt.Errorf("%s is not a directory of this user; remove it", it.dir())
	}
	return tr.syncDir(store.WorkDir)
}

func (tr *tree) handOver(_ context.Context, from item, holder string) error {
	to := from.heldBy(holder)
	err := tr.rename(from.path(), to.path())
	if isGone(err) {
		return ErrSuperseded
	}
	if err != nil {
		return err
	}

	// The previous holder may have died before it synced the record, on which the new one is about to act.
	if to.isOpen() {
		if err := ignoreMissing(tr.syncDir(to.path())); err != nil {
			return err
		}
	}
	return tr.syncDir(store.WorkDir)
}

func (tr *tree) destroy(ctx context.Context, it item) error {
	if it.role == roleStaging {
		if err := tr.removeAll(ctx, it.job.announcement()+tempSuffix); err != nil {
			return err
		}
	}

	if it.role == roleSurvivors {
		return tr.changeTop(ctx, func(*entry) error { return tr.removeAll(ctx, it.dir()) })
	}
	return tr.removeAll(ctx, it.dir())
}

const tempSuffix = "~"

func (tr *tree) write(_ context.Context, name string, data []byte) error {
	if err := tr.replace(name, func(temp string) error { return tr.createNode(temp, 0, data) }); err != nil {
		return err
	}

	return tr.syncDir(path.Dir(name))
}

// replace gives a file of the work area its name once create has completed it under another.
func (tr *tree) replace(name string, create func(temp string) error) error {
	temp := name + tempSuffix
	err := create(temp)
	if errors.Is(err, fs.ErrExist) && tr.unlink(temp) == nil {
		err = create(temp)
	}

	if err != nil {
		_ = tr.unlink(temp) // only to free its space
		return err
	}
	return tr.rename(temp, name)
}

func (tr *tree) discard(ctx context.Context, names ...string) error {
	if len(names) == 0 {
		return nil
	}

	if err := forEach(ctx, len(names), func(i int) error { return tr.removeAll(ctx, names[i]) }); err != nil {
		return err
	}
	return ignoreMissing(tr.syncDir(path.Dir(names[0])))
}
