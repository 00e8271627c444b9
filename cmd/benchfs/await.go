package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/auth"
	"github.com/benchfs/benchfs/internal/localcluster"
)

// await returns when every node serves and is up in the others' eyes. Otherwise it says which node is at
// fault, and what that node's log says last. Nodes that ran before may have been removed from the cluster since.
func (v *up) await(ctx context.Context, c *localcluster.Cluster, started []*localcluster.Node) error {
	limit, cancel := context.WithTimeout(ctx, v.timeout)
	defer cancel()
	files := c.Nodes[0].Config.Network.Trust() // a node may do what a client may
	t, err := auth.Open(files)
	if err != nil {
		return err
	}
	w := watcher{cluster: c, started: started, trust: t, files: files, http: httpClient(t, 5*time.Second)}
	defer w.close()
	if isTerminal(v.errs) {
		defer fmt.Fprint(v.errs, "\r\x1b[K")
	}
	tick := time.NewTicker(25 * time.Millisecond)
	defer tick.Stop()
	for {
		late, err := w.late(limit)
		if err == nil {
			return nil
		}
		if isTerminal(v.errs) {
			fmt.Fprintf(v.errs, "\r\x1b[Kstarting %s, waiting for %s ", count(len(c.Nodes), "node", "nodes"), late.ID())
		}
		if err != errEnded {
			select {
			case <-tick.C:
				continue
			case <-limit.Done():
			}
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		return fmt.Errorf("%s did not start: %w\nThe last lines of %s:\n%s", late.ID(), err, late.LogFile(), late.LogTail(10))
	}
}

var errEnded = errors.New("the daemon has ended")

// watcher looks how far the nodes of a cluster are.
type watcher struct {
	cluster *localcluster.Cluster
	started []*localcluster.Node // the others ran before
	trust   *auth.Trust
	files   auth.Files
	http    *http.Client
	client  *client.FS // nil until it is needed
}

func (w *watcher) close() {
	w.http.CloseIdleConnections()
	if w.client != nil {
		_ = w.client.Close() // it has only asked
	}
}

// late returns a node that is not ready yet, and why: one that has ended before all others, who may be waiting for it.
func (w *watcher) late(ctx context.Context) (*localcluster.Node, error) {
	for _, n := range w.cluster.Nodes {
		if !n.Running() {
			return n, errEnded
		}
	}
	var members []*localcluster.Node
	for _, n := range w.cluster.Nodes {
		err := w.serves(ctx, n)
		if err != nil && w.removed(ctx, n) {
			continue
		}
		if err != nil {
			return n, err
		}
		members = append(members, n)
	}
	first := w.cluster.Nodes[0]
	status, err := w.status(ctx)
	if err != nil {
		return first, err
	}
	states, votes := map[string]string{}, 0
	for _, n := range status.Nodes {
		states[n.ID] = n.State
		if n.Role != "follower" {
			votes++
		}
	}
	for _, n := range members {
		if s := states[n.ID()]; s != "up" {
			return n, fmt.Errorf("the cluster has it as %q", s)
		}
	}
	// Until then the death of one node could stop all changes.
	if votes < min(len(status.Nodes), 3) {
		return first, fmt.Errorf("only %d nodes have a vote in the cluster", votes)
	}
	return nil, nil
}

// serves returns nil when a node is ready. Its metrics store may still read its journal, or wait for room on the disk.
func (w *watcher) serves(ctx context.Context, n *localcluster.Node) error {
	return w.get(ctx, w.trust.URL(n.Config.Metrics.HTTPAddr)+"/readyz")
}

// removed reports whether a node that ran before is no member of the cluster any more.
func (w *watcher) removed(ctx context.Context, n *localcluster.Node) bool {
	if slices.Contains(w.started, n) {
		return false
	}
	status, err := w.status(ctx)
	return err == nil && !slices.ContainsFunc(status.Nodes, func(s admin.Node) bool { return s.ID == n.ID() })
}

func (w *watcher) status(ctx context.Context) (*admin.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	if w.client == nil {
		var addrs []string
		for _, n := range w.cluster.Nodes {
			addrs = append(addrs, n.Config.Network.BindAddr)
		}
		var err error
		if w.client, err = client.Dial(ctx, client.Config{Servers: addrs, Auth: w.files}); err != nil {
			return nil, err
		}
	}
	return admin.New(w.client).Status(ctx)
}

func (w *watcher) get(ctx context.Context, url string) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	resp, err := w.http.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		text, _ := io.ReadAll(io.LimitReader(resp.Body, 200))
		return fmt.Errorf("%s: %s: %s", url, resp.Status, text)
	}
	return nil
}
