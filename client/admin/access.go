package admin

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Certificate identifies a certificate.
type Certificate struct {
	Serial string `json:"serial"` // hexadecimal
	Name   string `json:"name"`   // only for display; may be empty
}

// Revoke makes the cluster reject a certificate for good. Each node closes that certificate's connections
// when its metadata replica has the change. It returns EBUSY for the caller's or the leader's own.
func (c *Client) Revoke(ctx context.Context, cert Certificate) error {
	_, err := route.CallLeader(ctx, c.v.Cluster, wire.Revoke, new(command.RevokeCertificate(cert)))
	return err
}

// ListRevoked returns the revoked certificates, sorted by serial number.
func (c *Client) ListRevoked(ctx context.Context) ([]Certificate, error) {
	r, err := route.CallLeader(ctx, c.v.Cluster, wire.ListRevoked, &wire.Empty{})
	if err != nil {
		return nil, err
	}
	all := make([]Certificate, len(r.Certificates))
	for i, cert := range r.Certificates {
		all[i] = Certificate(cert)
	}
	return all, nil
}

// AuditEntry records one administrative action.
type AuditEntry = auth.AuditEntry

// maxAuditBytes exceeds the size of a node's audit log, which consists of two files of about 4 MiB at most.
const maxAuditBytes = 9 << 20

// ReadAudit merges the audit logs of all nodes, oldest first. If some nodes do not respond, it returns
// the entries of the others with an error.
func (c *Client) ReadAudit(ctx context.Context) (all []AuditEntry, err error) {
	var mu sync.Mutex
	var g errgroup.Group

	// Each call needs a buffer for a whole log, so a large cluster is read a few nodes at a time.
	g.SetLimit(8)

	// Nodes that are marked down are asked too, so that a missing log shows as an error.
	for _, n := range c.v.Cluster.View().Nodes {
		g.Go(func() error {
			text := make([]byte, maxAuditBytes)
			_, size, callErr := rpc.CallBulk(ctx, c.v.Cluster.RPC, n.Addr, wire.ReadAudit, &wire.Empty{}, nil, text)
			mu.Lock()
			defer mu.Unlock()
			if callErr != nil {
				err = errors.Join(err, fmt.Errorf("read the audit log of node %s: %w", n.ID, callErr))
				return nil
			}
			for line := range bytes.Lines(text[:size]) {
				if e := (AuditEntry{}); json.Unmarshal(line, &e) == nil { // a crash can leave a partial line
					all = append(all, e)
				}
			}
			return nil
		})
	}
	_ = g.Wait() // the errors are in err

	// The sort is stable, so that a node's entries with equal times stay in the order in which it logged them.
	slices.SortStableFunc(all, func(a, b AuditEntry) int { return a.Time.Compare(b.Time) })
	return all, err
}
