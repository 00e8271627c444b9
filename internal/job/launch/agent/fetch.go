package agent

import (
	"context"
	"errors"
	"slices"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/job/attach/pace"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/stage"
)

func probeSource(ctx context.Context, p stage.SourcePlan) (control.None, error) {
	source, err := p.Open()
	if err != nil {
		return control.None{}, err
	}
	return control.None{}, source.Probe(ctx)
}

func (a *agent) addFetcher(_ context.Context, r control.FetchRequest) (control.None, error) {
	a.updateState(func(s *control.NodeState) {
		// A retried request must not start a second fetcher, which would double this node's share of the limit.
		if !slices.ContainsFunc(s.Fetches, func(old control.FetchRequest) bool { return old.Secret == r.Secret }) {
			s.Fetches = append(s.Fetches, r)
			a.fetchers.Go(func() { a.fetch(r) })
		}
	})
	return control.None{}, nil
}

// fetch runs until the agent's client is released.
func (a *agent) fetch(r control.FetchRequest) {
	gate := pace.NewGate(r.Requests)
	a.gates.Store(r.Secret, gate)
	for ctx := a.fetchers.Ctx; ctx.Err() == nil; backoff.Sleep(ctx, control.PingInterval) {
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

func (a *agent) paceFetcher(_ context.Context, r control.PaceRequest) (pace.Sample, error) {
	gate, ok := a.gates.Load(r.Secret)
	if !ok {
		return pace.Sample{}, errors.New("the fetcher has not started")
	}
	return gate.(*pace.Gate).Exchange(r.Requests), nil
}
