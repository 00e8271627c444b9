package admin

import (
	"context"
	"fmt"
	"math/rand/v2"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// RunID identifies one fsck or scrub run. The first request with an ID starts the run, and later
// requests poll it, so retries are idempotent.
type RunID uint64

// NewRunID returns a random, nonzero RunID.
func NewRunID() RunID { return RunID(rand.Uint64() | 1) }

// FsckStatus is the progress or result of an fsck run.
type FsckStatus struct {
	Running bool
	Inodes  int64 // total to check
	Done    int64 // inodes checked so far
	Chunks  int64 // chunk replicas seen
	Faults  []Fault
	More    int64  // further faults, neither listed nor repaired
	Error   string // reason the run was aborted, if it was
}

// Fault is an inconsistency found by fsck.
type Fault struct {
	Kind     string // listed in docs/operations.md
	Ino      client.Ino
	Path     string // one path of the inode; empty if it has none
	Text     string // human-readable description
	Repaired bool
}

// Fsck starts or polls an online consistency check of metadata and chunks, which does not read file
// contents. Call it with the same arguments until Running is false. With repair, faults are
// repaired where possible. The run restarts after leader failover.
func (c *Client) Fsck(ctx context.Context, run RunID, repair bool) (*FsckStatus, error) {
	return c.pollFsck(ctx, &wire.FsckRequest{Run: uint64(run), Repair: repair})
}

// AcceptLoss is like [Client.Fsck], but also accepts the loss of all missing data. The affected
// ranges then read as zeros or as older data instead of failing with EIO. This cannot be undone.
func (c *Client) AcceptLoss(ctx context.Context, run RunID, repair bool) (*FsckStatus, error) {
	return c.pollFsck(ctx, &wire.FsckRequest{Run: uint64(run), Repair: repair, AcceptLoss: true})
}

// pollFsck returns the state of a run. It repeats the request only to fetch further pages of faults.
func (c *Client) pollFsck(ctx context.Context, req *wire.FsckRequest) (*FsckStatus, error) {
	var faults []Fault
	for {
		r, err := route.CallLeader(ctx, c.v.Cluster, wire.Fsck, req)
		if err != nil {
			return nil, err
		}
		for _, f := range r.Faults {
			faults = append(faults, Fault(f))
		}
		req.Skip = uint64(len(faults))
		if !r.Partial {
			return &FsckStatus{
				Running: r.Running, Inodes: r.Inodes, Done: r.Done, Chunks: r.Chunks, Faults: faults, More: r.Omitted,
				Error: r.Error,
			}, nil
		}
	}
}

// ScrubStatus is the progress or result of a scrub on one node. All counts are chunks.
type ScrubStatus struct {
	Node          string
	Running       bool   // in progress or waiting to start
	Chunks        int64  // total to verify
	Done          int64  // verified so far
	Corrupt       int64  // failed checksum verification
	Repairing     int64  // being restored from other replicas
	Unrecoverable int64  // corrupt, with no other replica
	Error         string // reason the scrub was aborted, if it was
}

// Scrub starts or polls a checksum verification of all chunks, and returns one status per node.
// Call it with the same run until no node is Running or Repairing. Run 0 reports progress without
// starting a scrub. It fails if any node is unreachable.
func (c *Client) Scrub(ctx context.Context, run RunID) ([]ScrubStatus, error) {
	status, err := c.Status(ctx) // the cached cluster map may predate a membership change
	if err != nil {
		return nil, err
	}
	var all []ScrubStatus
	for _, n := range status.Nodes {
		r, err := rpc.Call(ctx, c.v.Cluster.RPC, n.Addr, wire.Scrub, &wire.ScrubRequest{Run: uint64(run)})
		if err != nil {
			return nil, fmt.Errorf("node %s: %w", n.ID, err)
		}
		all = append(all, ScrubStatus{
			Node: n.ID, Running: r.Running, Chunks: r.Chunks, Done: r.Done,
			Corrupt: r.Corrupt, Repairing: r.Repairing, Unrecoverable: r.Unrecoverable, Error: r.Error,
		})
	}
	return all, nil
}
