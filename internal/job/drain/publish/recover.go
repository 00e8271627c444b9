package publish

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
)

// Recovery tells what has been recovered at a destination, and what is stored there beside the results.
type Recovery struct {
	NoWorkArea    bool       // [Recover] has found none, or an empty one
	TakenFrom     string     // describes the job whose lock file [Open] has removed, or is ""
	RolledForward bool       // an interrupted commit has been completed
	Conflicts     []Conflict // of that commit
	Saved         []string   // those of Survivors that have just been created
	Survivors     []string   // all directories of survivors, which are in the top
	Kept          []Kept     // the sets, oldest first
	Warnings      []string   // of [Recover], about removals to make room, and about other destinations
	Unfinished    int        // other jobs that are publishing there, or were killed while they did
}

// Recover completes this user's interrupted commits, and saves what interrupted last rounds had copied as survivors.
// It cannot tell whether a job is alive. So it leaves lock files and staged files alone, and fences only a job that is
// between its record and the end of that commit. peers is like [Options.Peers].
func Recover(ctx context.Context, location store.Location, peers ...string) (Recovery, error) {
	d, items, err := attach(ctx, location)
	if d == nil {
		return Recovery{NoWorkArea: err == nil}, err
	}

	d.peers = peers
	d.collectWarnings()
	err = d.wrap(d.recoverAll(ctx, items))
	return d.recovery, errors.Join(err, d.Close(ctx, false))
}

// collectWarnings sends the warnings of d to [Recovery.Warnings].
func (d *Dest) collectWarnings() {
	var mu sync.Mutex
	d.warn = func(line string) {
		mu.Lock()
		defer mu.Unlock()
		d.recovery.Warnings = append(d.recovery.Warnings, line)
	}
}

// relayRecovery passes on what the recovery of another destination has removed or renamed. No later job or command
// could name that, since it would find nothing to recover there.
func (d *Dest) relayRecovery(address string, r Recovery) {
	for _, line := range r.Warnings {
		d.warn(address + ": " + line)
	}
	for _, c := range r.Conflicts {
		text := "conflict: " + filetree.Quote(store.JoinAddress(address, c.Path)) +
			" was changed both in an earlier job and at the destination"
		if c.SavedAs != "" {
			text += "; the other version is saved as " + filetree.Quote(store.JoinAddress(address, c.SavedAs))
		}
		d.warn(text)
	}
}

// ListEnclosing returns the locations above this one whose work areas are known to be in use, nearest first. [Recover]
// does not complete their commits, although those may change files below location. With an error, it still returns
// those that it has found.
func ListEnclosing(ctx context.Context, location store.Location) (enclosing []store.Location, failures error) {
	for _, ancestor := range listAncestors(location) {
		inUse, err := searchArea(ctx, ancestor, func(*Dest, item) (bool, error) { return true, nil })
		failures = errors.Join(failures, err)
		if inUse {
			enclosing = append(enclosing, ancestor)
		}
	}
	return enclosing, failures
}

// IsPending reports whether a location is known to have a commit that is recorded but not complete, so that it may show
// a mix of two states. It changes nothing, and cannot see the commits of other users of a directory.
func IsPending(ctx context.Context, location store.Location) (bool, error) {
	return searchArea(ctx, location, func(d *Dest, it item) (bool, error) {
		if !it.isOpen() {
			return false, nil
		}
		return isPendingIn(ctx, d.backend, d.locate(it))
	})
}

// searchArea reports whether an item in the work area of a location matches.
func searchArea(ctx context.Context, location store.Location, match func(*Dest, item) (bool, error)) (bool, error) {
	d, err := newDest(ctx, location, access.Open)
	if err != nil {
		return false, ignoreHidden(err)
	}
	defer d.backend.close()

	items, err := d.listItems(ctx)
	if err != nil {
		return false, d.wrap(ignoreHidden(err))
	}
	for _, it := range items {
		if found, err := match(d, it); found || ignoreHidden(err) != nil {
			return found, d.wrap(err)
		}
	}
	return false, nil
}

