package publish

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/job/store/s3"
)

// Options say who opens a destination.
type Options struct {
	// Job is the same for all attempts of one job. Open fences the earlier ones that agree in Exclusive, and inherits
	// their staged files.
	Job string
	// Description names a drain's job in the messages of other jobs.
	Description string
	// Exclusive is for a drain. It fences all other drains, sets exact attributes, and wins conflicts.
	Exclusive bool
	// Successor makes an exclusive Open fail with [ErrSuperseded] if another job has had the destination since this
	// one. A predecessor must have opened it, and either not closed it or left it salvageable.
	Successor bool
	// Peers has the job's destinations, as from [store.Location.Address]. A recovery may refuse to open others.
	Peers []string
	// Warn, if set, gets a line about a failure that affects no result. It may be called at any time until Close.
	Warn func(string)
}

// Dest is an open destination. CheckOwner, CheckName, HasMoved, StagingDir and PatchAlignment may be called at any
// time, and the other methods one at a time, except that Announce may overlap with Discard.
type Dest struct {
	comparer comparer

	backend  backend
	location store.Location
	peers    []string // see Options.Peers
	lockFile item
	clock    int64 // see newID

	log  *manifest.Log // see takeLog
	warn func(string)  // see Options.Warn

	recovering sync.Mutex // serializes the recoveries of CheckInner

	recovery  Recovery
	announced bool
	lastKeep  string // the set of the latest commit that had one
	current   *txn   // begun and not released, or nil
}

// Open locks a destination, which it creates if necessary, and recovers the work of those that it fences. It waits for
// none of them. A drain gets [ErrNested] inside the destination of a running one, and must itself run [Dest.Watch].
// A job must open its destinations one after the other, since recovery can span several.
func Open(ctx context.Context, location store.Location, o Options) (*Dest, error) {
	d, err := newDest(ctx, location, access.Create)
	if err != nil {
		return nil, err
	}

	d.peers = o.Peers
	if o.Warn != nil {
		d.warn = o.Warn
	}

	if err := d.openMakingRoom(ctx, o); err != nil {
		d.backend.close()
		return nil, d.wrap(err)
	}
	return d, nil
}

func newDest(ctx context.Context, l store.Location, open func(store.Location) (store.Store, error)) (*Dest, error) {
	d := &Dest{location: l, warn: func(string) {}}
	s, err := open(l)
	if err != nil {
		return nil, d.wrap(err)
	}

	switch s := s.(type) {
	case *s3.Bucket:
		d.backend = &bucket{store: s, copies: make(chan struct{}, parallelism)}
	case *dir.Tree:
		d.backend, err = openTree(ctx, s)
	}
	if err != nil {
		s.Close()
		return nil, d.wrap(err)
	}
	return d, nil
}

func (d *Dest) open(ctx context.Context, o Options) error {
	job := newJobID(o)
	isRival := func(other jobID) bool { return job.excludes(other) || o.Exclusive && other == toolJob }

	items, err := d.listItems(ctx)
	if err != nil {
		return err
	}

	mustFollow := o.Exclusive && o.Successor
	if mustFollow && findOwner(items).job != job {
		// A destination that has been emptied has nothing of another job that could be mixed with this one's files.
		entries, err := d.backend.list(ctx, ".")
		if err != nil {
			return err
		}
		if len(entries) > 0 {
			return d.explainTakeover(ctx, job)
		}
		mustFollow = false
	}

	if err := d.enter(ctx, job); err != nil {
		return err
	}

	// Of two processes that arrive together, at least one sees the other's lock file now, and the greater id wins.
	items, err = d.listItems(ctx)
	if err != nil {
		return err
	}
	items = slices.DeleteFunc(items, func(it item) bool { return it == d.lockFile })

	if owner := findOwner(items); o.Exclusive && owner.id > d.lockFile.id || mustFollow && owner.job != job {
		return errors.Join(d.explainTakeover(ctx, job), d.leave(ctx))
	}

	// This precedes the eviction, so that a job that is refused stops nobody, and one that is stopped can tell by whom.
	if o.Exclusive {
		if err := d.checkAncestors(ctx); err != nil {
			return errors.Join(err, d.leave(context.WithoutCancel(ctx)))
		}
		if previous := findOwner(items).job; previous != "" && previous != job {
			d.recovery.TakenFrom = d.describeJob(ctx, previous)
		}
		d.writeOwner(ctx, o.Description)
	}

	if err := d.evict(ctx, items, isRival); err != nil {
		return err
	}
	if err := d.backend.create(ctx, item{role: roleStaging, job: job}); err != nil {
		return err
	}

	// A drain that is killed may leave a whole checkpoint behind, and never gets to expire any.
	err = d.survey(ctx)
	if err != nil || !o.Exclusive || len(d.recovery.Kept) < 2 && len(d.recovery.Survivors) <= maxSurvivors {
		return err
	}
	if err := d.Expire(ctx, false); err != nil {
		d.warn("cannot remove expired old versions: " + store.DescribeError(err)) // they take only space
	}
	return d.survey(ctx)
}

