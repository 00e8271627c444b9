package dir

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"slices"

	"github.com/benchfs/benchfs/internal/job/store"
)

// unlockLog lists the entries whose modes [Tree.Unlock] has changed, as they were before. It has a line of JSON for
// each.
const unlockLog = store.WorkDir + "/unlocked"

// addReadAccess returns the mode with which its owner can read a file, or list and enter a directory.
func addReadAccess(mode fs.FileMode) fs.FileMode {
	switch {
	case mode.IsDir():
		return mode | 0o500
	case mode.IsRegular():
		return mode | 0o400
	}
	return mode
}

// Unlock makes a file or directory of this user readable until [Tree.Relock], if its mode denies that. A drain stores
// exact modes, and without root there is no other way to read such an entry. The tree must have no options, and
// [store.WorkDir] must exist.
func (t *Tree) Unlock(e store.Entry) error {
	unlocked := addReadAccess(e.Mode)
	if unlocked == e.Mode || e.Inode.UID != os.Geteuid() {
		return nil
	}

	// The old mode must be durable before it changes. After a kill, the next job would otherwise take the new mode for
	// the one that was drained.
	if err := t.logUnlock(e); err != nil {
		return fmt.Errorf("note its mode in %s: %s", unlockLog, store.DescribeError(err))
	}
	return t.fs.Chmod(t.Join(e.Path), unlocked)
}

func (t *Tree) logUnlock(e store.Entry) error {
	line, err := json.Marshal(e)
	if err != nil {
		return err
	}

	t.unlocking.Lock()
	defer t.unlocking.Unlock()
	f, err := t.open(t.Join(unlockLog), os.O_WRONLY|os.O_CREATE|os.O_APPEND)
	if err != nil {
		return err
	}
	defer f.Close()

	// The newline comes first, so that a line which a full disk has cut short does not spoil the next.
	if _, err := f.Write(append([]byte{'\n'}, line...)); err != nil {
		return err
	}
	if err := f.Sync(); err != nil {
		return err
	}
	return t.FinishDir(store.NewImpliedDir(store.WorkDir))
}

// Relock restores the modes that [Tree.Unlock] has changed, also in a process that was killed. It may itself be
// interrupted and repeated.
func (t *Tree) Relock() error {
	ctx := context.Background() // it also runs after cancellation
	log, err := t.Stat(ctx, unlockLog)
	if store.IsMissing(err) || store.IsDenied(err) {
		return nil
	}
	if err != nil {
		return err
	}

	// Another user's log must not change the modes of this user's files.
	if !log.Mode.IsRegular() || !log.IsPrivate() {
		return nil
	}
	text, err := store.ReadAll(ctx, t, unlockLog)
	if err != nil {
		return err
	}

	// A directory was unlocked before its entries, and must stay so until they are done.
	for _, line := range slices.Backward(bytes.Split(text, []byte{'\n'})) {
		var old store.Entry
		if json.Unmarshal(line, &old) != nil {
			continue // no chmod has followed an incomplete line
		}
		if err := t.relockEntry(ctx, old); err != nil {
			return err
		}
	}

	if err := t.fs.Remove(t.Join(unlockLog)); !store.IsMissing(err) {
		return err
	}
	return nil
}

func (t *Tree) relockEntry(ctx context.Context, old store.Entry) error {
	now, err := t.Stat(ctx, old.Path)
	switch {
	case store.IsMissing(err), store.IsDenied(err):
		// An interrupted call has dealt with it, and then with its directory.
		return nil
	case err != nil:
		return err
	case now.Mode == old.Mode, now.Mode != addReadAccess(old.Mode): // the owner's own chmod stays
		return nil
	}
	return t.fs.Chmod(t.Join(old.Path), old.Mode)
}