// ignoreHidden passes over what is gone or closed to this user, who needs no rights in the work areas of others.
func ignoreHidden(err error) error {
	if isGone(err) || store.IsDenied(err) {
		return nil
	}
	return err
}

// attach opens a destination without fencing any job, and lists its work area. It returns nil if that is empty.
func attach(ctx context.Context, location store.Location) (*Dest, []item, error) {
	d, err := newDest(ctx, location, access.Open)
	if err != nil {
		return nil, nil, err
	}

	// The first listing keeps a command from creating a work area where there is nothing to do.
	items, err := d.listItems(ctx)
	if err == nil && len(items) > 0 {
		err = d.enter(ctx, toolJob)
	}
	if err == nil && len(items) > 0 {
		items, err = d.listItems(ctx) // only the lock file tells which user this is to the file system
	}

	if err != nil || len(items) == 0 {
		d.backend.close()
		return nil, nil, d.wrap(err)
	}
	return d, items, nil
}

func (d *Dest) recoverAll(ctx context.Context, items []item) error {
	// An earlier recovery or undo may have been killed too. Only those are fenced; a job may still be running.
	if err := d.evict(ctx, items, func(job jobID) bool { return job == toolJob }); err != nil {
		return err
	}

	for _, it := range items {
		if err := d.recoverIfCommitted(ctx, it); err != nil {
			return err
		}
	}

	for _, it := range items {
		// This follows the commits, which withdraw their announcements. Otherwise published files would be saved again
		// as survivors.
		if it.role == roleAnnouncement && !it.foreign {
			if err := d.saveAnnounced(ctx, it.job); err != nil {
				return err
			}
		}
	}
	return d.survey(ctx)
}

func (d *Dest) recoverIfCommitted(ctx context.Context, it item) error {
	if it.foreign && !it.job.isDrain() {
		return nil
	}
	if it.foreign || !it.isOpen() {
		return d.recoverItem(ctx, it)
	}

	// Seizing the transaction would stop a live job. That is only justified if the destination may show a mix.
	t := newTxn(d, it)
	found, err := t.stat(ctx, t.join(recordFile))
	if err != nil {
		return err
	}
	if found == nil && t.tree == nil {
		return nil
	}
	if found == nil {
		return t.rollBack(ctx, t) // if its job is alive, that prepare fails at worst, and is repeated
	}
	return d.recoverItem(ctx, it)
}

// evict fences the earlier processes of some jobs, and completes or aborts their work. items must have been listed
// after d got its lock file.
func (d *Dest) evict(ctx context.Context, items []item, selects func(jobID) bool) error {
	if err := d.removeLockFiles(ctx, items, selects); err != nil {
		return err
	}

	// No transaction that begins after this listing passes the check of its lock file. The check of ours rules out that
	// this process was paused, and has listed the transactions of a later owner.
	items, err := d.listItems(ctx)
	if err != nil {
		return err
	}
	if err := checkItem(ctx, d.backend, d.lockFile); err != nil {
		return err
	}
	items = slices.DeleteFunc(items, func(it item) bool { return !selects(it.job) })

	// A killed restore may have left files unlocked. Their modes go back before any step takes them for the real ones.
	if tr, ok := d.backend.(*tree); ok && selects(toolJob) {
		if err := tr.store.Relock(); err != nil {
			return err
		}
	}

	for _, it := range items {
		if err := d.recoverItem(ctx, it); err != nil {
			return err
		}
	}

	// Staged files go last, since the transactions above and the survivors read them. This job inherits its own.
	cleared := map[jobID]bool{d.lockFile.job: true}
	for _, it := range items {
		if it.foreign || cleared[it.job] || it.role != roleStaging && it.role != roleAnnouncement {
			continue
		}
		cleared[it.job] = true

		if err := d.saveAnnounced(ctx, it.job); err != nil {
			return err
		}
		if err := d.clearJob(ctx, it.job); err != nil {
			return err
		}
	}
	return nil
}

// removeLockFiles removes the oldest first. Otherwise a crash could leave the lock file of a job that is not the
// latest, and its successor would be admitted. The questions to those jobs go too.
func (d *Dest) removeLockFiles(ctx context.Context, items []item, selects func(jobID) bool) error {
	for _, it := range items {
		if (it.role == roleLockFile || it.role == roleQuestion) && it.id < d.lockFile.id && selects(it.job) {
			if err := d.backend.discard(ctx, it.path()); err != nil {
				return err
			}
		}
	}
	return nil
}

