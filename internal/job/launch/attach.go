package launch

import (
	"cmp"
	"context"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/attach/pace"
)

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
	return new(*a).Publish(ctx, g.client)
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
