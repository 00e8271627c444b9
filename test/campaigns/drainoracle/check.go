package drainoracle

import (
	"fmt"
	"math"
	"path"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/test/support/storage"
)

// violation is a kind of broken promise.
type violation string

const (
	wrongContents   violation = "names and bytes of no instant"
	wrongAttributes violation = "modes, links or mtimes of no instant"
	tooOld          violation = "older than promised"
	editLost        violation = "owner's edit lost"
	unlikeMount     violation = "mount and destination differ"
	nameAbsent      violation = "a reader missed a name that always existed"
	followerMisled  violation = "a follower did not get the log"
	wrongRead       violation = "wrong result of a read"
	notExercised    violation = "full disks without their effects"
	stalled         violation = "no progress"
	needlessFailure violation = "failure without a cause"
)

// finding is a violation with its details.
type finding struct {
	violation
	details string
}

// sample is the destination as it was read at some time.
type sample struct {
	name string // says when
	tree tree
	interval
}

// promise says that from some time on, the destination includes all calls that had returned at an earlier one.
type promise struct{ from, covers int64 }

// edit is a file that the owner has written at the destination.
type edit struct {
	names    []string // all of its hard links
	data     string   // all of the file, and unlike any other
	dirMtime int64    // of its directory afterwards
	at       int64
}

// evidence is all that the checker knows about a job.
type evidence struct {
	seed uint64
	*history
	promises []promise
	edits    []edit
	samples  []sample

	storage storage.Kind // each job must announce its limits

	lossyFrom   int64 // the time of the first fault by which a mount may lose changes, or 0
	adoptedFrom int64 // the start of the first later job that was killed before its programs ran, or 0

	outages []outage

	// How long before or after its call the file system may stamp an mtime.
	early, late time.Duration
}

// check returns what is wrong with the samples and the reads. It is a function of the evidence alone.
func (e *evidence) check() (found []finding) {
	var unmatched []*comparison
	for _, s := range e.samples {
		c := e.prepare(s)
		unmatched = append(unmatched, c)
		for _, lost := range c.lostEdits {
			found = append(found, finding{editLost, fmt.Sprintf("%s: no file holds the edit of %q", s.name, lost)})
		}
	}

	for in := range e.listInstants() {
		names := in.list(topDir)
		unmatched = slices.DeleteFunc(unmatched, func(c *comparison) bool {
			return in.end >= c.floor && in.begin <= c.end &&
				len(c.diffContents(in.state, names, 1)) == 0 && len(c.diffAttributes(in.state, names)) == 0
		})
	}

	for _, c := range unmatched {
		found = append(found, c.explain())
	}
	return append(found, e.checkReads()...)
}

// comparison compares one sample with states.
type comparison struct {
	sample
	job *evidence

	floor     int64            // a state that was out of date by then is too old
	edited    map[string]int64 // the paths that hold an edit, with its time
	foreign   map[string]bool  // those paths and the directories above them
	dirMtimes []int64          // those that the edits have caused
	lostEdits [][]string
}

// findFloor returns the time up to which the destination had to include all calls at some moment.
func (e *evidence) findFloor(at int64) (floor int64) {
	for _, p := range e.promises {
		if p.from <= at {
			floor = max(floor, p.covers)
		}
	}
	return floor
}

func (e *evidence) prepare(s sample) *comparison {
	c := &comparison{sample: s, job: e, edited: map[string]int64{}, foreign: map[string]bool{}}
	c.floor = e.findFloor(s.begin)

	for _, ed := range e.edits {
		if ed.at > s.begin {
			continue
		}
		c.dirMtimes = append(c.dirMtimes, ed.dirMtime)
		if e.storage.Limits.Has(store.NoExactMtimes) { // an undo can put back only what its client has seen
			c.dirMtimes = append(c.dirMtimes, ed.dirMtime-ed.dirMtime%int64(time.Second))
		}

		isKept := false
		for name, got := range s.tree {
			if got.Data != ed.data {
				continue
			}
			isKept = true
			c.edited[name] = ed.at
			for ; name != "."; name = path.Dir(name) {
				c.foreign[name] = true
			}
		}
		if !isKept {
			c.lostEdits = append(c.lostEdits, ed.names)
		}
	}
	return c
}

