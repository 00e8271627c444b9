package oldstage

import (
	"context"
	"errors"
	"io/fs"
	"math/rand/v2"
	"os"
	"path"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/failpoint"
)

// A drain moves, replaces and removes whole directories. Where the destination cannot do that in one step, it leaves
// these traces, from which [repair] completes or undoes the operation.
const (
	// guardName is the object that marks a prefix as partial. It lists the drain's names below that, in JSON.
	guardName = ".benchfs-partial"
	// previousSuffix ends the name of an entry that is valid for as long as its successor is not.
	previousSuffix = ".benchfs-previous"
)

var (
	beforeRemove    = failpoint.New("stage.remove.before")
	beforeCarryOver = failpoint.New("stage.carryover.before")
	failExchange    = failpoint.New("stage.exchange.unsupported")
)

func previousPath(name string) string {
	return path.Join(path.Dir(name), "."+path.Base(name)+previousSuffix)
}

func (t *tree) removeFile(_ context.Context, name string) error {
	if err := beforeRemove.Pass(); err != nil {
		return err
	} else if err := t.fs.Remove(name); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

func (t *tree) saveFile(_ context.Context, e entry, to string) error {
	if t.fs.(confinedFS).Link(e.path(), to) == nil { // then a marker is never absent
		return nil
	}
	return t.fs.Rename(e.path(), to)
}

func (t *tree) moveDir(_ context.Context, from, to string) error { return t.fs.Rename(from, to) }

func (t *tree) removeDir(_ context.Context, name string) error {
	root, temp := t.fs.(confinedFS).Root, newTempPath(name, entry{})
	if err := root.Rename(name, temp); err != nil {
		return err
	} else if err := beforeRemove.Pass(); err != nil {
		return err
	} else if err := root.RemoveAll(temp); !errors.Is(err, fs.ErrPermission) {
		return err
	}
	_ = fs.WalkDir(root.FS(), temp, func(name string, e fs.DirEntry, _ error) error {
		if e != nil && e.IsDir() { // the job has made its checkpoint read-only
			_ = root.Chmod(name, 0o700)
		}
		return nil
	})
	return root.RemoveAll(temp)
}

// swapDirs exchanges two siblings. After an error, from is unchanged or gone.
func (t *tree) swapDirs(from, to string) error {
	parent, err := t.fs.(confinedFS).Root.OpenFile(path.Dir(to), os.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		return err
	}
	defer parent.Close()
	fd := int(parent.Fd())
	if failExchange.Pass() == nil &&
		unix.Renameat2(fd, path.Base(from), fd, path.Base(to), unix.RENAME_EXCHANGE) == nil {
		return nil
	} else if err := t.fs.Rename(to, previousPath(to)); err != nil { // NFS and Lustre cannot exchange
		return err
	} else if err := t.fs.Rename(from, to); err != nil {
		return err
	}
	return t.fs.Rename(previousPath(to), from)
}

func (t *tree) recoverPrevious(_ context.Context, previous entry, name string, state dirState) error {
	if state == dirAbsent {
		return t.fs.Rename(previous.path(), name)
	}
	return t.fs.Rename(previous.path(), conflictDir(name, rand.Uint32())) // it may still have foreign entries
}
