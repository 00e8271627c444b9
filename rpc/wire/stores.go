package wire

import (
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// StoreReport is what a node tells the leader about its metrics store.
type StoreReport struct {
	Version     uint64             // of the list of stores that Copied refers to
	Copied      []placement.NodeID // stores whose history it has copied in full
	Done, Total int64              // time windows of the current copy
	Problem     string             // why it does not run, or cannot copy
	Failed      bool               // it has not responded for some time
	Unclaimed   bool               // the node has metrics that the cluster map does not know about
	// Unreplicated means that it has writes which no other store is taking.
	Unreplicated bool
}

// Code implements [codec.Message].
func (m *StoreReport) Code(c *codec.Coder) {
	codec.Uint(c, &m.Version)
	codec.Slice(c, &m.Copied, func(c *codec.Coder, id *placement.NodeID) { c.String((*string)(id)) })
	codec.Int(c, &m.Done)
	codec.Int(c, &m.Total)
	c.String(&m.Problem)
	c.Bool(&m.Failed)
	c.Bool(&m.Unclaimed)
	c.Bool(&m.Unreplicated)
}

// States of a metrics store.
const (
	StoreComplete   = "complete"
	StoreIncomplete = "incomplete"
	StoreLeaving    = "leaving"
)

// StoreStatus is the leader's view of a node's metrics store. It is zero if the node has none.
type StoreStatus struct {
	State   string
	Done    int64 // copied to an incomplete store, or from a leaving one
	Total   int64
	Problem string
}

// Code implements [codec.Message].
func (m *StoreStatus) Code(c *codec.Coder) {
	c.String(&m.State)
	codec.Int(c, &m.Done)
	codec.Int(c, &m.Total)
	c.String(&m.Problem)
}
