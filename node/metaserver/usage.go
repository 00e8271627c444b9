package metaserver

import (
	"context"
	"slices"
	"time"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/rpc/wire"
)

// clientCaches lists the cache zones that clients may report.
var clientCaches = []string{"client data", "client locations", "mount data", "mount metadata"}

// recordUsage adds the usage in a keep-alive to the zones and returns the client's new limits.
func (l *leader) recordUsage(ctx context.Context, r *wire.KeepAliveRequest) []wire.Limit {
	// A client sends a report again if our reply is lost. It still needs its limits then, so the counters are checked
	// as usual, but are not added to the zones.
	isNew := l.admitReport(r.Report.Client, r.Report.Seq)
	merge := func(z *zones.Zone, counters []uint64) bool {
		if !isNew {
			return new(zones.Counters).Merge(counters)
		}
		return z.Merge(counters)
	}

	var total zones.Counters
	var limits []wire.Limit
	for i := range r.Report.Usage {
		u := &r.Report.Usage[i]

		// The leader serves no FUSE requests itself, so that zone consists of what the mounts report.
		if u.Filter == zones.Servers && u.Name == zones.Fuse && r.Session != 0 {
			z := l.cfg.Zones.Zone(zones.Servers, u.Name)
			merge(z, u.Counters)
			l.sessions.countMount(r.Session, z)
		}

		// Names come from the client and become labels of metrics, so only known filters and bounded names are
		// accepted. The longest is a slash and a directory's name. A client may not name itself, or it could evade
		// its limit.
		if len(u.Name) > posix.NameMax+1 || u.Filter == "client" || !slices.Contains(config.Filters, u.Filter) {
			continue
		}
		if !merge(l.cfg.Zones.Zone(zones.Filters+"@"+u.Filter, u.Name), u.Counters) {
			continue // counters from an incompatible client version
		}

		// Each request is reported under its user, its directory and its job. Summing only the users counts it
		// once.
		if u.Filter == "user" {
			total.Merge(u.Counters)
		}
		limits = l.appendLimit(limits, r.Session, u, u.Name)
	}

	for i := range r.Report.Caches {
		c := &r.Report.Caches[i]

		// As above, unknown names must not become labels. The conversion to an array would panic if the client had
		// sent too few counters.
		if isNew && slices.Contains(clientCaches, c.Name) && len(c.Counters) == len(zones.CacheStats{}) {
			l.cfg.Zones.MergeCache(c.Name, r.Session, c.Max, c.Used, (*zones.CacheStats)(c.Counters))
		}
	}

	// The client's own limit is found by the name that its connection gives it. Its bytes are recorded only if it
	// has a quota, to avoid another zone for each client.
	if l.limits.isEmpty() {
		return nil
	}
	name := zones.ClientOf(ctx)
	numbers := total.Snapshot()
	if limit := l.limits.find("client", name); limit != nil && limit.Bytes > 0 {
		merge(l.cfg.Zones.Zone(writeQuotaGroups["client"], name), numbers)
	}
	return l.appendLimit(limits, r.Session, &wire.Usage{Filter: "client", Counters: numbers}, name)
}

// appendLimit appends the session's share of the limit for name, if one is configured.
func (l *leader) appendLimit(all []wire.Limit, session uint64, u *wire.Usage, name string) []wire.Limit {
	limit := l.limits.find(u.Filter, name)
	if limit == nil || session == 0 {
		return all
	}
	m := wire.Limit{Filter: u.Filter, Name: u.Name}
	m.Full = limit.Bytes > 0 && l.limits.countWritten(u.Filter, name) >= limit.Bytes
	m.Bytes, m.Requests = l.rates.allocate(limit, limitKey{u.Filter, name}, session, u.Counters, time.Now())
	return append(all, m)
}