// recoverItem ends a transaction, together with those of the same commit at other destinations.
func (d *Dest) recoverItem(ctx context.Context, it item) error {
	switch {
	case it.holder == holderNone && !it.foreign:
		_ = d.backend.destroy(ctx, it) // it is only garbage
		return nil
	case !it.isOpen():
		return nil
	case it.foreign:
		// That user could have written any record, to be applied with this user's rights.
		return fmt.Errorf("%s is another user's unfinished commit; that user must run 'benchfs drain recover', "+
			"and remove it if it remains", it.path())
	}

	t, err := d.seize(ctx, it.id)
	if t == nil {
		return err
	}
	if err := d.checkPeers(t); err != nil {
		return err
	}

	// The group keeps the order of the commit, so that an abort removes the deciding record first. A peer without the
	// transaction has finished or aborted it. One that cannot be reached may hold the decision, and so is an error.
	g := group{t}
	for i, p := range t.Peers {
		if p.ID == t.item.id {
			continue
		}

		other, err := seizePeer(ctx, p)
		if err != nil {
			return fmt.Errorf("recover another destination of the same commit: %w", err)
		}
		if other == nil {
			continue
		}

		other.dest.warn = func(line string) { d.warn(p.Location + ": " + line) }
		defer other.dest.Close(ctx, false)
		g = slices.Insert(g, min(i, len(g)), other)
	}

	// All are fenced now, so the first cannot get a record any more.
	if !slices.ContainsFunc(g, func(t *txn) bool { return t.committed }) {
		return g.abort(ctx)
	}

	if _, err := g.publish(ctx); errors.Is(err, errUndoCanceled) {
		d.warn("an interrupted 'benchfs drain undo' has been canceled for lack of space; it has changed nothing")
		return nil
	} else if err != nil {
		return explainRecovery(errors.Unwrap(err)) // the caller has nothing to resume
	}

	for _, member := range g {
		if err := d.concludeRecovery(ctx, member); err != nil {
			return err
		}
	}
	return nil
}

// checkPeers returns an error if t's record could make this process open another destination against the user's will,
// and with the user's credentials. The addresses are compared as text, since resolving one would already follow it.
func (d *Dest) checkPeers(t *txn) error {
	var unnamed []string
	for _, p := range t.Peers {
		isNamed := p.ID == t.item.id || p.Location == d.location.Address() || slices.Contains(d.peers, p.Location)

		// An object in S3 has no owner, so anyone who can write to the work area may have forged the record. In a
		// directory, recoverItem has checked that the record is this user's. Some file systems show the same owner
		// for all files, though, so even that record may not choose a server that would get the credentials.
		_, settings := store.SplitSettings(p.Location)
		isTrusted := !d.location.IsS3() && settings == ""

		if !isNamed && !isTrusted {
			unnamed = append(unnamed, filetree.Quote(p.Location))
		}
	}
	if len(unnamed) == 0 {
		return nil
	}

	return fmt.Errorf("an unfinished commit also involves %s; if your job has written there, run the same job again, "+
		"or 'benchfs drain recover' with --with for each; otherwise the commit is forged, so move %s away",
		strings.Join(unnamed, ", "), store.WorkDir)
}

// explainRecovery tells the way out of a failure that every later job would meet too.
func explainRecovery(err error) error {
	if errors.Is(err, ErrSuperseded) || errors.Is(err, context.Canceled) {
		return err
	}

	return fmt.Errorf("complete what an earlier job was publishing: %w; remove the cause and try again, "+
		"or move %s away to accept a mix of old and new files", err, store.WorkDir)
}

