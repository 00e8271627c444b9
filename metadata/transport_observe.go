package metadata

import (
	"context"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/stats/zones"
)

// observedTransport records the followers' progress. It also records AppendEntries RPCs, including
// heartbeats, in one upstream zone per follower, so that a slow follower is visible.
type observedTransport struct {
	Transport
	zones    *zones.Set // may be nil
	progress *followerProgress
}

// appendObserver receives the outcome of an AppendEntries RPC.
type appendObserver func(sent time.Time, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse, err error)

// newObserver takes an address in the format of [memberAddress].
func (c observedTransport) newObserver(id raft.ServerID, member raft.ServerAddress) appendObserver {
	var z *zones.Zone
	if c.zones != nil {
		z = c.zones.Zone(zones.Upstreams+"@metadata", string(member[strings.LastIndexByte(string(member), '@')+1:]))
	}
	return func(sent time.Time, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse, err error) {
		if err == nil && resp.Success {
			c.progress.record(id, req)
		}
		if z != nil {
			recordAppend(z, sent, req, resp, err)
		}
	}
}

func recordAppend(
	z *zones.Zone, sent time.Time, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse, err error,
) {
	r := zones.Request{Elapsed: time.Since(sent)}
	switch r.Response = r.Elapsed; {
	case err != nil:
		r.Class = zones.Timeout
	case !resp.Success:
		r.Class = zones.Retry
	default:
		for _, e := range req.Entries {
			r.Out += int64(len(e.Data))
		}
	}
	z.Record(r)
}

// AppendEntries implements [raft.Transport].
func (c observedTransport) AppendEntries(
	id raft.ServerID, addr raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	sent := time.Now()
	err := c.Transport.AppendEntries(id, addr, req, resp)
	c.newObserver(id, addr)(sent, req, resp, err)
	return err
}

// AppendEntriesPipeline implements [raft.Transport].
func (c observedTransport) AppendEntriesPipeline(id raft.ServerID, addr raft.ServerAddress,
) (raft.AppendPipeline, error) {
	inner, err := c.Transport.AppendEntriesPipeline(id, addr)
	if err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	p := &observedPipeline{AppendPipeline: inner, responses: make(chan raft.AppendFuture), stop: stop}
	p.forwarder.Go(func() { p.forwardResponses(ctx, c.newObserver(id, addr)) })
	return p, nil
}

type observedPipeline struct {
	raft.AppendPipeline
	responses chan raft.AppendFuture
	stop      func()
	forwarder sync.WaitGroup
}

func (p *observedPipeline) forwardResponses(ctx context.Context, observe appendObserver) {
	for ctx.Err() == nil {
		select {
		case f := <-p.AppendPipeline.Consumer():
			err := f.Error() // must be called before Response
			observe(f.Start(), f.Request(), f.Response(), err)
			if err != nil || !f.Response().Success {
				// Raft reads no further response, but may still send, and would then block forever.
				_ = p.AppendPipeline.Close()
			}
			select {
			case p.responses <- f:
			case <-ctx.Done():
			}
		case <-ctx.Done():
		}
	}
}

// Consumer implements [raft.AppendPipeline].
func (p *observedPipeline) Consumer() <-chan raft.AppendFuture { return p.responses }

// Close implements [raft.AppendPipeline].
func (p *observedPipeline) Close() error {
	p.stop()
	p.forwarder.Wait()
	return p.AppendPipeline.Close()
}