// findOwner returns the latest lock file of a drain, if there is one.
func findOwner(items []item) (owner item) {
	for _, it := range items {
		if it.role == roleLockFile && it.job.isDrain() && it.id > owner.id {
			owner = it
		}
	}
	return owner
}

// enter must follow a listing, so that the lock file's id is the greatest.
func (d *Dest) enter(ctx context.Context, job jobID) error {
	d.lockFile = item{role: roleLockFile, job: job, id: d.newID()}
	return d.backend.enter(ctx, d.lockFile)
}

func (d *Dest) hasLockFile() bool { return d.lockFile.id != "" }

func (d *Dest) leave(ctx context.Context) error {
	if err := d.backend.discard(ctx, d.lockFile.path()); err != nil {
		return err
	}

	return d.backend.leave(ctx)
}

// listItems returns the entries of the work area, oldest first.
func (d *Dest) listItems(ctx context.Context) ([]item, error) {
	items, err := d.backend.listItems(ctx)
	for _, it := range items {
		d.clock = max(d.clock, parseTime(it.id), parseTime(it.holder))
	}

	slices.SortFunc(items, compareItems)
	return items, err
}

// Error is a failure at a destination.
type Error struct {
	Location store.Location
	Err      error
}

func (e *Error) Error() string { return fmt.Sprintf("%s: %v", e.Location, e.Err) }

func (e *Error) Unwrap() error { return e.Err }

func (d *Dest) wrap(err error) error {
	if err == nil {
		return nil
	}
	if store.IsFull(err) {
		err = &FullError{error: err, Dest: d}
	}
	return &Error{Location: d.location, Err: err}
}

// explain is wrap for an error that may come from having been fenced.
func (d *Dest) explain(ctx context.Context, err error) error {
	if err == nil {
		return nil
	}
	if taken := d.CheckOwner(ctx); errors.Is(taken, ErrSuperseded) {
		return taken
	}
	return d.wrap(err)
}

// Recovery returns what [Open] has done and found.
func (d *Dest) Recovery() Recovery { return d.recovery }

// CheckOwner returns [ErrSuperseded] if another process has fenced this one.
func (d *Dest) CheckOwner(ctx context.Context) error {
	return d.wrap(d.checkLockFile(ctx))
}

func (d *Dest) checkLockFile(ctx context.Context) error {
	err := checkItem(ctx, d.backend, d.lockFile)
	if errors.Is(err, ErrSuperseded) {
		return d.explainTakeover(ctx, d.lockFile.job)
	}
	return err
}

// HasMoved reports whether the destination's path is known to lead no longer to the directory that d has open.
func (d *Dest) HasMoved() bool {
	tr, ok := d.backend.(*tree)
	if !ok {
		return false
	}

	named, err := os.Stat(d.location.String())
	if err != nil {
		return errors.Is(err, os.ErrNotExist)
	}
	opened, err := tr.top.Stat()
	return err == nil && !os.SameFile(named, opened)
}

// CheckName returns why a path cannot be stored, or nil. It does no I/O.
func (d *Dest) CheckName(name string) error {
	if name != "." && !isPublic(name) {
		return errors.New("the path is not within the destination")
	}
	return d.checkLength(name)
}

// PatchAlignment returns the number of bytes of which the bounds of a patch must be multiples, in a file that will have
// the given size. A patch may also end with the file. In a directory, growth that no patch covers is a hole; in S3 it
// makes the base stale.
func (d *Dest) PatchAlignment(size int64) int64 {
	if b, ok := d.backend.(*bucket); ok {
		return b.patchAlignment(size)
	}
	return 1
}

