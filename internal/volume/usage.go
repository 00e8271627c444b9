package volume

import (
	"cmp"
	"context"
	"errors"
	"io"
	"os"
	"os/user"
	"path"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// usageTracker accounts requests to users, jobs and directories. This happens on the client because
// only it knows those and the latency the application saw. Each session renewal sends the counters
// and returns the applicable limits.
type usageTracker struct {
	job   string      // empty if there is no job
	mount atomic.Bool // the client serves a FUSE mount

	mu       sync.RWMutex
	accounts map[accountKey]*account
	limits   map[limitKey]*limit
}

// accountKey identifies a user and a top-level directory, which is empty for the root.
type accountKey struct {
	uid uint32
	top string
}

// account holds the usage counters and limits of one user in one top-level directory.
type account struct {
	zones.Counters
	id       wire.User
	user     string
	top      string
	reported []uint64                 // counter values at the last report; guarded by usageTracker.mu
	limits   atomic.Pointer[[]*limit] // nil if unlimited

	userOverQuota atomic.Bool // the leader would refuse the user's new files
}

func newUsageTracker(job string) *usageTracker {
	job = cmp.Or(job, os.Getenv("BENCHFS_JOB"), os.Getenv("SLURM_JOB_ID"))
	return &usageTracker{job: job, accounts: map[accountKey]*account{}, limits: map[limitKey]*limit{}}
}

// accountContextKey is the context key for an accountKey.
type accountContextKey struct{}

// WithAccount returns a context whose requests are accounted to uid and the given top-level
// directory. It is needed when the request's credentials and path do not identify them, as in calls
// by inode number.
func WithAccount(ctx context.Context, uid uint32, directory string) context.Context {
	return context.WithValue(ctx, accountContextKey{}, accountKey{uid, directory})
}

// TopDir returns the top-level directory that contains the root-relative path name, or "" if name
// is directly in the root.
func TopDir(name string) string {
	if strings.Contains(name, "./") {
		dir, _ := path.Split(name)
		name = path.Clean("/"+dir) + "/"
	}
	top, _, below := strings.Cut(strings.TrimLeft(name, "/"), "/")
	if !below {
		return ""
	}
	return top
}

// accountFor returns the account to charge for a request.
func (v *Volume) accountFor(ctx context.Context, cred *posix.Cred, at command.At) *account {
	key, known := ctx.Value(accountContextKey{}).(accountKey)
	if !known {
		key.uid = cred.UID
	}
	if !known && at.Dir == posix.RootIno {
		key.top = TopDir(at.Path)
	}
	if v.identity != nil && v.identity.Dir != "" {
		key.top = TopDir(v.identity.Dir + "/")
	}
	return v.usage.getAccount(key)
}

func (u *usageTracker) getAccount(key accountKey) *account {
	u.mu.RLock()
	p := u.accounts[key]
	u.mu.RUnlock()
	if p != nil {
		return p
	}
	name := strconv.FormatUint(uint64(key.uid), 10)
	if known, err := user.LookupId(name); err == nil {
		name = known.Username
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if p = u.accounts[key]; p == nil {
		key.top = strings.Clone(key.top)
		p = &account{id: wire.UserOf(key.uid), user: name, top: "/" + key.top}
		u.accounts[key] = p
		u.bindLimits(p)
	}
	return p
}

// operation is an accounted request in progress.
type operation struct {
	*account
	start time.Time
}

// beginOp applies p's rate limits to a request of the given size and starts timing it.
func (v *Volume) beginOp(ctx context.Context, p *account, bytes int) (operation, error) {
	if l := p.limits.Load(); l != nil {
		if err := throttle(ctx, *l, bytes, v.cfg.Timeout); err != nil {
			p.Record(zones.Request{Class: zones.Retry})
			return operation{}, err
		}
	}
	return operation{p, time.Now()}, nil
}

// end records the request's byte counts, outcome and latency.
func (b operation) end(read, wrote int, err error) {
	b.Record(zones.Request{In: int64(wrote), Out: int64(read), Class: classOf(err), Elapsed: time.Since(b.start)})
}

// classOf returns the statistics class of a request that returned err.
func classOf(err error) zones.Class {
	if err == nil || err == io.EOF {
		return zones.OK
	}
	switch errno, isErrno := errors.AsType[syscall.Errno](err); {
	case !route.IsDefinitive(err):
		return zones.Timeout
	case isErrno:
		return zones.ClassOf(errno)
	case errors.Is(err, ErrClosed):
		return zones.ClientError
	}
	return zones.ServerError
}

// pending reports whether there is unreported usage.
func (u *usageTracker) pending() bool {
	u.mu.RLock()
	defer u.mu.RUnlock()
	for _, p := range u.accounts {
		if n := p.Requests(); p.reported == nil && n > 0 || p.reported != nil && n > zones.RequestsOf(p.reported) {
			return true
		}
	}
	return false
}

// take returns the usage per zone since the last report. Call rollback if sending it fails.
func (u *usageTracker) take() (list []wire.Usage, rollback func()) {
	u.mu.Lock()
	defer u.mu.Unlock()
	before := map[*account][]uint64{}
	sums := map[limitKey][]uint64{}
	if u.mount.Load() {
		sums[limitKey{zones.Servers, zones.Fuse}] = nil // report idle mounts too
	}
	for _, p := range u.accounts {
		now := p.Snapshot()
		delta := subCounters(now, p.reported)
		if zones.RequestsOf(delta) == 0 {
			continue
		}
		before[p], p.reported = p.reported, now
		for _, key := range u.keys(p) {
			sums[key] = addCounters(sums[key], delta)
		}
	}
	for key, sum := range sums {
		list = append(list, wire.Usage{Filter: key.filter, Name: key.name, Counters: sum})
	}
	return list, func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		for p, reported := range before {
			p.reported = reported
		}
	}
}

// keys returns the zones that p belongs to.
func (u *usageTracker) keys(p *account) []limitKey {
	keys := []limitKey{{"user", p.user}, {"directory", p.top}}
	if u.job != "" {
		keys = append(keys, limitKey{"job", u.job})
	}
	if u.mount.Load() {
		keys = append(keys, limitKey{zones.Servers, zones.Fuse})
	}
	return keys
}

func subCounters(a, b []uint64) []uint64 {
	d := slices.Clone(a)
	for i := range b {
		d[i] -= b[i]
	}
	return d
}

func addCounters(a, b []uint64) []uint64 {
	if a == nil {
		return slices.Clone(b)
	}
	for i := range b {
		a[i] += b[i]
	}
	return a
}
