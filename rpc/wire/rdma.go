package wire

import (
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// CheckRDMA makes a node test RDMA to and from a peer.
var CheckRDMA = Method[CheckRDMARequest, CheckRDMAReply]{ID: 0x0410, Name: "cluster.check_rdma", Idempotent: true}

// CheckRDMARequest names the peer, which may be the receiver itself.
type CheckRDMARequest struct{ Peer placement.NodeID }

// Code implements [codec.Message].
func (m *CheckRDMARequest) Code(c *codec.Coder) { c.String((*string)(&m.Peer)) }

// CheckRDMAReply has at most one field set.
type CheckRDMAReply struct {
	Device  string // in use
	Problem string // why data goes over TCP instead
	Unused  string // active ports of a node that is configured for TCP
}

// Code implements [codec.Message].
func (m *CheckRDMAReply) Code(c *codec.Coder) {
	c.String(&m.Device)
	c.String(&m.Problem)
	c.String(&m.Unused)
}