// checkLength is CheckName for a path that may also be in the work area.
func (d *Dest) checkLength(name string) error {
	if b, ok := d.backend.(*bucket); ok {
		return b.checkName(name)
	}

	for part := range strings.SplitSeq(name, "/") {
		if len(part) > syscall.NAME_MAX {
			return syscall.ENAMETOOLONG
		}
	}
	return nil
}

// locate returns the directory of a transaction.
func (d *Dest) locate(it item) string {
	if b, ok := d.backend.(*bucket); ok {
		return b.locate(it)
	}
	return it.path()
}

// StagingDir returns the directory, relative to the top, in which the caller stores the data of its transactions. A
// file must be complete and durable when it gets its name there.
func (d *Dest) StagingDir() string { return d.lockFile.job.stagingDir() }

// RepairStagingDir creates the staging directory again if it has vanished. It is empty between rounds, so a purge of
// empty directories takes it.
func (d *Dest) RepairStagingDir(ctx context.Context) error {
	if _, isTree := d.backend.(*tree); !isTree {
		return nil
	}
	if found, err := d.backend.stat(ctx, d.StagingDir()); found != nil || err != nil {
		return d.wrap(err)
	}

	// A job that takes the destination removes it too.
	if err := d.CheckOwner(ctx); err != nil {
		return err
	}
	return d.explain(ctx, d.backend.create(ctx, item{role: roleStaging, job: d.lockFile.job}))
}

// ListStaged returns the sizes in bytes of the staged files, except for empty ones, which need no staging.
func (d *Dest) ListStaged(ctx context.Context) (map[string]int64, error) {
	sizes, err := listStaged(ctx, d.backend, d.lockFile.job)
	return sizes, d.wrap(err)
}

func listStaged(ctx context.Context, b backend, job jobID) (map[string]int64, error) {
	entries, err := b.list(ctx, job.stagingDir())
	sizes := make(map[string]int64, len(entries))
	for _, e := range entries {
		if e.Mode.IsRegular() && e.Size > 0 && !store.IsTemp(e.Path) {
			sizes[e.Name()] = e.Size
		}
	}
	return sizes, err
}

// Discard removes staged files, if they exist. A commit that succeeds removes those that it has used.
func (d *Dest) Discard(ctx context.Context, names []string) error {
	if len(names) == 0 {
		return nil
	}
	if d.isPending() {
		return d.wrap(errPending)
	}

	// A successor uses the same directory.
	if err := d.CheckOwner(ctx); err != nil {
		return err
	}
	return d.wrap(discardStaged(ctx, d.backend, d.lockFile.job, names))
}

func discardStaged(ctx context.Context, b backend, job jobID, names []string) error {
	paths := make([]string, len(names))
	for i, name := range names {
		if !isFlat(name) {
			return fmt.Errorf("%q is not the name of a staged file", name)
		}
		paths[i] = job.stagingDir() + "/" + name
	}
	return b.discard(ctx, paths...)
}

func (d *Dest) isPending() bool { return d.current != nil && d.current.committed }

// Close gives up the destination, and removes the work area unless something is kept there. The lock file and the
// staged files remain for a successor or a recovery if salvageable is set, a commit is pending or an announcement
// stands.
func (d *Dest) Close(ctx context.Context, salvageable bool) error {
	defer d.backend.close()

	if d.isPending() {
		return nil
	}
	if err := d.abortLeftover(ctx); err != nil {
		return d.wrap(err)
	}

	err := d.CheckOwner(ctx)
	if salvageable || d.announced || errors.Is(err, ErrSuperseded) {
		return nil
	}
	if err != nil {
		return err
	}

	if err := d.clearJob(ctx, d.lockFile.job); err != nil {
		return d.wrap(err)
	}

	// After a takeover, the other job may have yet to read the name of this one.
	if d.lockFile.job.isDrain() && d.recovery.TakenFrom == "" {
		_ = d.backend.discard(ctx, ownerFile)
	}
	return d.wrap(d.leave(ctx))
}

// clearJob removes the staged files and the garbage of a job that has ended.
func (d *Dest) clearJob(ctx context.Context, job jobID) error {
	items, err := d.listItems(ctx)
	if err != nil {
		return err
	}
	if err := checkItem(ctx, d.backend, d.lockFile); err != nil {
		return err
	}

	for _, it := range items {
		if it.job == job && !it.foreign && (it.role == roleStaging || it.holder == holderNone) {
			_ = d.backend.destroy(ctx, it) // a worker or reader may still have a file open, which is no reason to fail
		}
	}
	return ctx.Err()
}
