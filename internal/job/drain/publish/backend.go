package publish

import (
	"context"
	"errors"
	"io"
	"math"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// backend is a [tree] or a [bucket]. Paths are relative to the top. What only a file system has, such as permissions
// and patches in place, is not part of it; see txn.tree.
type backend interface {
	storage
	workArea
	stepper
}

// storage reads and writes files, and knows nothing of the protocol.
type storage interface {
	// stat returns nil if there is no such entry. In S3 it finds no directories.
	stat(ctx context.Context, name string) (*entry, error)
	// statDir returns a directory, or else the file that is in its way, or nil.
	statDir(ctx context.Context, name string) (*entry, error)
	// list returns nothing if the directory is missing.
	list(ctx context.Context, dir string) ([]store.Entry, error)
	// openRange reads length bytes of a regular file from off on, or all of it if length is wholeFile.
	openRange(ctx context.Context, name string, off, length int64) (io.ReadCloser, error)
	// write is atomic and durable. So is discard, for each of the names, which are in one directory and may be missing.
	write(ctx context.Context, name string, data []byte) error
	discard(ctx context.Context, names ...string) error
	close()
}

const wholeFile = math.MaxInt64

// readFile returns nothing if the file is missing.
func readFile(ctx context.Context, s storage, name string) ([]byte, error) {
	r, err := s.openRange(ctx, name, 0, wholeFile)
	if err != nil {
		return nil, ignoreMissing(err)
	}
	defer r.Close()

	return io.ReadAll(r)
}

// duplication is a file to be linked or copied.
type duplication struct {
	from     *entry
	to       string
	mustCopy bool   // a change in place of the original must not reach it
	version  string // of the result; it stays None if the original has changed or cannot be read
}

// workArea stores the state of the protocol.
type workArea interface {
	// enter creates a lock file, and the work area if necessary. leave removes the work area if it is unused.
	enter(ctx context.Context, lockFile item) error
	leave(ctx context.Context) error
	listItems(ctx context.Context) ([]item, error)
	// has reports whether a lock file or transaction exists, bypassing caches.
	has(ctx context.Context, it item) (bool, error)
	// create makes a transaction, or the directory of another item, which may exist.
	create(ctx context.Context, it item) error
	// handOver durably changes the holder of a transaction. It returns ErrSuperseded if another process was first.
	handOver(ctx context.Context, from item, holder string) error
	// destroy removes a transaction without a holder, or the directory of another item.
	destroy(ctx context.Context, it item) error
}

// stepper has the parts of a transaction that differ between back ends. All that follow prepare can be repeated.
// Those that take what was found at a path return errRaced if they notice that it has changed since.
type stepper interface {
	// prepare fills the slots durably, and completes the record.
	prepare(ctx context.Context, t *txn, p *plan) error
	// rollBack reverses what prepare has done outside the transaction's directory.
	rollBack(ctx context.Context, t *txn) error
	// duplicate gives files second names or copies, durably. t is nil if those are in the staging directory.
	duplicate(ctx context.Context, t *txn, files []*duplication) error
	// install gives the file of step i a name, unless that has been done. It calls txn.makeWay before it replaces what
	// it has found there.
	install(ctx context.Context, t *txn, i int, name string, found *entry) error
	// remove takes a file or a directory. It returns errNotEmpty unless the latter is empty or missing.
	remove(ctx context.Context, t *txn, found *entry) error
	// move gives a file or directory of the owner a name that must be unused.
	move(ctx context.Context, t *txn, found *entry, to string) error
	// finishDir sets the attributes of a directory, and makes its entries durable.
	finishDir(ctx context.Context, t *txn, d *dirStep, name string) error
}

var (
	errRaced    = errors.New("another process keeps changing it")
	errNotEmpty = errors.New("the directory is not empty")
	errBaseLost = errors.New("the file to be patched has changed")
)

// entry is what a back end has found at a path.
type entry struct {
	store.Entry
	version string // the stable one

	// written is when the contents of a file were written. That is its mtime, but no later than the time at which the
	// storage got the file. An mtime in the future would otherwise make the file newer than all results to come.
	written posix.Time

	links     uint64            // in a directory
	allocated int64             // in a directory, in bytes
	header    map[string]string // in S3: what a copy must preserve
}

type inodeID struct{ dev, ino uint64 }

func (e *entry) id() inodeID { return inodeID{e.Inode.Dev, uint64(e.Inode.Ino)} }

func (e *entry) isSameFile(other *entry) bool {
	return other != nil && e.Inode.Ino != 0 && e.id() == other.id()
}

func (e *entry) isDir() bool { return e != nil && e.Mode.IsDir() }

func (e *entry) isFile() bool { return e != nil && !e.Mode.IsDir() }

func (e *entry) hasVersion(version string) bool {
	return e.isFile() && (version == e.version || version == e.Version)
}

func (e *entry) attrs() attrs { return attrs{Mode: e.Mode, Mtime: e.Mtime, Size: e.Size} }

// parallelism hides the round trips to a file server or S3. Each operation takes up to three descriptors, so this
// uses a tenth of a login's 1,024. Tests lower it to get a repeatable order.
var parallelism = 32

// forEach calls f for 0 to n-1 in parallel, until one fails. It does not cancel the calls in progress, since a
// canceled request could take effect after forEach has returned.
func forEach(ctx context.Context, n int, f func(i int) error) error {
	group, running := errgroup.WithContext(ctx)
	group.SetLimit(parallelism)
	for i := 0; i < n && running.Err() == nil; i++ {
		group.Go(func() error {
			if running.Err() != nil {
				return nil // Go has waited for the call that failed
			}
			return f(i)
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	return ctx.Err()
}