// isExempt reports whether nothing but its type is known about a file. An edit may take the place of the job's version
// only until the job writes the file again.
func (c *comparison) isExempt(name string, want inode) bool {
	return want.isTorn || c.edited[name] > want.written
}

// diffContents describes the differences in names, types and bytes. It may stop once it has found limit of them.
func (c *comparison) diffContents(s state, names map[string]ino, limit int) (diffs []string) {
	var sameSize []string
	for name, i := range names {
		want := s[i]
		got, found := c.tree[name]
		switch {
		case len(diffs) >= limit:
			return diffs
		case !found:
			diffs = append(diffs, describe(name, i, "is missing"))
		case got.Mode&unix.S_IFMT != want.mode&unix.S_IFMT:
			diffs = append(diffs, describe(name, i, "has type and mode %#o, want %#o", got.Mode, want.mode))
		case c.isExempt(name, want):
		case len(got.Data) != want.data.size():
			diffs = append(diffs, describe(name, i, "has %d bytes, want %d", len(got.Data), want.data.size()))
		default:
			sameSize = append(sameSize, name)
		}
	}

	for name, got := range c.tree {
		if len(diffs) < limit && names[name] == 0 && !c.foreign[name] {
			diffs = append(diffs, fmt.Sprintf("%q is extra (mode %#o, %d bytes)", name, got.Mode, len(got.Data)))
		}
	}

	for _, name := range sameSize {
		if len(diffs) >= limit {
			break
		}
		data := c.tree[name].Data
		if off := s[names[name]].data.findMismatch(data); off >= 0 {
			diffs = append(diffs, describe(name, names[name], "differs at byte %d, where it has %.8x", off, data[off:]))
		}
	}
	return diffs
}

// diffAttributes describes the differences in modes, mtimes and hard links.
func (c *comparison) diffAttributes(s state, names map[string]ino) (diffs []string) {
	nameByIno := map[ino]string{}
	nameByFile := map[string]string{}
	for name, i := range names {
		want := s[i]
		got, found := c.tree[name]
		if !found || c.isExempt(name, want) {
			continue
		}

		keepsLinks := !c.job.storage.Limits.Has(store.NoHardLinks)
		if other, seen := nameByIno[i]; seen && keepsLinks && c.tree[other].File != got.File {
			diffs = append(diffs, describe(name, i, "should be a hard link to %q", other))
		}
		if other, seen := nameByFile[got.File]; seen && names[other] != i {
			diffs = append(diffs, describe(name, i, "should not be a hard link to %q", other))
		}
		nameByIno[i] = name
		nameByFile[got.File] = name

		isAdopted := got.Adopted || isDir(got.Mode) && c.job.adoptedFrom != 0 && c.sample.begin >= c.job.adoptedFrom
		if (got.Bare || isAdopted) && want.mayBeBare || got.Bare && isDir(got.Mode) && c.job.storage.LosesMarkers {
			continue
		}
		if got.Mode != want.mode {
			diffs = append(diffs, describe(name, i, "has mode %#o, want %#o", got.Mode, want.mode))
		}
		if !c.allowsMtime(want, got.Mtime) && !c.job.isLateFlush(i, got.Mtime) {
			diffs = append(diffs, describe(name, i, "has mtime %s, want %v", formatTime(got.Mtime), want.mtime))
		}
	}
	return diffs
}

func (c *comparison) allowsMtime(want inode, got int64) bool {
	if isDir(want.mode) && slices.Contains(c.dirMtimes, got) {
		return true
	}
	if isSymlink(want.mode) && c.job.storage.Limits.Has(store.NoSymlinkMtimes) {
		return true
	}
	if want.mtime.end <= 0 && c.job.storage.Limits.Has(store.NoEarlyMtimes) {
		return true
	}

	round := func(t int64) int64 { return t }
	if c.job.storage.Limits.Has(store.NoExactMtimes) {
		round = func(t int64) int64 { return t - t%int64(time.Second) }
	}
	got = round(got) // the directory behind sshfs shows more than any client
	if !want.isStamped {
		return got == round(want.mtime.begin)
	}
	return got >= round(want.mtime.begin-int64(c.job.early)) && got-int64(c.job.late) <= want.mtime.end
}

// outage is a time during which a host's mount was out of reach for long enough to lose its delegations.
type outage struct {
	host int
	interval
}

