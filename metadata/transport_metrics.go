package metadata

import (
	"context"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

// instrumentedTransport records AppendEntries RPCs, including heartbeats, in one upstream zone per
// follower, so that a slow follower is visible.
type instrumentedTransport struct {
	Transport
	zones *zones.Set
}

// zone returns the zone for an address in the format of [memberAddress].
func (c instrumentedTransport) zone(member raft.ServerAddress) *zones.Zone {
	return c.zones.Zone(zones.Upstreams+"@metadata", string(member[strings.LastIndexByte(string(member), '@')+1:]))
}

func recordAppend(z *zones.Zone, sent time.Time, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse, err error) {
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
func (c instrumentedTransport) AppendEntries(id raft.ServerID, addr raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	sent := time.Now()
	err := c.Transport.AppendEntries(id, addr, req, resp)
	recordAppend(c.zone(addr), sent, req, resp, err)
	return err
}

// AppendEntriesPipeline implements [raft.Transport].
func (c instrumentedTransport) AppendEntriesPipeline(id raft.ServerID, addr raft.ServerAddress) (raft.AppendPipeline, error) {
	inner, err := c.Transport.AppendEntriesPipeline(id, addr)
	if err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	p := &instrumentedPipeline{AppendPipeline: inner, responses: make(chan raft.AppendFuture), stop: stop}
	p.forwarder.Go(func() { p.forwardResponses(ctx, c.zone(addr)) })
	return p, nil
}

type instrumentedPipeline struct {
	raft.AppendPipeline
	responses chan raft.AppendFuture
	stop      func()
	forwarder sync.WaitGroup
}

func (p *instrumentedPipeline) forwardResponses(ctx context.Context, z *zones.Zone) {
	for ctx.Err() == nil {
		select {
		case f := <-p.AppendPipeline.Consumer():
			err := f.Error() // must be called before Response
			recordAppend(z, f.Start(), f.Request(), f.Response(), err)
			select {
			case p.responses <- f:
			case <-ctx.Done():
			}
		case <-ctx.Done():
		}
	}
}

// Consumer implements [raft.AppendPipeline].
func (p *instrumentedPipeline) Consumer() <-chan raft.AppendFuture { return p.responses }

// Close implements [raft.AppendPipeline].
func (p *instrumentedPipeline) Close() error {
	p.stop()
	p.forwarder.Wait()
	return p.AppendPipeline.Close()
}
