package store

import (
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/util/annotations"
)

// cluster merges the local samples with those of the peers.
type cluster struct {
	*env
	local      storage.Queryable
	gap        func() span // the times for which local may lack samples
	syncStatus func() SyncStatus
}

// gapHeader carries a store's gap, if it has one, in its responses to peers.
const gapHeader = "X-Benchfs-Gap"

// announceGap sets gapHeader.
func (c *cluster) announceGap(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if isLocal(r) {
			if gap := c.gap(); !gap.isEmpty() {
				w.Header().Set(gapHeader, fmt.Sprint(gap.From, gap.To))
			}
		}
		next.ServeHTTP(w, r)
	})
}

func parseGap(h http.Header) (gap span) {
	_, _ = fmt.Sscan(h.Get(gapHeader), &gap.From, &gap.To) // absent means empty
	return gap
}

// errHandedOver marks the failure of a peer whose samples the other stores have taken over.
var errHandedOver = errors.New("it is leaving the cluster")

// coverage tells why a merged answer may be partial.
type coverage struct {
	unreachable []error
	missing     error // no store that has answered has all samples
	current     bool  // this store is not known to have missed writes
}

func (c coverage) warnings() (all annotations.Annotations) {
	for _, err := range append(c.unreachable, c.missing) {
		if err != nil && !errors.Is(err, errHandedOver) {
			all.Add(err)
		}
	}
	return all
}

// strictError is for responses that cannot carry warnings. An unreachable peer is tolerated if this
// store is a current replica of it.
func (c coverage) strictError() error {
	if c.missing == nil && (c.current || len(c.unreachable) == 0) {
		return nil
	}
	return unavailable(fmt.Errorf("the result would be partial: %w", errors.Join(append(c.unreachable, c.missing)...)))
}

// fanout sends the requests for one answer to all peers.
type fanout struct {
	cluster  *cluster
	topology Topology
	synced   SyncStatus
	from, to int64    // milliseconds, inclusive
	failed   sync.Map // peer's address to error; it is not asked again
}

func (c *cluster) newFanout(from, to int64) *fanout {
	// The status is read first. Otherwise it could already belong to the next topology, which lacks a leaving peer.
	synced := c.syncStatus()
	return &fanout{cluster: c, topology: c.cfg.Topology(), synced: synced, from: from, to: to}
}

// isHandedOver reports whether a peer is leaving, and this store has copied it. The leader then lets the peer stop,
// which may happen before this store gets the new topology.
func (f *fanout) isHandedOver(addr string) bool {
	isCopied := f.synced.Version == f.topology.Version && slices.Contains(f.synced.Copied, addr)
	return isCopied && slices.Contains(f.topology.Leaving, addr)
}

// askPeers calls ask for all peers concurrently, and returns the successful results.
func askPeers[T any](f *fanout, ask func(*peer) (T, error)) (answers []T, c coverage) {
	var mu sync.Mutex
	var wg sync.WaitGroup

	// A time is missing from the merged result only if every store that responds lacks it. So start with this
	// store's gap within the requested range, and intersect it with the gap of each peer that succeeds.
	gap := f.cluster.gap().intersect(closedSpan(f.from, f.to))
	for _, addr := range f.topology.Peers {
		wg.Go(func() {
			var answer T
			p := &peer{client: f.cluster.cfg.Client, addr: addr, from: f.from, to: f.to}

			// A query calls this once per selector. Without the memory of failures, it would wait for a dead peer
			// each time.
			known, _ := f.failed.Load(addr)
			err, _ := known.(error)
			if err == nil {
				answer, err = ask(p)
			}
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				f.failed.Store(addr, err)
				if f.isHandedOver(addr) {
					err = fmt.Errorf("%w: %w", errHandedOver, err)
				}
				c.unreachable = append(c.unreachable, fmt.Errorf("query store %s: %w", addr, err))
				return
			}
			answers = append(answers, answer)
			gap = gap.intersect(p.gap)
		})
	}
	wg.Wait()

	// With this, strictError tolerates an unreachable peer, since a current store has the same samples.
	c.current = f.topology.Current

	// A node that has not joined knows no peers, so it cannot tell what the other stores have.
	if f.topology.Unjoined {
		c.missing = errors.New("this node has not joined the cluster yet; other stores may have more samples")
	} else if !gap.isEmpty() {
		c.missing = describeGap(gap)
	}
	return answers, c
}