// isLateFlush reports whether mtime is that of writes which a mount has flushed on its return from an outage. Such
// writes get the time of the flush if another host has used the file without them, even if that host has set the
// mtime; see "Buffered writes" in docs/contributing/consistency.md.
func (e *evidence) isLateFlush(file ino, mtime int64) bool {
	// This is an allowance for reconnecting and flushing on a loaded machine, and not a promise of the product.
	const maxDelay = 5 * time.Second

	return slices.ContainsFunc(e.outages, func(o outage) bool {
		isAtReturn := mtime >= o.end-int64(e.early) && mtime <= o.end+int64(maxDelay+e.late)
		return isAtReturn && e.mayHaveBuffered(file, o) && e.wasUsedDuring(file, o)
	})
}

// mayHaveBuffered reports whether the mount of o may have had unflushed writes to the file during o.
func (e *evidence) mayHaveBuffered(file ino, o outage) bool {
	// A mount starts to flush a write within 1 s. The rest is an allowance for the flush itself.
	const maxAge = 5 * time.Second

	buffered := map[int]bool{} // by handle
	for _, c := range e.calls {
		switch {
		case c.file != file || c.host != o.host || c.begin > o.end:
		case (c.Op == opWrite || c.Op == opAppend) && c.end >= o.begin-int64(maxAge):
			buffered[c.Handle] = true
		case (c.Op == opClose || c.Op == opSync) && c.end < o.begin:
			delete(buffered, c.Handle)
		}
	}
	return len(buffered) > 0
}

// wasUsedDuring reports whether another host may have used the file without the writes of the mount of o. A call that
// merely overlaps the end of the outage has not, because the mount has returned in time to flush them for that call.
func (e *evidence) wasUsedDuring(file ino, o outage) bool {
	const minWait = 3 * time.Second // before a delegation is revoked; see fault.isHarmless

	for _, c := range e.calls {
		if c.file != file || c.host == o.host || c.end <= o.begin || c.begin > o.end {
			continue
		}

		// The drain may have asked for the delegation first, so a call that ends in the outage need not have waited.
		waited := o.end - max(c.begin, o.begin)
		if c.end <= o.end || waited >= int64(minWait) {
			return true
		}
	}
	return false
}

func describe(name string, i ino, format string, args ...any) string {
	return fmt.Sprintf("%q (inode %d) ", name, i) + fmt.Sprintf(format, args...)
}

// explain compares a sample that matches no permitted state with the closest state.
func (c *comparison) explain() (f finding) {
	best := []int{math.MaxInt}
	for in := range c.job.listInstants() {
		if in.begin > c.end {
			break
		}
		names := in.list(topDir)
		contents := c.diffContents(in.state, names, math.MaxInt)
		if len(contents) > best[0] {
			continue
		}
		attributes := c.diffAttributes(in.state, names)
		distance := []int{len(contents), len(attributes)}
		if slices.Compare(distance, best) > 0 {
			continue
		}
		best = distance

		switch {
		case len(contents) > 0:
			f.violation = wrongContents
		case len(attributes) > 0:
			f.violation = wrongAttributes
		default:
			f.violation = tooOld
		}
		f.details = fmt.Sprintf("%s, at %s: the closest state is that of %v",
			c.name, formatTime(c.begin), in.interval)
		if in.end < c.floor {
			f.details += ", but that of " + formatTime(c.floor) + " was promised"
		}
		f.details += formatDiffs(contents) + formatDiffs(attributes)
	}
	return f
}

func formatDiffs(diffs []string) string {
	const maxLines = 8
	slices.Sort(diffs)
	if len(diffs) > maxLines {
		diffs = append(diffs[:maxLines], fmt.Sprintf("and %d more", len(diffs)-maxLines))
	}
	return strings.Join(append([]string{""}, diffs...), "\n\t")
}

// complete adds to a tree from a mount what only the destination shows.
func (t tree) complete(destination tree) {
	for name, e := range t {
		e.Bare = destination[name].Bare
		if e.Unreadable {
			e.Data = destination[name].Data
		}
		t[name] = e
	}
}

// diffTrees describes all differences between two trees, except those that the storage causes, or returns "".
func diffTrees(got, want tree, kind storage.Kind) string {
	s := newState(want)
	names := s.list(topDir)
	c := (&evidence{storage: kind}).prepare(sample{tree: got})
	return formatDiffs(c.diffContents(s, names, math.MaxInt)) + formatDiffs(c.diffAttributes(s, names))
}
