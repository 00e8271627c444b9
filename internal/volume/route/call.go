package route

import (
	"context"
	"errors"
	"net"
	"slices"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/stats/metrics"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// Connect fetches the first cluster map.
func (c *Cluster) Connect(ctx context.Context, r Retry) error {
	refused := map[string]bool{} // by seed: whether its last attempt was refused
	for {
		// Use a short timeout so that a hung seed does not prevent trying the others.
		attemptCtx, cancel := context.WithTimeout(ctx, 500*time.Millisecond<<min(r.Tries, 4))
		seed := c.pickLeader()
		err := c.RefreshMap(attemptCtx, 0, seed)
		cancel()
		if err == nil {
			return nil
		}
		r.Tries++
		if Classify(err) == Final {
			return err
		}
		var name *net.DNSError
		refused[seed] = errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, transport.ErrUntrusted) ||
			errors.Is(err, transport.ErrVersion) || errors.As(err, &name) && name.IsNotFound
		if !slices.ContainsFunc(c.Seeds, func(s string) bool { return !refused[s] }) {
			return Unavailable(err)
		}
		if err := r.Wait(ctx, err); err != nil {
			return err
		}
	}
}

// CallLeader sends a request to the metadata leader, retrying across failover and restarts for up
// to c.Timeout. The leader may receive the request more than once.
func CallLeader[Req, Resp any, PReq wire.Ptr[Req], PResp wire.Ptr[Resp]](
	ctx context.Context, c *Cluster, m wire.Method[Req, Resp], req *Req,
) (*Resp, error) {
	r := NewRetry(c.Timeout)
	return CallLeaderWith[Req, Resp, PReq, PResp](ctx, c, &r, m, req)
}

// CallLeaderWith is CallLeader with retry state supplied by the caller.
func CallLeaderWith[Req, Resp any, PReq wire.Ptr[Req], PResp wire.Ptr[Resp]](
	ctx context.Context, c *Cluster, r *Retry, m wire.Method[Req, Resp], req *Req,
) (*Resp, error) {
	if err := c.CheckCanceled(ctx); err != nil {
		return nil, err
	}
	for {
		addr := c.pickLeader()
		attemptCtx, cancel := WithAttemptTimeout(r.NextAttempt(ctx))
		resp, err := rpc.Call[Req, Resp, PReq, PResp](attemptCtx, c.RPC, addr, m, req)
		cancel()
		if err == nil {
			c.setLeader(addr)
			return resp, nil
		}
		if err := c.handleLeaderError(ctx, r, addr, err); err != nil {
			return nil, err
		}
	}
}

// CheckCanceled returns an error if the client is closed or ctx is done.
func (c *Cluster) CheckCanceled(ctx context.Context) error {
	if c.ctx.Err() != nil {
		return ErrClosed
	}
	return ctx.Err()
}

// handleLeaderError handles a failed request to the presumed leader. It follows a redirect or backs
// off, and returns nil if the caller should retry.
func (c *Cluster) handleLeaderError(ctx context.Context, r *Retry, addr string, err error) error {
	if err := c.CheckCanceled(ctx); err != nil {
		return err
	}
	class := Classify(err)
	if class == Final {
		return err
	}
	c.recordRetry(addr, err)
	var s *wire.Status
	if class == Redirect && errors.As(err, &s) && c.invalidateLeader(addr, s.Addr) {
		return r.FollowRedirect(ctx, err)
	}
	if class != Busy {
		c.invalidateLeader(addr, "")
	}
	return r.Wait(ctx, err)
}

// HandleChunkError handles a failed chunk request that was routed with the map of epoch used. It
// refreshes the map or backs off as needed, and returns nil if the caller should retry.
func (c *Cluster) HandleChunkError(ctx context.Context, r *Retry, used placement.Epoch, addr string, err error) error {
	if err := c.CheckCanceled(ctx); err != nil {
		return err
	}
	var s *wire.Status
	class := Classify(err)
	if class == Final && !errors.Is(err, errNoTarget) {
		return err
	}
	c.recordRetry(addr, err)
	// A node that stays busy may be cut off from the cluster and unaware that it was replaced.
	if class == Busy && r.backoff < MaxBackoff/2 {
		return r.Wait(ctx, err)
	}
	if errors.As(err, &s) && s.Epoch > used && c.RefreshMap(ctx, s.Epoch-1, addr) == nil {
		return r.FollowRedirect(ctx, err)
	}
	// Retry after the backoff, or as soon as a newer map is available.
	pause, cancel := context.WithTimeout(ctx, r.backoff)
	defer cancel()
	if c.RefreshMap(pause, used, "") == nil && c.view.Load().Epoch > used {
		return r.FollowRedirect(ctx, err)
	}
	return r.Wait(ctx, err)
}

// recordRetry counts and logs a retry.
func (c *Cluster) recordRetry(addr string, cause error) {
	c.retries.Inc()
	c.Log.Debug("request failed; retrying", zap.String("addr", addr), zap.Error(cause))
}

// FindLeader waits for a metadata leader and returns its address.
func (c *Cluster) FindLeader(ctx context.Context) (addr string, err error) {
	_, err = CallLeader(ctx, c, wire.ClusterStatus, &wire.Empty{})
	return c.pickLeader(), err
}

// RetryNode repeats call, an RPC to one specific node, with backoff while that node is busy or
// unreachable. It does not follow redirects. timeout limits each attempt.
func (c *Cluster) RetryNode(ctx context.Context, timeout time.Duration, call func(context.Context) error) error {
	for r := NewRetry(c.Timeout); ; {
		attemptCtx, cancel := context.WithTimeout(ctx, timeout)
		err := call(attemptCtx)
		cancel()
		if err == nil || ctx.Err() != nil || Classify(err) == Final || Classify(err) == Redirect {
			return err
		}
		if err := r.Wait(ctx, err); err != nil {
			return err
		}
	}
}

// NewCounter returns a counter in reg, which may be nil. Clients that use the same registry share their counters.
func NewCounter(reg prometheus.Registerer, name, help string) *metrics.Counter {
	c := metrics.NewCounterVec(prometheus.Opts{Name: name, Help: help})
	if reg != nil {
		if exists, ok := errors.AsType[prometheus.AlreadyRegisteredError](reg.Register(c)); ok {
			if old, ok := exists.ExistingCollector.(*metrics.CounterVec); ok {
				c = old
			}
		}
	}
	return c.With()
}