// seize takes over an open transaction, and reads its state. It returns nil if there is none with this id.
func (d *Dest) seize(ctx context.Context, id string) (*txn, error) {
	for range maxAttempts {
		items, err := d.listItems(ctx)
		i := slices.IndexFunc(items, func(it item) bool { return it.isOpen() && it.id == id && !it.foreign })
		if err != nil || i < 0 {
			return nil, err
		}

		// If this process has been fenced meanwhile, the listing may show its successor as the holder.
		if err := checkItem(ctx, d.backend, d.lockFile); err != nil {
			return nil, err
		}

		err = d.backend.handOver(ctx, items[i], d.lockFile.id)
		if errors.Is(err, ErrSuperseded) {
			continue // its holder has just finished it, or another process has taken it
		}
		if err != nil {
			return nil, err
		}

		// The state is read only after the fence. Until then, the previous holder could still write its record.
		t := newTxn(d, items[i].heldBy(d.lockFile.id))
		t.recovering = true
		if err := t.readState(ctx); err != nil {
			return nil, err
		}
		return t, nil
	}
	return nil, ErrSuperseded
}

func (t *txn) readState(ctx context.Context) error {
	hasRecord, err := load(ctx, t.backend, t.join(recordFile), &t.record)
	if err != nil || !hasRecord {
		return err
	}

	// The other destinations get their records before the first, so a record alone does not commit them.
	decided, err := load(ctx, t.backend, t.join(decidedFile), new(bool))
	if err != nil {
		return err
	}
	t.committed = decided || t.isFirst()

	t.applied, err = load(ctx, t.backend, t.join(doneFile), new(bool))
	return err
}

// seizePeer is seize at another destination, which the caller must close. p must have passed checkPeers.
func seizePeer(ctx context.Context, p peer) (*txn, error) {
	location, err := access.Locate(ctx, p.Location)
	if err != nil {
		return nil, ignoreMissing(err)
	}

	d, _, err := attach(ctx, location)
	if d == nil {
		return nil, ignoreMissing(err)
	}

	t, err := d.seize(ctx, p.ID)
	if t == nil {
		return nil, errors.Join(d.wrap(err), d.Close(ctx, false))
	}
	return t, nil
}

func ignoreMissing(err error) error {
	if store.IsMissing(err) {
		return nil
	}
	return err
}

// concludeRecovery reports a transaction that has been rolled forward, at d or elsewhere.
func (d *Dest) concludeRecovery(ctx context.Context, t *txn) error {
	if t.Survivors != "" {
		d.recovery.Saved = append(d.recovery.Saved, t.Survivors)
		return nil
	}

	if t.dest == d {
		d.recovery.RolledForward = true
		d.recovery.Conflicts = append(d.recovery.Conflicts, t.conflicts.list()...)
	} else {
		d.relayRecovery(t.dest.location.Address(), Recovery{Conflicts: t.conflicts.list()})
	}

	// A plain stage-out is complete with its one commit, and no later job would clean up after it.
	job := t.item.job
	if job.isDrain() || t.dest.lockFile.job != toolJob {
		return nil
	}

	// The lock file goes before the staged files, so that a job that was only paused learns why those are missing.
	items, err := t.dest.listItems(ctx)
	if err != nil {
		return err
	}
	if err := t.dest.removeLockFiles(ctx, items, func(other jobID) bool { return other == job }); err != nil {
		return err
	}
	return t.dest.clearJob(ctx, job)
}

// survey completes d.recovery.
func (d *Dest) survey(ctx context.Context) error {
	items, err := d.listItems(ctx)
	if err != nil {
		return err
	}

	d.recovery.Survivors = nil
	unfinished := map[jobID]bool{}
	for _, it := range items {
		switch {
		case it.role == roleAnnouncement && it.job == d.lockFile.job:
			d.announced = true
		case it.role == roleAnnouncement, it.isOpen():
			unfinished[it.job] = true
		case it.role == roleSurvivors && it.id != "":
			found, err := d.backend.statDir(ctx, it.id)
			if err != nil {
				return err
			}

			if found.isDir() {
				d.recovery.Survivors = append(d.recovery.Survivors, it.id)
			} else {
				_ = d.backend.discard(ctx, it.path()) // it may be another user's
			}
		}
	}

	sets, err := d.loadSets(ctx, items)
	d.recovery.Kept = describeSets(sets)
	d.recovery.Unfinished = len(unfinished)
	return err
}
