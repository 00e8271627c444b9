package launch

import (
	"cmp"
	"context"
	"slices"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/attach/pace"
	"github.com/benchfs/benchfs/internal/job/stage"
)

// fetchRequest makes an agent a fetcher of an attached source.
type fetchRequest struct {
	*attach.Attachment
	Requests int // its initial share of the cluster's limit
}

// attachSource makes a source appear. userLimit is that of [pace.NewController].
func (g *group) attachSource(ctx context.Context, a *attach.Attachment, userLimit int) error {
	if a.Writable {
		if err := a.Record(g.client.WithContext(ctx)); err != nil {
			return err
		}
	}
	if err := g.startFetchers(ctx, g.client, a, userLimit); err != nil {
		return err
	}

	// The directory appears only once there are fetchers to serve it. Publish modifies the attachment, and
	// therefore gets a copy: the nodes' states point to the original, which a relaunch may be encoding.
	return new(*a).Publish(g.client.WithContext(ctx))
}

// startFetchers divides the requests among the nodes that see the source. If none does, this process fetches.
func (g *group) startFetchers(ctx context.Context, fsys *client.FS, a *attach.Attachment, userLimit int) error {
	controller := pace.NewController(userLimit, len(g.nodes))
	limit := controller.Limit()
	fetchers := &fetcherSet{source: a, nodes: g.nodes, maxShare: cmp.Or(userLimit, pace.HostRequests)}

	// After an error, the fetchers that have started keep their shares until the agents stop.
	if err := fetchers.recruit(ctx, max(limit/minFetcherRequests, 1), limit); err != nil || ctx.Err() != nil {
		return cmp.Or(ctx.Err(), err)
	}

	// The tasks run under g.ctx, because ctx ends at SIGTERM, after which the command may still read.
	exchange := func(limit int) pace.Sample { return fetchers.exchange(g.ctx, limit) }
	if len(fetchers.members) == 0 {
		gate := pace.NewGate(limit)
		f, err := a.NewFetcher(fsys, gate, func(text string) { g.log.Print(text) })
		if err != nil {
			return err
		}
		g.watchers.Go(func() { f.Run(g.ctx) })
		controller = pace.NewController(userLimit, 1)
		exchange = gate.Exchange
	}
	g.watchers.Go(func() { pace.Run(g.ctx, controller, g.findLocation(a).CountErrors(exchange)) })
	return nil
}

func probeSource(ctx context.Context, p stage.SourcePlan) (none, error) {
	source, err := p.Open()
	if err != nil {
		return none{}, err
	}
	return none{}, source.Probe(ctx)
}

func (a *agent) addFetcher(_ context.Context, r fetchRequest) (none, error) {
	a.updateState(func(s *nodeState) {
		// A retried request must not start a second fetcher, which would double this node's share of the limit.
		if !slices.ContainsFunc(s.Fetches, func(old fetchRequest) bool { return old.Secret == r.Secret }) {
			s.Fetches = append(s.Fetches, r)
			a.fetchers.Go(func() { a.fetch(r) })
		}
	})
	return none{}, nil
}

// fetch runs until the agent's client is released.
func (a *agent) fetch(r fetchRequest) {
	gate := pace.NewGate(r.Requests)
	a.gates.Store(r.Secret, gate)
	for ctx := a.fetchers.Ctx; ctx.Err() == nil; backoff.Sleep(ctx, pingInterval) {
		c, _, err := a.connect(ctx)
		if err != nil {
			continue // the daemons are restarting
		}
		f, err := r.NewFetcher(c, gate, a.events.add)
		if err != nil {
			a.events.add("cannot fetch from an attached source: " + err.Error())
			return
		}
		f.Run(ctx)
	}
}
