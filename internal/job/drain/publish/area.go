package publish

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/benchfs/benchfs/internal/job/store"
)

// item is an entry of the work area. All that a process must know to leave it alone is in its name.
type item struct {
	role   string
	job    jobID
	id     string // of a lock file or transaction, ascending in time; otherwise see Kept.ID
	holder string // of a transaction: the id of a lock file, or holderNone

	foreign bool // it belongs to another user
}

const (
	roleLockFile     = "lock"
	roleQuestion     = "ask" // see nested.go
	roleStaging      = "stage"
	roleAnnouncement = "announce"
	roleTransaction  = "tx"
	roleSurvivors    = "partial"
	roleSet          = "set"

	holderNone = "none" // what is left of the transaction is garbage
)

const areaNotice = `BenchFS publishes the results of jobs through this directory. It may hold their only copy.
Before you delete it, run: benchfs drain recover PARENT-DIRECTORY
`

var (
	keepPattern = regexp.MustCompile(`^[\w-]{0,64}$`)
	itemPattern = regexp.MustCompile(
		`^(lock|ask|stage|announce|tx|partial|set)\.([\w-]+)(?:\.([\w-]+)(?:\.([\w-]+))?)?$`)
)

// errCopiedArea means that a transaction has the layout of the other kind of destination.
var errCopiedArea = errors.New(store.WorkDir + " has been copied between S3 and a directory; " +
	"run 'benchfs drain recover' on the original, and copy that without " + store.WorkDir)

// checkCopied returns errCopiedArea if the directory of such a transaction shows that its commit is unfinished.
func checkCopied(ctx context.Context, b backend, it item) error {
	isPending, err := isPendingIn(ctx, b, it.path())
	if isPending {
		return errCopiedArea
	}
	return err
}

// isPendingIn reports whether the directory of a transaction has a record whose steps are not all done.
func isPendingIn(ctx context.Context, b backend, dir string) (bool, error) {
	recorded, err := b.stat(ctx, dir+"/"+recordFile)
	if recorded == nil {
		return false, err
	}
	done, err := b.stat(ctx, dir+"/"+doneFile)
	return err == nil && done == nil, err
}

func parseItem(name string) (item, bool) {
	m := itemPattern.FindStringSubmatch(name)
	if m == nil {
		return item{}, false
	}

	it := item{role: m[1], job: jobID(m[2]), id: m[3], holder: m[4]}
	return it, (it.role == roleTransaction) == (it.holder != "")
}

// path is relative to the top of the destination.
func (it item) path() string {
	name := strings.Join([]string{it.role, string(it.job), it.id, it.holder}, ".")
	return store.WorkDir + "/" + strings.TrimRight(name, ".")
}

// setPrefix starts the path of the directory of a set.
const setPrefix = store.WorkDir + "/previous."

// dir returns the directory with the item's files. For a set and for survivors, the item itself is a small file that
// outlasts them, since some S3 servers continue to list a prefix that has been emptied.
func (it item) dir() string {
	switch it.role {
	case roleSet:
		return setPrefix + it.id + "." + string(it.job)
	case roleSurvivors:
		return it.id
	}
	return it.path()
}

func (it item) heldBy(holder string) item {
	it.holder = holder
	return it
}

// isOpen reports whether it is a transaction that has been neither finished nor aborted.
func (it item) isOpen() bool {
	return it.role == roleTransaction && it.holder != holderNone
}

func compareItems(a, b item) int { return strings.Compare(a.id, b.id) }

// parseTime returns the time in an id, in nanoseconds since 1970.
func parseTime(id string) int64 {
	digits, _, _ := strings.Cut(id, "-")
	t, _ := strconv.ParseInt(digits, 16, 64) // 0 if the id has none
	return t
}

// newID returns an id that sorts after all that d has seen, even if those came from a host with a fast clock.
func (d *Dest) newID() string {
	d.clock = max(d.clock+1, time.Now().UnixNano())
	return fmt.Sprintf("%016x-%08x", d.clock, rand.Uint32())
}

// jobID identifies a job, and tells whether it drains.
type jobID string

// toolJob has the lock files of processes that only recover or undo the work of others.
const toolJob jobID = "tool"

func newJobID(o Options) jobID {
	kind := "out"
	if o.Exclusive {
		kind = "drain"
	}

	sum := sha256.Sum256(fmt.Appendf(nil, "%d %s", os.Geteuid(), o.Job))
	return jobID(fmt.Sprintf("%s-%x", kind, sum[:8]))
}

func (j jobID) isDrain() bool { return strings.HasPrefix(string(j), "drain-") }

func (j jobID) isStageOut() bool { return strings.HasPrefix(string(j), "out-") }

// excludes reports whether two jobs cannot use a destination at the same time.
func (j jobID) excludes(other jobID) bool { return j == other || j.isDrain() && other.isDrain() }

func (j jobID) stagingDir() string { return item{role: roleStaging, job: j}.path() }

func (j jobID) announcement() string { return item{role: roleAnnouncement, job: j}.path() }

func isInArea(name string) bool { return strings.HasPrefix(name, store.WorkDir+"/") }