func describeGap(gap span) error {
	const reason = "no reachable store has a complete copy of them"

	// A gap without a known start begins at math.MinInt64, or at 1, which is the Topology.Behind of a new store.
	if gap.From <= 1 {
		return fmt.Errorf("samples before %s may be missing: %s", formatDate(gap.To), reason)
	}
	return fmt.Errorf("samples from %s to %s may be missing: %s", formatDate(gap.From), formatDate(gap.To), reason)
}

// callPeers forwards r to all peers, unless it came from one. from and to are the times that it
// concerns, in milliseconds.
func callPeers[T any](c *cluster, r *http.Request, from, to int64) ([]T, coverage) {
	if isLocal(r) {
		return nil, coverage{}
	}
	return askPeers(c.newFanout(from, to), func(p *peer) (data T, err error) {
		err = p.call(r.Context(), http.MethodPost, r.URL.Path, r.Form, &data)
		return data, err
	})
}

// callPeersForAllTime is callPeers for requests without a time range.
func callPeersForAllTime[T any](c *cluster, r *http.Request) ([]T, coverage) {
	return callPeers[T](c, r, math.MinInt64, math.MaxInt64)
}

// queryable returns a merged view of this store and, unless local is set, its peers. Partial results
// have warnings.
func (c *cluster) queryable(local bool) storage.Queryable { return c.fanoutQueryable(local, false) }

// strictQueryable is for responses that cannot carry warnings. Its Select fails instead.
func (c *cluster) strictQueryable(local bool) storage.Queryable {
	return c.fanoutQueryable(local, true)
}

func (c *cluster) fanoutQueryable(local, strict bool) storage.Queryable {
	t := c.cfg.Topology()
	hasEverything := func() bool { return len(t.Peers) == 0 && !t.Unjoined && c.gap().isEmpty() }
	if local || hasEverything() {
		return c.local
	}
	return storage.QueryableFunc(func(from, to int64) (storage.Querier, error) {
		q, err := c.local.Querier(from, to)
		if err != nil {
			return nil, err
		}
		return &fanoutQuerier{q, c.newFanout(from, to), strict}, nil
	})
}

// fanoutQuerier merges a local querier with the peers.
type fanoutQuerier struct {
	storage.Querier
	fanout *fanout
	strict bool
}

// Select implements [storage.Querier].
func (q *fanoutQuerier) Select(
	ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher,
) storage.SeriesSet {
	sets, c := askPeers(q.fanout, func(p *peer) (storage.SeriesSet, error) {
		// Read the whole response first. If a stream broke during the merge, the query would fail, although the
		// other stores have the same samples.
		all, err := p.readSeries(ctx, hints, matchers)
		return storage.NewSeriesSetFromChunkSeriesSet(&chunkSeriesList{all: all}), err
	})
	if err := c.strictError(); q.strict && err != nil {
		return storage.ErrSeriesSet(err)
	}

	// An empty set carries the warnings through the merge, which needs sorted input and removes the duplicates.
	warnings := storage.NewSeriesSetFromChunkSeriesSet(&chunkSeriesList{warnings: c.warnings()})
	sets = append(sets, q.Querier.Select(ctx, true, hints, matchers...), warnings)
	return storage.NewMergeSeriesSet(sets, 0, storage.ChainedSeriesMerge)
}

// LabelNames implements [storage.Querier].
func (q *fanoutQuerier) LabelNames(
	ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	return q.LabelValues(ctx, "", hints, matchers...)
}

// LabelValues implements [storage.Querier]. It returns the label names if name is "".
func (q *fanoutQuerier) LabelValues(
	ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher,
) ([]string, annotations.Annotations, error) {
	local, _, err := listLabels(ctx, q.Querier, name, hints, matchers)
	if err != nil {
		return nil, nil, err
	}
	found, c := askPeers(q.fanout, func(p *peer) ([]string, error) { return p.fetchLabels(ctx, name, hints, matchers) })
	all := slices.Concat(append(found, local)...)
	slices.Sort(all)
	return slices.Compact(all), c.warnings(), nil
}
