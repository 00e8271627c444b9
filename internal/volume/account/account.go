// Package account counts a client's requests per user, job and directory, and enforces the rate limits and quotas
// that the leader returns for them. It also collects the statistics of caches. It performs no I/O.
package account

import (
	"cmp"
	"context"
	"errors"
	"io"
	"math/rand/v2"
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

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Tracker accounts requests to users, jobs and directories. This happens on the client because
// only it knows those and the latency the application saw. Each session renewal sends the counters
// and returns the applicable limits. It is safe for concurrent use.
type Tracker struct {
	Job    string      // empty if there is none; read-only
	Mount  atomic.Bool // the client serves a FUSE mount
	Caches Caches

	dir     string
	maxWait time.Duration

	mu       sync.RWMutex
	accounts map[accountKey]*Account
	limits   map[limitKey]*limit

	// report is the last one that was taken. It is sent unchanged until the leader has confirmed it.
	report      wire.UsageReport
	isInFlight  bool // report is not confirmed
	hasRequests bool // report counts at least one
}

// accountKey identifies a user and a top-level directory, which is empty for the root.
type accountKey struct {
	uid uint32
	top string
}

// Account holds the usage counters and limits of one user in one top-level directory.
type Account struct {
	zones.Counters
	ID            wire.User
	Top           string      // without a slash; empty for the root
	UserOverQuota atomic.Bool // the leader would refuse the user's new files

	user     string
	maxWait  time.Duration
	reported []uint64                 // counter values at the last report; guarded by Tracker.mu
	limits   atomic.Pointer[[]*limit] // nil if unlimited
}

// NewTracker returns a tracker that delays a request for at most maxWait. An empty job is taken from the environment.
// dir is the directory to which the client's credential confines it, if any.
func NewTracker(job, dir string, maxWait time.Duration) *Tracker {
	job = cmp.Or(job, os.Getenv("BENCHFS_JOB"), os.Getenv("SLURM_JOB_ID"))
	return &Tracker{
		Job: job, dir: dir, maxWait: maxWait, accounts: map[accountKey]*Account{}, limits: map[limitKey]*limit{},
		report: wire.UsageReport{Client: rand.Uint64()},
	}
}

// accountContextKey is the context key for an accountKey.
type accountContextKey struct{}

// WithUser returns a context whose requests are accounted to uid and the given top-level
// directory. It is needed when the request's credentials and path do not identify them, as in calls
// by inode number.
func WithUser(ctx context.Context, uid uint32, directory string) context.Context {
	return context.WithValue(ctx, accountContextKey{}, accountKey{uid, directory})
}

// TopDir returns the top-level directory that contains the root-relative path name, or "" if name
// is directly in the root.
func TopDir(name string) string {
	// The test matches both "./" and "../". Cleaning allocates, so other paths skip it.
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

// Find returns the account to charge for a request.
func (u *Tracker) Find(ctx context.Context, cred *posix.Cred, at command.At) *Account {
	key, known := ctx.Value(accountContextKey{}).(accountKey)
	if !known {
		key.uid = cred.UID
	}
	if !known && at.Dir == posix.RootIno {
		key.top = TopDir(at.Path)
	}

	// A confined client's paths are relative to its directory, so all its requests lie below the same top-level
	// one. The slash makes that directory count as containing them.
	if u.dir != "" {
		key.top = TopDir(u.dir + "/")
	}
	return u.Get(key.uid, key.top)
}

// Get returns the account of a user in a top-level directory.
func (u *Tracker) Get(uid uint32, top string) *Account {
	key := accountKey{uid, top}
	u.mu.RLock()
	p := u.accounts[key]
	u.mu.RUnlock()
	if p != nil {
		return p
	}

	// Looking up the name may be slow, and every request needs the lock, so it happens outside. Another thread may
	// create the account meanwhile.
	name := strconv.FormatUint(uint64(key.uid), 10)
	if known, err := user.LookupId(name); err == nil {
		name = known.Username
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	p = u.accounts[key]
	if p == nil {
		// The name is part of a request's path, whose memory the account must not retain.
		key.top = strings.Clone(key.top)
		p = &Account{ID: wire.UserOf(uid), Top: key.top, user: name, maxWait: u.maxWait}
		u.accounts[key] = p
		u.bindLimits(p)
	}
	return p
}

// Op is an accounted request in progress.
type Op struct {
	*Account
	start time.Time
}

// Begin applies the rate limits to a request of the given size and starts timing it. It returns EAGAIN if the
// delay would be too long, or the context's error.
func (p *Account) Begin(ctx context.Context, bytes int) (Op, error) {
	if l := p.limits.Load(); l != nil {
		if err := throttle(ctx, *l, bytes, p.maxWait); err != nil {
			p.Record(zones.Request{Class: zones.Retry})
			return Op{}, err
		}
	}
	return p.BeginUnlimited(), nil
}

// BeginUnlimited is like Begin for a caller that has checked [Account.IsLimited].
func (p *Account) BeginUnlimited() Op { return Op{p, time.Now()} }

// End records the request's byte counts, outcome and latency.
func (b Op) End(read, wrote int, err error) {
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
	case errors.Is(err, route.ErrClosed):
		return zones.ClientError
	}
	return zones.ServerError
}

// HasNews reports whether there is unreported usage.
func (u *Tracker) HasNews() bool {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.isInFlight && u.hasRequests {
		return true
	}
	for _, p := range u.accounts {
		if n := p.Requests(); p.reported == nil && n > 0 || p.reported != nil && n > zones.RequestsOf(p.reported) {
			return true
		}
	}
	return false
}

// Take returns the next report, which the caller must not modify. Call [Tracker.Confirm] once the leader has replied.
// Until then, Take returns the same report with isRetry set, and newer usage waits for the next one. The statistics of
// caches need a session, since the leader tracks their sizes by it.
func (u *Tracker) Take(hasSession bool) (_ wire.UsageReport, isRetry bool) {
	u.mu.Lock()
	defer u.mu.Unlock()

	// A call can fail after the leader has counted its report. The leader recognizes that report by its number. If
	// its figures were merged into a new one instead, they would count twice.
	if u.isInFlight {
		return u.report, true
	}
	u.report = wire.UsageReport{Client: u.report.Client, Seq: u.report.Seq + 1}
	u.isInFlight = true
	u.hasRequests = false
	if hasSession {
		u.report.Caches = u.Caches.take()
	}

	// The leader adds up what many clients report, and a new leader starts without their totals, so only increases
	// are sent. The counters themselves are never reset, since requests update them without a lock. Instead each
	// account remembers what it has reported.
	sums := map[limitKey][]uint64{}
	if u.Mount.Load() {
		// The leader counts mounts by this entry, so even an idle one sends it.
		sums[limitKey{zones.Servers, zones.Fuse}] = nil
	}
	for _, p := range u.accounts {
		now := p.Snapshot()
		delta := slices.Clone(now)
		for i, n := range p.reported {
			delta[i] -= n
		}

		// An account without a new request is left out to keep the report small. Its baseline stays, so anything
		// else that it has counted goes into a later report.
		if zones.RequestsOf(delta) == 0 {
			continue
		}
		u.hasRequests = true
		p.reported = now

		// An account is one user in one directory, whereas zones and limits are per user, per directory and per
		// job. So each account counts in several zones, and each zone sums several accounts.
		for _, key := range u.keys(p) {
			sum := slices.Clone(delta)
			for i, n := range sums[key] {
				sum[i] += n
			}
			sums[key] = sum
		}
	}
	for key, sum := range sums {
		u.report.Usage = append(u.report.Usage, wire.Usage{Filter: key.filter, Name: key.name, Counters: sum})
	}
	return u.report, false
}

// Confirm records that the leader has received the report with the number seq.
func (u *Tracker) Confirm(seq uint64) {
	u.mu.Lock()
	defer u.mu.Unlock()

	// Two calls can carry the same report, as when a session begins. The slower must not confirm the next one.
	if seq == u.report.Seq {
		u.isInFlight = false
	}
}

// keys returns the zones that p belongs to.
func (u *Tracker) keys(p *Account) []limitKey {
	keys := []limitKey{{"user", p.user}, {"directory", "/" + p.Top}}
	if u.Job != "" {
		keys = append(keys, limitKey{"job", u.Job})
	}
	if u.Mount.Load() {
		keys = append(keys, limitKey{zones.Servers, zones.Fuse})
	}
	return keys
}

// Caches lists a client's caches, whose statistics are sent with session renewals. The zero value is empty.
type Caches struct {
	mu  sync.Mutex
	all []*cacheStats
}

type cacheStats struct {
	zones.CacheCounters
	name     string
	size     func() (capacity, used int64)
	reported zones.CacheStats // as of the last renewal; guarded by Caches.mu
}

// Register adds a cache to the cluster's statistics. The caller records hits and misses in the
// returned counters. size is called periodically from another goroutine.
func (c *Caches) Register(name string, size func() (capacity, used int64)) *zones.CacheCounters {
	x := &cacheStats{name: name, size: size}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.all = append(c.all, x)
	return &x.CacheCounters
}

// take returns the counter deltas since its last call.
func (c *Caches) take() (list []wire.CacheUsage) {
	c.mu.Lock()
	defer c.mu.Unlock()

	// As in Tracker.Take, the leader sums increases, and the counters are updated without a lock and never reset.
	for _, x := range c.all {
		now := x.Snapshot()

		// An unused cache has no increase to report. Its size is left out with it, and so drops out of the leader's
		// totals after a while, until the cache is used again.
		if now == x.reported {
			continue
		}
		delta := now
		delta.Sub(&x.reported)
		x.reported = now
		u := wire.CacheUsage{Name: x.name, Counters: delta[:]}
		u.Max, u.Used = x.size()
		list = append(list, u)
	}
	return list
}

// limitKey identifies a zone, such as user "alice" or directory "/scratch".
type limitKey struct{ filter, name string }

// limit holds the rate limits and quota state of one user, job, directory or client.
type limit struct {
	start           time.Time // origin of the limiters' times
	bytes, requests rateLimiter
	overQuota       atomic.Bool // the quota on bytes written is exhausted
}

// burstWindow is how much idle time, in nanoseconds, a rate limiter credits toward a burst. Without any, each late
// wake-up would be lost and the rate never reached; with much more, a pause would allow a flood.
const burstWindow = int64(100 * time.Millisecond)

// rateLimiter is a lock-free rate limiter that assigns consecutive time slots to requests.
type rateLimiter struct {
	perSec   atomic.Uint64 // 0 means unlimited
	nextSlot atomic.Int64  // start of the next slot, in nanoseconds since limit.start
}

// reserve reserves n units and returns how long the caller must wait, and the length of its slot. If the wait
// exceeds maxWait, it reserves nothing and returns false. Times are in nanoseconds.
func (r *rateLimiter) reserve(n uint64, now, maxWait int64) (delay, length int64, ok bool) {
	perSec := r.perSec.Load()
	if perSec == 0 || n == 0 {
		return 0, 0, true
	}
	length = int64(float64(n) / float64(perSec) * 1e9)
	for {
		// A request waits for the start of its slot, and its size delays only those after it. So even one that
		// exceeds a whole second's allowance is admitted.
		free := r.nextSlot.Load()
		at := max(free, now-burstWindow)
		delay = at - now
		if delay > maxWait {
			return 0, 0, false
		}
		if r.nextSlot.CompareAndSwap(free, at+length) {
			return max(delay, 0), length, true
		}
	}
}

// reserveAll reserves a request's slots under all limits or under none, and returns the longest wait.
func reserveAll(limits []*limit, bytes uint64, maxWait int64) (delay int64, ok bool) {
	if len(limits) == 0 {
		return 0, true
	}
	l := limits[0]
	now := int64(time.Since(l.start))
	requestDelay, requestSlot, requestOK := l.requests.reserve(1, now, maxWait)
	bytesDelay, bytesSlot, bytesOK := l.bytes.reserve(bytes, now, maxWait)
	if requestOK && bytesOK {
		delay, ok = reserveAll(limits[1:], bytes, maxWait)
	}

	// A refused request gives its slots back. Otherwise a user who keeps retrying against one limit would use up
	// another, which others share, without doing any I/O. If a later slot has been taken meanwhile, two requests
	// may start together, but the average rate holds.
	if !ok {
		l.requests.nextSlot.Add(-requestSlot)
		l.bytes.nextSlot.Add(-bytesSlot)
		return 0, false
	}
	return max(delay, requestDelay, bytesDelay), true
}

// throttle delays a request of the given size until all limits admit it. It returns EAGAIN if that
// would take longer than maxWait.
func throttle(ctx context.Context, limits []*limit, bytes int, maxWait time.Duration) error {
	delay, ok := reserveAll(limits, uint64(bytes), int64(maxWait))
	if !ok {
		return syscall.EAGAIN
	}
	if delay == 0 {
		return nil
	}

	if !backoff.Sleep(ctx, time.Duration(delay)) {
		return ctx.Err()
	}
	return nil
}

// IsOverQuota reports whether the quota of the job or the client forbids all writes.
func (p *Account) IsOverQuota() bool {
	all := p.limits.Load()
	return all != nil && slices.ContainsFunc(*all, func(l *limit) bool { return l.overQuota.Load() })
}

// UpdateLimits installs the limits that the leader returned for the reported zones.
func (u *Tracker) UpdateLimits(limits []wire.Limit, reported []wire.Usage) {
	u.mu.Lock()
	defer u.mu.Unlock()

	// This is only a shortcut: where no limits are set, a renewal need not visit every account.
	if len(limits) == 0 && len(u.limits) == 0 {
		return
	}

	// The leader responds only for the zones that were reported, and for the client as a whole. If one of those is
	// missing from its list, the limit has been removed. Other zones were merely idle and keep theirs, or a user
	// could escape a limit by pausing.
	removed := map[limitKey]bool{{"client", ""}: true}
	for _, t := range reported {
		removed[limitKey{t.Filter, t.Name}] = true
	}

	// Existing limiters are updated in place. A new one would drop the slots that are already reserved, and allow a
	// burst after each renewal.
	for _, m := range limits {
		key := limitKey{m.Filter, m.Name}
		l := u.limits[key]
		if l == nil {
			l = &limit{start: time.Now()}
			u.limits[key] = l
		}
		l.bytes.perSec.Store(m.Bytes)
		l.requests.perSec.Store(m.Requests)
		l.overQuota.Store(m.Full)
		delete(removed, key)
	}
	for key := range removed {
		delete(u.limits, key)
	}

	// Each account gets its own list, so that a request needs neither the lock nor a map lookup to be throttled.
	for _, p := range u.accounts {
		u.bindLimits(p)
	}
}

// bindLimits stores in p the limits that apply to it. u.mu must be held.
func (u *Tracker) bindLimits(p *Account) {
	var all []*limit
	for _, key := range append(u.keys(p), limitKey{"client", ""}) {
		if l := u.limits[key]; l != nil {
			all = append(all, l)
		}
	}
	if all == nil {
		p.limits.Store(nil)
		return
	}
	p.limits.Store(&all)
}

// IsLimited reports whether a request may have to be delayed or refused.
func (p *Account) IsLimited() bool { return p.limits.Load() != nil }

// ListUsers returns the users that have accounts, in ascending order.
func (u *Tracker) ListUsers() (uids []uint32) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	for key := range u.accounts {
		uids = append(uids, key.uid)
	}
	slices.Sort(uids)
	return slices.Compact(uids)
}

// SetFullUsers sets UserOverQuota in the accounts of these users, and clears it in all others.
func (u *Tracker) SetFullUsers(uids []uint32) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	for key, p := range u.accounts {
		p.UserOverQuota.Store(slices.Contains(uids, key.uid))
	}
}
