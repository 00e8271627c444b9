package launch

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/stage"
)

const (
	// minFetcherRequests is the smallest share of the limit that is worth a fetcher, each of which polls all nodes.
	// It is a judgment, and gives a large job fewer fetchers than nodes.
	minFetcherRequests = 4

	// probeTimeout is a judgment too. A node whose firewall drops requests to S3 delays the job's start by this
	// much.
	probeTimeout = 10 * time.Second
)

// fetchRequest makes an agent a fetcher of an attached source.
type fetchRequest struct {
	*attach.Attachment
	Requests int // its share of the cluster's limit
}

// attachSource divides the requests among the nodes that see the source. If none does, this process fetches.
func (g *group) attachSource(ctx context.Context, a *attach.Attachment, requests int) error {
	// The source was checked on the launching host, but a compute node may lack that file system or a route to S3.
	// A fetcher there would fail the reads that it is assigned. So a failed probe only excludes the node.
	var mu sync.Mutex
	var able []*node
	candidates := g.nodes[:min(len(g.nodes), max(requests/minFetcherRequests, 1))]
	_ = visitAll(candidates, probeTimeout, func(ctx context.Context, n *node) error {
		_, err := methodProbe.retry(ctx, n, a.Source)
		mu.Lock()
		if err == nil {
			able = append(able, n)
		}
		mu.Unlock()
		return nil
	})

	// With no such node, this process fetches alone with the whole limit. It runs under g.ctx, because ctx ends at
	// SIGTERM, after which the command may still read. startAll below has nothing to do.
	if len(able) == 0 {
		f, err := a.NewFetcher(g.client, requests, func(text string) { g.log.Print(text) })
		if err != nil {
			return err
		}
		g.watchers.Go(func() { f.Run(g.ctx) })
	}

	// Fixed shares make the limit hold for the whole cluster without any coordination among the fetchers.
	err := startAll(ctx, able, func(ctx context.Context, n *node) error {
		r := fetchRequest{a, requests / len(able)}

		// Recorded before it is sent, so that an agent that is relaunched at any later time fetches too.
		n.update(func() { n.state.Fetches = append(n.state.Fetches, r) })
		_, err := methodFetch.retry(ctx, n, r)
		return err
	})
	// Fetchers that have started are not undone here. An error fails the job's start, which stops all agents.
	if err != nil {
		return err
	}

	// The directory appears only once there are fetchers to serve it. Publish modifies the attachment, and
	// therefore gets a copy: the nodes' states point to the original, which a relaunch may be encoding.
	return new(*a).Publish(g.client.WithContext(ctx))
}

func probeSource(ctx context.Context, p stage.SourcePlan) (none, error) {
	source, err := p.Open()
	if err != nil {
		return none{}, err
	}
	return none{}, source.Probe(ctx)
}

func (a *agent) addFetcher(_ context.Context, r fetchRequest) (none, error) {
	return none{}, a.updateState(func(s *nodeState) {
		// A retried request must not start a second fetcher, which would double this node's share of the limit.
		if !slices.ContainsFunc(s.Fetches, func(old fetchRequest) bool { return old.Secret == r.Secret }) {
			s.Fetches = append(s.Fetches, r)
			a.fetchers.Go(func() { a.fetch(r) })
		}
	})
}

// fetch runs until the agent's client is released.
func (a *agent) fetch(r fetchRequest) {
	for ctx := a.fetchers.Ctx; ctx.Err() == nil; backoff.Sleep(ctx, pingInterval) {
		c, _, err := a.connect(ctx)
		if err != nil {
			continue // the daemons are restarting
		}
		f, err := r.NewFetcher(c, r.Requests, a.events.add)
		if err != nil {
			a.events.add("cannot fetch from an attached source: " + err.Error())
			return
		}
		f.Run(ctx)
	}
}
