package publish

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/job/store"
)

// backend is a [tree] or a [bucket]. Paths are relative to the top.
type backend interface {
	workArea
	stepper

	// stat returns nil if there is no such entry. In S3 it finds no directories.
	stat(ctx context.Context, name string) (*entry, error)
	// statDir returns a directory, or else the file that is in its way, or nil.
	statDir(ctx context.Context, name string) (*entry, error)
	// list returns nothing if the directory is missing.
	list(ctx context.Context, dir string) ([]store.Entry, error)
	// duplicate gives a path in the staging directory the contents of a regular file.
	duplicate(ctx context.Context, from *entry, to string) error
	checkName(name string) error
	patchAlignment(size int64) int64
	close()
}

// workArea stores the state of the protocol. It is not an error to read or remove what is missing.
type workArea interface {
	// enter creates a lock file, and the work area if necessary. leave removes the work area if it is unused.
	enter(ctx context.Context, lockFile item) error
	leave(ctx context.Context) error
	listItems(ctx context.Context) ([]item, error)
	// has reports whether a lock file or transaction exists, bypassing caches.
	has(ctx context.Context, it item) (bool, error)
	// create makes a staging directory, which may exist, or a transaction.
	create(ctx context.Context, it item) error
	// handOver durably changes the holder of a transaction. It returns ErrSuperseded if another process was first.
	handOver(ctx context.Context, from item, holder string) error
	// locate returns the directory of a transaction.
	locate(it item) string
	// destroy removes a staging directory, or a transaction without a holder.
	destroy(ctx context.Context, it item) error

	read(ctx context.Context, name string) ([]byte, error)
	// write is atomic and durable. So is discard, for each of the names, which are in one directory.
	write(ctx context.Context, name string, data []byte) error
	discard(ctx context.Context, names ...string) error
}

// stepper has the parts of a transaction that differ between back ends. All that follow prepare can be repeated.
// Those that take what was found at a path return errRaced if they notice that it has changed since.
type stepper interface {
	// enterDirs makes directories searchable for prepare. leaveDirs reverses that, and rollBack all that prepare has
	// done outside the transaction's directory.
	enterDirs(ctx context.Context, t *txn, dirs []dirStep) error
	leaveDirs(ctx context.Context, t *txn) error
	rollBack(ctx context.Context, t *txn) error
	// prepare fills the slots durably, and completes the record.
	prepare(ctx context.Context, t *txn, p *plan) error

	// start makes directories writable, and applies the patches.
	start(ctx context.Context, t *txn) error
	// makeDir reports whether the new directory has come with all its contents.
	makeDir(ctx context.Context, t *txn, d *dirStep, name string) (whole bool, err error)
	// isInstalled reports whether step i has already installed its file.
	isInstalled(ctx context.Context, t *txn, i int, found *entry) (bool, error)
	// hasContents reports whether found is known to have the bytes that step i installs.
	hasContents(ctx context.Context, t *txn, i int, found *entry) bool
	install(ctx context.Context, t *txn, i int, name string, found *entry) error
	remove(ctx context.Context, t *txn, i int, found *entry) error
	// removeDir returns errNotEmpty unless the directory is empty or missing.
	removeDir(ctx context.Context, t *txn, name string) error
	// move gives a file or directory of the owner a name that must be unused.
	move(ctx context.Context, t *txn, found *entry, to string) error
	// settle deals with what the steps have left over, before the transaction's directory is deleted or trimmed.
	settle(ctx context.Context, t *txn) error
	// finishDir sets the attributes of a directory, and makes its entries durable.
	finishDir(ctx context.Context, t *txn, d *dirStep, name string) error
	// countOrdered returns how many names are worth installing one at a time, for the sake of their order.
	countOrdered() int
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

	links     uint64            // in a directory
	allocated int64             // in a directory, in bytes
	header    map[string]string // in S3: what a copy must preserve
}

type inodeID struct{ dev, ino uint64 }

func (e *entry) id() inodeID { return inodeID{e.Inode.Dev, uint64(e.Inode.Ino)} }

func (e *entry) isSameFile(other *entry) bool { return other != nil && e.id() == other.id() }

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
	var next atomic.Int64
	var first atomic.Pointer[error]
	var workers sync.WaitGroup

	work := func() {
		for i := next.Add(1) - 1; i < int64(n) && first.Load() == nil; i = next.Add(1) - 1 {
			err := ctx.Err()
			if err == nil {
				err = f(int(i))
			}
			if err != nil {
				first.CompareAndSwap(nil, &err)
			}
		}
	}

	for range min(n, parallelism) - 1 {
		workers.Go(work)
	}
	work()
	workers.Wait()

	if err := first.Load(); err != nil {
		return *err
	}
	return nil
}
