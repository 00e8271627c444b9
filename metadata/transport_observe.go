package metadata

import (
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/stats/zones"
)

// observedTransport records AppendEntries RPCs, including heartbeats, in one upstream zone per follower, so that a
// slow follower is visible.
type observedTransport struct {
	Transport
	zones *zones.Set // may be nil
}

func recordAppend(
	z *zones.Zone, sent time.Time, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse, err error,
) {
	r := zones.Request{Elapsed: time.Since(sent)}
	r.Response = r.Elapsed
	switch {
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
	if c.zones != nil {
		host := addr[strings.LastIndexByte(string(addr), '@')+1:] // see memberAddress
		recordAppend(c.zones.Zone(zones.Upstreams+"@metadata", string(host)), sent, req, resp, err)
	}
	return err
}
