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

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// uses are what this client did, and for whom. Only the client knows user, job and directory of each request, and how long a program has
// waited for it; it tells the cluster with each renewal of its session, and learns what they may take.
type uses struct {
	job   string      // "" = none
	mount atomic.Bool // programs ask through the kernel

	mu     sync.RWMutex
	payers map[payerKey]*payer
	limits map[limitKey]*limit
}

// payerKey is a user and a directory of the root, "" for the root itself.
type payerKey struct {
	uid uint32
	top string
}

// payer is a user who works below a directory of the root.
type payer struct {
	zones.Counts
	user   string
	top    string
	told   []uint64                 // of the counts; guarded by uses.mu
	limits atomic.Pointer[[]*limit] // nil = none
}

func newUses(job string) *uses {
	job = cmp.Or(job, os.Getenv("BENCHFS_JOB"), os.Getenv("SLURM_JOB_ID"))
	return &uses{job: job, payers: map[payerKey]*payer{}, limits: map[limitKey]*limit{}}
}

// chargeKey is the key by which a context has a payerKey.
type chargeKey struct{}

// Charge returns a context for calls that are made for a user, about inodes that lie below a directory of the root or are that directory. It
// is for the statistics, and needed where neither the credentials nor a path from the root say it.
func Charge(ctx context.Context, uid uint32, directory string) context.Context {
	return context.WithValue(ctx, chargeKey{}, payerKey{uid, directory})
}

// TopDir returns the directory of the root below which a path from there leads, or "" for the root itself.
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

// payer returns who pays for a request about a file.
func (v *Volume) payer(ctx context.Context, cred *posix.Cred, at command.At) *payer {
	key, known := ctx.Value(chargeKey{}).(payerKey)
	if !known {
		key.uid = cred.UID
	}
	if !known && at.Dir == posix.RootIno {
		key.top = TopDir(at.Path)
	}
	return v.uses.payer(key)
}

func (u *uses) payer(key payerKey) *payer {
	u.mu.RLock()
	p := u.payers[key]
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
	if p = u.payers[key]; p == nil {
		key.top = strings.Clone(key.top)
		p = &payer{user: name, top: "/" + key.top}
		u.payers[key] = p
		u.limit(p)
	}
	return p
}

// locate has a new size count against the quota of p's directory, where the command names an inode alone.
func (p *payer) locate(cmd command.Command) {
	if c, ok := cmd.(*command.SetAttr); ok && c.Mask&command.SetSize != 0 && c.At.Path == "" && p.top != "/" {
		c.Mask, c.Below = c.Mask|command.SetBelow, p.top
	}
}

// bill is a request on its way.
type bill struct {
	*payer
	begun time.Time
}

// begin waits until p may make a request that moves so many bytes.
func (v *Volume) begin(ctx context.Context, p *payer, bytes int) (bill, error) {
	if l := p.limits.Load(); l != nil {
		if err := pace(ctx, *l, bytes, v.cfg.Timeout); err != nil {
			p.Done(zones.Request{Class: zones.Retry})
			return bill{}, err
		}
	}
	return bill{p, time.Now()}, nil
}

// end counts the request.
func (b bill) end(read, wrote int, err error) {
	b.Done(zones.Request{In: int64(wrote), Out: int64(read), Class: classOf(err), Elapsed: time.Since(b.begun)})
}

// classOf returns the class in which a request is counted that ends with err.
func classOf(err error) zones.Class {
	if err == nil || err == io.EOF {
		return zones.OK
	}
	var errno syscall.Errno // which takes memory
	switch {
	case !isAnswer(err):
		return zones.Timeout
	case errors.As(err, &errno):
		return zones.ClassOf(errno)
	case errors.Is(err, ErrClosed):
		return zones.Client
	}
	return zones.Broken
}

// pending reports whether there is something to tell.
func (u *uses) pending() bool {
	u.mu.RLock()
	defer u.mu.RUnlock()
	for _, p := range u.payers {
		if n := p.Requests(); p.told == nil && n > 0 || p.told != nil && n > zones.RequestsOf(p.told) {
			return true
		}
	}
	return false
}

// take returns what the cluster does not know yet. giveBack is for what it did not get to know.
func (u *uses) take() (list []wire.Use, giveBack func()) {
	u.mu.Lock()
	defer u.mu.Unlock()
	before := map[*payer][]uint64{}
	sums := map[limitKey][]uint64{}
	if u.mount.Load() {
		sums[limitKey{zones.Servers, zones.Fuse}] = nil // a mount that does nothing is one too
	}
	for _, p := range u.payers {
		now := p.Numbers()
		news := minus(now, p.told)
		if zones.RequestsOf(news) == 0 {
			continue
		}
		before[p], p.told = p.told, now
		for _, key := range u.keys(p) {
			sums[key] = plus(sums[key], news)
		}
	}
	for key, sum := range sums {
		list = append(list, wire.Use{Filter: key.filter, Name: key.name, Numbers: sum})
	}
	return list, func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		for p, told := range before {
			p.told = told
		}
	}
}

// keys returns the zones that p belongs to.
func (u *uses) keys(p *payer) []limitKey {
	keys := []limitKey{{"user", p.user}, {"directory", p.top}}
	if u.job != "" {
		keys = append(keys, limitKey{"job", u.job})
	}
	if u.mount.Load() {
		keys = append(keys, limitKey{zones.Servers, zones.Fuse})
	}
	return keys
}

func minus(a, b []uint64) []uint64 {
	d := slices.Clone(a)
	for i := range b {
		d[i] -= b[i]
	}
	return d
}

func plus(a, b []uint64) []uint64 {
	if a == nil {
		return slices.Clone(b)
	}
	for i := range b {
		a[i] += b[i]
	}
	return a
}
