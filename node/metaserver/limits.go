package metaserver

import (
	"cmp"
	"os/user"
	"slices"
	"strconv"
	"sync/atomic"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/stats/zones"
)

// limits holds the configured rate limits, and the quotas on the bytes that jobs and clients write.
type limits struct {
	zones *zones.Set
	set   atomic.Pointer[limitSet] // not nil after the first SetLimits
}

type limitSet struct {
	list  []config.Limit
	byKey map[limitKey]config.Limit
}

type limitKey struct{ filter, name string }

// SetLimits replaces the configured limits. It retains all.
func (q *limits) SetLimits(all []config.Limit) {
	set := map[limitKey]config.Limit{}
	for _, x := range all {
		set[limitKey{x.Filter, x.Name}] = x
		if uid, err := strconv.ParseUint(x.Name, 10, 32); err == nil && x.Filter == "user" {
			set[limitKey{x.Filter, lookupUserName(uint32(uid))}] = x // usage is accounted by name
		}
	}
	q.set.Store(&limitSet{all, set})
}

func (q *limits) isEmpty() bool { return len(q.set.Load().list) == 0 }

// find returns the limit that applies to name, or nil. The wildcard user limit excludes root.
func (q *limits) find(filter, name string) *config.Limit {
	set := q.set.Load()
	x, ok := set.byKey[limitKey{filter, name}]
	if !ok && !(filter == "user" && name == "root") {
		x, ok = set.byKey[limitKey{filter, "*"}]
	}
	if !ok {
		return nil
	}
	return &x
}

// writeQuotaGroups names the zone groups that count bytes written by jobs and clients, which own no
// files. filter@client is unsuitable: it counts only this node's traffic, and not only file data.
var writeQuotaGroups = map[string]string{"job": zones.Filters + "@job", "client": zones.Filters + "@writer"}

// countWritten returns the bytes written by a job or client, and 0 for other filters.
func (q *limits) countWritten(filter, name string) int64 {
	if group := writeQuotaGroups[filter]; group != "" {
		return int64(q.zones.BytesReceived(group, name))
	}
	return 0
}

// LimitStatus is a limit and its current usage.
type LimitStatus struct {
	config.Limit
	BytesWritten int64 `json:"bytes_written,omitempty"`
}

// Limits returns the configured limits with their current usage, sorted by filter and name.
func (q *limits) Limits() []LimitStatus {
	all := []LimitStatus{}
	for _, l := range q.set.Load().list {
		written := q.countWritten(l.Filter, l.Name)
		all = append(all, LimitStatus{l, written})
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
