package node

import (
	"cmp"
	"context"
	"maps"
	"net/http"
	"os/user"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// clientCaches are those that clients may tell of.
var clientCaches = []string{"client data", "client places", "mount data", "mount names"}

// hearUses counts what a client has done, and returns what it may do from now on.
func (n *Node) hearUses(ctx context.Context, r *wire.KeepAliveRequest) []wire.Limit {
	var all zones.Counts
	var limits []wire.Limit
	for i := range r.Uses {
		u := &r.Uses[i]
		if u.Filter == zones.Servers && u.Name == zones.Fuse {
			z := n.zones.Zone(zones.Servers, u.Name)
			z.Tell(u.Numbers)
			if _, known := n.mounts.LoadOrStore(r.Session, z); !known {
				z.Enter()
			}
		}
		if len(u.Name) > posix.NameMax+1 || u.Filter == "client" || !slices.Contains(config.Filters, u.Filter) {
			continue
		}
		if !n.zones.Zone(zones.Filters+"@"+u.Filter, u.Name).Tell(u.Numbers) {
			continue // of another version
		}
		if u.Filter == "user" {
			all.Tell(u.Numbers)
		}
		limits = n.limit(limits, r.Session, u, u.Name)
	}
	for i := range r.Caches {
		c := &r.Caches[i]
		if slices.Contains(clientCaches, c.Name) && len(c.Numbers) == len(zones.CacheNumbers{}) {
			n.zones.TellCache(c.Name, r.Session, c.Max, c.Used, (*zones.CacheNumbers)(c.Numbers))
		}
	}
	if n.limits.none() {
		return nil
	}
	name, numbers := zones.ClientOf(ctx), all.Numbers()
	if l := n.limits.find("client", name); l != nil && l.Bytes > 0 {
		n.zones.Zone(writtenIn["client"], name).Tell(numbers)
	}
	return n.limit(limits, r.Session, &wire.Use{Filter: "client", Numbers: numbers}, name)
}

// limit appends the limit of what was used, if it has one. name is whose limit it is.
func (n *Node) limit(all []wire.Limit, session uint64, u *wire.Use, name string) []wire.Limit {
	l := n.limits.find(u.Filter, name)
	if l == nil {
		return all
	}
	m := wire.Limit{Filter: u.Filter, Name: u.Name, Quota: (l.Bytes > 0 || l.Files > 0) && writtenIn[u.Filter] == ""}
	m.Full = l.Bytes > 0 && n.heldBy(u.Filter, name).Bytes >= l.Bytes
	m.Bytes, m.Requests = n.limits.share(l, limitKey{u.Filter, name}, session, u.Numbers, time.Now())
	return append(all, m)
}

// userOf returns the name that clients have for a user, if their machines know the same ones.
func userOf(uid uint32) string {
	id := strconv.FormatUint(uint64(uid), 10)
	if u, err := user.LookupId(id); err == nil {
		return u.Username
	}
	return id
}

func uidOf(name string) uint32 {
	if u, err := user.Lookup(name); err == nil {
		name = u.Uid
	}
	uid, err := strconv.ParseUint(name, 10, 32)
	if err != nil {
		return posix.Keep // who owns nothing
	}
	return uint32(uid)
}

type limitKey struct{ filter, name string }

// limits are those of the configuration, and who shares them.
type limits struct {
	set atomic.Pointer[map[limitKey]config.Limit] // nil = none

	mu     sync.Mutex
	takers map[limitKey]map[uint64]taking // by session
	tops   []state.Top                    // that have a quota, as they were last weighed; never changed, only replaced
}

// taking is what a session has lately taken of a limit, per second.
type taking struct {
	at              time.Time
	bytes, requests float64
}

// takingAge is for how long a client counts that tells nothing more.
const takingAge = 3 * time.Second

func (l *limits) apply(all []config.Limit) {
	if len(all) == 0 {
		l.set.Store(nil)
		return
	}
	set := map[limitKey]config.Limit{}
	for _, x := range all {
		set[limitKey{x.Filter, x.Name}] = x
	}
	l.set.Store(&set)
}

func (l *limits) none() bool { return l.set.Load() == nil }

// find returns a limit, or nil. One for each user is not for root.
func (l *limits) find(filter, name string) *config.Limit {
	set := l.set.Load()
	if set == nil {
		return nil
	}
	x, ok := (*set)[limitKey{filter, name}]
	if !ok && !(filter == "user" && name == "root") {
		x, ok = (*set)[limitKey{filter, "*"}]
	}
	if !ok {
		return nil
	}
	return &x
}

// share returns what a session may take of a limit in a second, given what it has taken since it was last heard. Sessions that take less
// than an equal part leave the rest to the others.
func (l *limits) share(limit *config.Limit, key limitKey, session uint64, numbers []uint64, now time.Time) (bytes, requests uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.takers == nil {
		l.takers = map[limitKey]map[uint64]taking{}
	}
	all := l.takers[key]
	if all == nil {
		maps.DeleteFunc(l.takers, func(_ limitKey, old map[uint64]taking) bool { // names come from clients, any number of them
			maps.DeleteFunc(old, func(_ uint64, t taking) bool { return now.Sub(t.at) > takingAge })
			return len(old) == 0
		})
		all = map[uint64]taking{}
		l.takers[key] = all
	}
	secs := 1.0
	if last, ok := all[session]; ok {
		secs = max(now.Sub(last.at).Seconds(), 0.1)
	}
	all[session] = taking{now, float64(zones.BytesOf(numbers)) / secs, float64(zones.RequestsOf(numbers)) / secs}
	var byBytes, byRequests []float64
	for id, t := range all {
		if now.Sub(t.at) > takingAge {
			delete(all, id)
			continue
		}
		byBytes, byRequests = append(byBytes, t.bytes), append(byRequests, t.requests)
	}
	return level(limit.ByteRate, byBytes), level(limit.RequestRate, byRequests)
}

// level returns up to where each of those who take something may take it, so that together they take no more than total. Whoever takes
// less may take a little more than now.
func level(total int64, takes []float64) uint64 {
	if total == 0 {
		return 0
	}
	slices.Sort(takes)
	left := float64(total)
	for i, t := range takes {
		equal := left / float64(len(takes)-i)
		if t *= 1.1; t > equal {
			return uint64(max(equal, 1))
		}
		left -= t
	}
	return uint64(max(left+takes[len(takes)-1], 1))
}

// limitStatus is a limit with what its user holds.
type limitStatus struct {
	Filter      string `json:"filter"`
	Name        string `json:"name"`
	Bytes       int64  `json:"bytes,omitempty"`
	Files       int64  `json:"files,omitempty"`
	ByteRate    int64  `json:"bytes_per_sec,omitempty"`
	RequestRate int64  `json:"requests_per_sec,omitempty"`
	BytesOwned  int64  `json:"bytes_owned"`
	FilesOwned  int64  `json:"files_owned"`
}

// tellLimits answers with the limits of this node's configuration, and how much belongs to each user who has one.
func (n *Node) tellLimits(w http.ResponseWriter, r *http.Request) {
	all := []limitStatus{}
	add := func(name string, l *config.Limit, h state.Owned) {
		all = append(all, limitStatus{l.Filter, name, l.Bytes, l.Files, l.ByteRate, l.RequestRate, h.Bytes, h.Files})
	}
	for _, l := range n.cfg.Load().Cluster.Limits() {
		if l.Filter != "user" {
			add(l.Name, &l, n.heldBy(l.Filter, l.Name))
		}
	}
	for _, top := range n.limits.weighed() {
		if l := n.limits.find("directory", top.Path); l != nil && l.Name == "*" {
			add(top.Path, l, top.Owned)
		}
	}
	var owned map[uint32]state.Owned
	_ = n.meta.View(r.Context(), metadata.Local, func(s *state.State) error { // which never fails
		owned = s.Owned()
		return nil
	})
	for uid, h := range owned {
		name := userOf(uid)
		if l := n.limits.find("user", name); l != nil {
			add(name, l, h)
		}
	}
	slices.SortFunc(all, func(a, b limitStatus) int {
		return cmp.Or(cmp.Compare(a.Filter, b.Filter), cmp.Compare(a.Name, b.Name))
	})
	reply(w, all)
}
