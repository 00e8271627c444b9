package localcluster

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/backoff"
)

var errExited = errors.New("daemon exited")

// poll repeats check until it succeeds, a daemon has exited or ctx ends, and returns its last result.
func poll(ctx context.Context, check func() error) error {
	for {
		if err := check(); err == nil || err == errExited || !backoff.Sleep(ctx, 25*time.Millisecond) {
			return err
		}
	}
}

// probeTimeout bounds one request to a node that is starting.
const probeTimeout = 5 * time.Second

func newProbeClient(credentials *auth.Credentials) *http.Client {
	return &http.Client{Timeout: probeTimeout, Transport: &http.Transport{TLSClientConfig: credentials.TLSConfig()}}
}

// probe checks a node's /readyz. The metrics store of a ready node may still be replaying its WAL or
// waiting for disk space.
func probe(ctx context.Context, web *http.Client, baseURL string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, baseURL+"/readyz", nil)
	if err != nil {
		return err
	}
	resp, err := web.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	text, _ := io.ReadAll(io.LimitReader(resp.Body, 200))
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s: %s", req.URL, resp.Status, text)
	}
	return nil
}

// WaitReady waits until the daemon that serves HTTP at addr has joined its cluster, or is no longer alive.
func WaitReady(ctx context.Context, credentials *auth.Credentials, addr string, isAlive func() bool) error {
	web := newProbeClient(credentials)
	defer web.CloseIdleConnections()
	return poll(ctx, func() error {
		if !isAlive() {
			return errExited
		}
		return probe(ctx, web, credentials.URL(addr))
	})
}

// WaitReady waits until all members are ready and marked up, and calls waiting with a node that is not.
// An error includes the end of that node's log.
func (c *Cluster) WaitReady(ctx context.Context, waiting func(*Node)) error {
	credentials, err := auth.Open(c.Nodes[0].Config.Network.CredentialFiles())
	if err != nil {
		return err
	}
	web := newProbeClient(credentials)
	defer web.CloseIdleConnections()
	isReady := func(n *Node) error { return probe(ctx, web, credentials.URL(n.Config.Metrics.HTTPAddr)) }
	var unready *Node
	err = poll(ctx, func() (err error) {
		unready, err = c.findUnready(ctx, isReady)
		if err != nil {
			waiting(unready)
		}
		return err
	})
	if err != nil {
		return WithLog(fmt.Errorf("%s did not start: %w", unready.ID(), err), unready.LogFile())
	}
	return nil
}

// findUnready returns a node that is not ready and the reason. Exited nodes take precedence, since
// the others may be waiting for them.
func (c *Cluster) findUnready(ctx context.Context, isReady func(*Node) error) (*Node, error) {
	members := c.listMembers()
	ready := 0
	for _, n := range members {
		if !n.Running() {
			return n, errExited
		}
	}
	for _, n := range members {
		if err := isReady(n); err == nil {
			ready++
		} else if n.Child != nil || !c.hasLeft(ctx, n) {
			return n, err
		}
	}
	s, err := c.Status(ctx)
	if err != nil {
		return c.Nodes[0], err
	}
	return c.Nodes[0], checkStatus(s, ready, false)
}

// hasLeft reports whether n is no longer a member. A removal by another user leaves no mark.
func (c *Cluster) hasLeft(ctx context.Context, n *Node) bool {
	s, err := c.Status(ctx)
	return err == nil && !slices.ContainsFunc(s.Nodes, func(m admin.Node) bool { return m.ID == n.ID() })
}

// Status returns the status of the running cluster. The first call sets c.Client.
func (c *Cluster) Status(ctx context.Context) (_ *admin.Status, err error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if c.Client == nil {
		files := c.Nodes[0].Config.Network.CredentialFiles() // node credentials also grant client access
		c.Client, err = client.Dial(ctx, client.Config{Servers: c.Servers(), Auth: files})
		if err != nil {
			return nil, err
		}
	}
	return admin.New(c.Client).Status(ctx)
}

// WaitUp waits until at least count nodes are up and the loss of one would leave a quorum, as far
// as count allows. With balanced it also waits until data is placed on all of them. If ctx ends
// first, the error says what was missing.
func WaitUp(ctx context.Context, c *client.FS, count int, balanced bool) error {
	problem := errors.New("the cluster has no leader")
	err := poll(ctx, func() error {
		if s, err := admin.New(c).Status(ctx); err == nil {
			problem = checkStatus(s, count, balanced)
		}
		return problem
	})
	if err != nil {
		return fmt.Errorf("%w: %w", err, ctx.Err())
	}
	return nil
}

func checkStatus(s *admin.Status, count int, balanced bool) error {
	var up []string
	voters := 0
	problem := ""
	for _, n := range s.Nodes {
		if n.State == "up" {
			up = append(up, n.ID)
			if n.IsVoter() {
				voters++
			}
		} else if n.Problem != "" {
			problem = "; " + n.ID + ": " + n.Problem
		}
	}
	switch {
	case len(up) < count:
		return fmt.Errorf("only %d of %d nodes are up (%s)%s", len(up), count, strings.Join(up, ", "), problem)
	case voters < min(count, 3):
		return fmt.Errorf("only %d nodes are Raft voters", voters)
	case balanced && s.Groups.Moving > 0:
		return fmt.Errorf("%d placement groups are misplaced", s.Groups.Moving)
	}
	return nil
}

// LogTransport names the RDMA devices that a ready cluster uses, or says why it does not.
func LogTransport(ctx context.Context, c *client.FS, log *log.Logger) {
	defer time.AfterFunc(2*time.Second, func() { log.Print("testing RDMA") }).Stop()
	s, err := admin.New(c).CheckRDMA(ctx)
	if err != nil {
		log.Print(err)
	}
	for _, line := range s.Lines() {
		log.Print(line)
	}
}
