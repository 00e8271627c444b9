package server

import (
	"cmp"
	"context"
	"os/user"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
)

// quotas holds the configured limits and the usage of directories. Followers maintain it too, so
// that quotas are enforced immediately after failover.
type quotas struct {
	meta  *metadata.Service
	zones *zones.Set
	set   atomic.Pointer[limitSet] // nil if there are no limits

	mu   sync.Mutex
	dirs []state.TopDir // result of the last scan; replaced, never modified
}

type limitSet struct {
	list  []config.Limit
	byKey map[limitKey]config.Limit
}

type limitKey struct{ filter, name string }

func (q *quotas) setLimits(all []config.Limit) {
	if len(all) == 0 {
		q.set.Store(nil)
		return
	}
	set := map[limitKey]config.Limit{}
	for _, x := range all {
		set[limitKey{x.Filter, x.Name}] = x
		if uid, err := strconv.ParseUint(x.Name, 10, 32); err == nil && x.Filter == "user" {
			set[limitKey{x.Filter, lookupUserName(uint32(uid))}] = x // usage is accounted by name
		}
	}
	q.set.Store(&limitSet{all, set})
}

func (q *quotas) isEmpty() bool { return q.set.Load() == nil }

func (q *quotas) configured() []config.Limit {
	if set := q.set.Load(); set != nil {
		return set.list
	}
	return nil
}

// limitsFiles reports whether any quota limits the number of files.
func (q *quotas) limitsFiles() bool {
	return slices.ContainsFunc(q.configured(), func(l config.Limit) bool { return l.Files > 0 })
}

// find returns the limit that applies to name, or nil. The wildcard user limit excludes root.
func (q *quotas) find(filter, name string) *config.Limit {
	set := q.set.Load()
	if set == nil {
		return nil
	}
	x, ok := set.byKey[limitKey{filter, name}]
	if !ok && !(filter == "user" && name == "root") {
		x, ok = set.byKey[limitKey{filter, "*"}]
	}
	if !ok {
		return nil
	}
	return &x
}

// quota returns the quota of a user or directory. The zero value means unlimited, as for root.
func (q *quotas) quota(filter, name string) state.Usage {
	if x := q.find(filter, name); x != nil && name != "root" {
		return state.Usage{Files: x.Files, Bytes: x.Bytes}
	}
	return state.Usage{}
}

// directoryUsage returns the usage of the directories that have a quota.
func (q *quotas) directoryUsage() []state.TopDir {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.dirs
}

// writeQuotaGroups names the zone groups that count bytes written by jobs and clients, which own no
// files. filter@client is unsuitable: it counts only this node's traffic, and not only file data.
var writeQuotaGroups = map[string]string{"job": zones.Filters + "@job", "client": zones.Filters + "@writer"}

// usageOf returns the usage charged to a quota: the files of a user or directory, or the bytes
// written by a job or client.
func (q *quotas) usageOf(filter, name string) (used state.Usage) {
	if group := writeQuotaGroups[filter]; group != "" {
		return state.Usage{Bytes: int64(q.zones.BytesReceived(group, name))}
	}
	if filter == "user" && name != "root" {
		uid := lookupUID(name)
		used, _ = metadata.ReadLocal(context.Background(), q.meta, func(s *state.State) state.Usage { return s.UserUsage(uid) }) // fails only at shutdown
	}
	for _, dir := range q.directoryUsage() {
		if filter == "directory" && dir.Path == name {
			used = dir.Usage
		}
	}
	return used
}

// check returns EDQUOT if e would exceed a user or directory quota.
func (q *quotas) check(ctx context.Context, e *command.Entry) error {
	if q.isEmpty() {
		return nil
	}
	var limit state.Usage
	switch e.Cmd.(type) {
	case *command.Rename, *command.Link: // already charged to the owner
	default:
		if e.Cred.UID != 0 {
			limit = q.quota("user", lookupUserName(e.Cred.UID))
		}
	}
	dirs := q.directoryUsage()
	if limit == (state.Usage{}) && len(dirs) == 0 {
		return nil
	}
	return q.meta.Read(ctx, func(s *state.State) syscall.Errno {
		added, below := s.UsageDelta(e)
		full := func(t state.TopDir) bool { return t.Ino == below && t.Exceeds(added, q.quota("directory", t.Path)) }
		if s.UserUsage(e.Cred.UID).Exceeds(added, limit) || slices.ContainsFunc(dirs, full) {
			return syscall.EDQUOT
		}
		return 0
	})
}

// scanLoop recomputes directory usage every second, or less often to stay within 2% of a CPU.
// Incremental accounting would require each inode to know its top-level directory, and would make
// the cost of a rename proportional to the subtree.
func (q *quotas) scanLoop(ctx context.Context) error {
	for {
		start := time.Now()
		var dirs []state.TopDir
		if slices.ContainsFunc(q.configured(), func(l config.Limit) bool { return l.Filter == "directory" && l.Bytes+l.Files > 0 }) {
			if s, err := metadata.ReadLocal(ctx, q.meta, (*state.State).Freeze); err == nil {
				dirs = s.TopDirs(func(path string) bool { return q.quota("directory", path) != state.Usage{} })
			}
		}
		q.mu.Lock()
		q.dirs = dirs
		q.mu.Unlock()
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(min(max(time.Second, 50*time.Since(start)), time.Minute)):
		}
	}
}

// LimitStatus is a limit and its current usage.
type LimitStatus struct {
	Filter      string `json:"filter"`
	Name        string `json:"name"`
	Bytes       int64  `json:"bytes,omitempty"`
	Files       int64  `json:"files,omitempty"`
	ByteRate    int64  `json:"bytes_per_sec,omitempty"`
	RequestRate int64  `json:"requests_per_sec,omitempty"`
	BytesOwned  int64  `json:"bytes_owned"`
	FilesOwned  int64  `json:"files_owned"`
}

func (q *quotas) status(ctx context.Context) []LimitStatus {
	all := []LimitStatus{}
	add := func(name string, l *config.Limit, used state.Usage) {
		all = append(all, LimitStatus{l.Filter, name, l.Bytes, l.Files, l.ByteRate, l.RequestRate, used.Bytes, used.Files})
	}
	for _, l := range q.configured() {
		if l.Filter != "user" {
			add(l.Name, &l, q.usageOf(l.Filter, l.Name))
		}
	}
	for _, dir := range q.directoryUsage() {
		if l := q.find("directory", dir.Path); l != nil && l.Name == "*" {
			add(dir.Path, l, dir.Usage)
		}
	}
	owned, _ := metadata.ReadLocal(ctx, q.meta, (*state.State).UsageByUser) // fails only at shutdown
	for uid, used := range owned {
		name := lookupUserName(uid)
		if l := q.find("user", name); l != nil {
			add(name, l, used)
		}
	}
	slices.SortFunc(all, func(a, b LimitStatus) int {
		return cmp.Or(cmp.Compare(a.Filter, b.Filter), cmp.Compare(a.Name, b.Name))
	})
	return all
}

// lookupUserName returns the local name of uid, or its decimal form. Clients are assumed to share
// the user database.
func lookupUserName(uid uint32) string {
	id := strconv.FormatUint(uint64(uid), 10)
	if u, err := user.LookupId(id); err == nil {
		return u.Username
	}
	return id
}

func lookupUID(name string) uint32 {
	if u, err := user.Lookup(name); err == nil {
		name = u.Uid
	}
	uid, err := strconv.ParseUint(name, 10, 32)
	if err != nil {
		return posix.KeepID // an ID that owns no files
	}
	return uint32(uid)
}
