package admin

import (
	"context"
	"fmt"
	"io"
	"time"

	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// transferTimeout limits one RPC of a dump or load. The last RPC of a load scans all chunks.
const transferTimeout = 10 * time.Minute

// Dump writes a point-in-time snapshot of the metadata to w, in the metadata snapshot format of
// docs/contributing/formats.md. File data is not included.
func (c *Client) Dump(ctx context.Context, w io.Writer) error {
	addr, err := c.v.Cluster.FindLeader(ctx)
	if err != nil {
		return err
	}
	buf := make([]byte, wire.MaxDumpPart)
	for r := (wire.DumpRequest{}); ; {
		reply, n, err := transferPart(ctx, c.v, addr, wire.Dump, &r, nil, buf)
		if err != nil {
			return fmt.Errorf("dump metadata: %w", err)
		}
		if n == 0 {
			return nil
		}
		if _, err := w.Write(buf[:n]); err != nil {
			return err
		}
		r.Dump = reply.Dump
		r.Off += int64(n)
	}
}

// Load replaces the cluster's metadata with a snapshot written by [Client.Dump]. The cluster must
// have no files unless force is set. Every node that holds chunks must be up, because any of
// them may have the newest replica of a chunk.
func (c *Client) Load(ctx context.Context, from io.Reader, force bool) error {
	addr, err := c.v.Cluster.FindLeader(ctx)
	if err != nil {
		return err
	}
	buf := make([]byte, wire.MaxDumpPart)
	for r := (wire.LoadRequest{Force: force}); !r.End; {
		n, err := io.ReadFull(from, buf)
		if err != nil && err != io.EOF && err != io.ErrUnexpectedEOF {
			return err
		}

		// The request that replaces the metadata must have no body, so even a short part is not the last.
		r.End = n == 0
		reply, _, err := transferPart(ctx, c.v, addr, wire.Load, &r, [][]byte{buf[:n]}, nil)
		if err != nil {
			return fmt.Errorf("load metadata: %w", err)
		}
		r.Load = reply.Load
		r.Off += int64(n)
	}
	return nil
}

// transferPart sends or receives one part of a snapshot. It never fails over, because only the node
// at addr has the state of the transfer.
func transferPart[Req, Resp any, PReq wire.Ptr[Req], PResp wire.Ptr[Resp]](
	ctx context.Context, v *volume.Volume, addr string, m wire.Method[Req, Resp], req *Req, out [][]byte, in []byte,
) (resp *Resp, n int, err error) {
	err = v.Cluster.RetryNode(ctx, transferTimeout, func(ctx context.Context) (err error) {
		resp, n, err = rpc.CallBulk[Req, Resp, PReq, PResp](ctx, v.Cluster.RPC, addr, m, req, out, in)
		return err
	})
	return resp, n, err
}
