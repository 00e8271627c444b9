package metadata

import (
	"context"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

// counted is a transport whose entries and heartbeats are counted in the zones of the members that they go to, so that a slow one shows.
type counted struct {
	Transport
	zones *zones.Set
}

// zone returns the zone of what [memberAt] has named.
func (c counted) zone(member raft.ServerAddress) *zones.Zone {
	return c.zones.Zone(zones.Upstreams+"@metadata", string(member[strings.LastIndexByte(string(member), '@')+1:]))
}

func countAppend(z *zones.Zone, sent time.Time, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse, err error) {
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
	z.Done(r)
}

// AppendEntries implements [raft.Transport].
func (c counted) AppendEntries(id raft.ServerID, addr raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	sent := time.Now()
	err := c.Transport.AppendEntries(id, addr, req, resp)
	countAppend(c.zone(addr), sent, req, resp, err)
	return err
}

// AppendEntriesPipeline implements [raft.Transport].
func (c counted) AppendEntriesPipeline(id raft.ServerID, addr raft.ServerAddress) (raft.AppendPipeline, error) {
	inner, err := c.Transport.AppendEntriesPipeline(id, addr)
	if err != nil {
		return nil, err
	}
	ctx, stop := context.WithCancel(context.Background())
	p := &countedPipeline{AppendPipeline: inner, answered: make(chan raft.AppendFuture), stop: stop}
	p.passing.Go(func() { p.pass(ctx, c.zone(addr)) })
	return p, nil
}

type countedPipeline struct {
	raft.AppendPipeline
	answered chan raft.AppendFuture
	stop     func()
	passing  sync.WaitGroup
}

func (p *countedPipeline) pass(ctx context.Context, z *zones.Zone) {
	for ctx.Err() == nil {
		select {
		case f := <-p.AppendPipeline.Consumer():
			err := f.Error() // before the response is looked at
			countAppend(z, f.Start(), f.Request(), f.Response(), err)
			select {
			case p.answered <- f:
			case <-ctx.Done():
			}
		case <-ctx.Done():
		}
	}
}

// Consumer implements [raft.AppendPipeline].
func (p *countedPipeline) Consumer() <-chan raft.AppendFuture { return p.answered }

// Close implements [raft.AppendPipeline].
func (p *countedPipeline) Close() error {
	p.stop()
	p.passing.Wait()
	return p.AppendPipeline.Close()
}
