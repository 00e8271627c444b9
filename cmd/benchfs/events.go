package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/rpc/wire"
)

type events struct {
	*app
	follow bool

	mu sync.Mutex // one line at a time
}

// line is an event as it is printed.
type line struct {
	at   time.Time
	text string
	json any
}

func eventsCommand(a *app) *cobra.Command {
	v := &events{app: a}
	cmd := &cobra.Command{
		Use:   "events",
		Short: "Show what happened to the cluster, and who connected to the nodes, left, or was refused",
		Example: `  benchfs events
  benchfs events --follow
  benchfs events --json | jq 'select(.type == "cluster")'`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return v.run(cmd.Context()) },
	}
	cmd.Flags().BoolVarP(&v.follow, "follow", "f", false, "go on with what happens from now on")
	cmd.Flags().BoolVar(&a.json, "json", false, "print one JSON object for each event")
	return cmd
}

func (v *events) run(ctx context.Context) error {
	s, err := v.status(ctx)
	if err != nil {
		return err
	}
	var past []line
	var up []admin.Node
	var last time.Time // of the first node that answers, which speaks for the cluster
	for _, n := range s.Nodes {
		var reply struct{ Events []zones.Event }
		err := askJSON(ctx, n, "/status/connections", &reply)
		var cluster []wire.Event
		if err == nil && up == nil {
			err = askJSON(ctx, n, "/status/events", &cluster)
		}
		if err != nil {
			v.report(fmt.Errorf("node %s: %w", n.ID, err))
			continue
		}
		up = append(up, n)
		for _, e := range reply.Events {
			past = append(past, v.connection(n, e))
		}
		for _, e := range cluster {
			past = append(past, v.happened(n, e))
			last = e.Time
		}
	}
	slices.SortStableFunc(past, func(a, b line) int { return a.at.Compare(b.at) })
	for _, l := range past {
		if err := v.show(l); err != nil {
			return err
		}
	}
	if !v.follow || len(up) == 0 {
		return nil
	}
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return v.watch(ctx, s.Nodes, last) })
	for _, n := range s.Nodes {
		g.Go(func() error { return eachSecond(ctx, func() error { return v.listen(ctx, n) }) })
	}
	return g.Wait()
}

// answerTime is how long a node may take to tell of itself.
const answerTime = 5 * time.Second

func askJSON(ctx context.Context, n admin.Node, path string, to any) error {
	ctx, cancel := context.WithTimeout(ctx, answerTime)
	defer cancel()
	body, err := ask(ctx, []string{n.HTTPAddr}, path)
	if err != nil {
		return err
	}
	return json.Unmarshal(body, to)
}

// eachSecond calls fn again a second after it has returned, until it fails or ctx ends.
func eachSecond(ctx context.Context, fn func() error) error {
	for {
		if err := fn(); err != nil {
			return err
		}
		select {
		case <-time.After(time.Second):
		case <-ctx.Done():
			return nil
		}
	}
}

// watch shows what happens to the cluster after a time, as one node tells it, and the next one when that does not answer.
func (v *events) watch(ctx context.Context, nodes []admin.Node, last time.Time) error {
	at := 0
	return eachSecond(ctx, func() error {
		var all []wire.Event
		if askJSON(ctx, nodes[at], "/status/events", &all) != nil {
			at = (at + 1) % len(nodes)
			return nil
		}
		for _, e := range slices.DeleteFunc(all, func(e wire.Event) bool { return !e.Time.After(last) }) {
			last = e.Time
			if err := v.show(v.happened(nodes[at], e)); err != nil {
				return err
			}
		}
		return nil
	})
}

// listen shows a node's events until the node or the user ends it. That a node is gone is no error: watch tells of it.
func (v *events) listen(ctx context.Context, n admin.Node) error {
	t, err := known()
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, baseURL(t, n.HTTPAddr)+"/status/connections", nil)
	if err != nil {
		return err
	}
	req.Header.Set("Accept", "text/event-stream")
	resp, err := httpClient(t, 0).Do(req)
	if err != nil {
		return nil
	}
	defer resp.Body.Close()
	lines := bufio.NewScanner(resp.Body)
	for lines.Scan() {
		text, ok := strings.CutPrefix(lines.Text(), "data: ")
		var e zones.Event
		if !ok || json.Unmarshal([]byte(text), &e) != nil {
			continue
		}
		if err := v.show(v.connection(n, e)); err != nil {
			return err
		}
	}
	return nil
}

func (v *events) show(l line) (err error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.json {
		err = json.NewEncoder(v.out).Encode(l.json)
	} else {
		_, err = fmt.Fprintln(v.out, l.at.Local().Format("15:04:05.000"), l.text)
	}
	if pipe, ok := v.out.(*bufio.Writer); ok && v.follow && err == nil {
		err = pipe.Flush()
	}
	return err
}

func (v *events) happened(n admin.Node, e wire.Event) line {
	return line{e.Time, fmt.Sprintf("%s cluster %s", n.ID, v.printable(e.Text)), struct {
		Node string `json:"node"`
		Kind string `json:"type"`
		wire.Event
	}{n.ID, "cluster", e}}
}

func (v *events) connection(n admin.Node, e zones.Event) line {
	at, _ := time.Parse(time.RFC3339Nano, e.Time) // the node wrote it
	text := fmt.Sprintf("%s %-7s %s %s", n.ID, e.Kind, e.Route, cmp.Or(e.Who, e.Peer))
	if e.Kind == "close" {
		text += fmt.Sprintf(" after %s, %s in, %s out", time.Duration(e.Secs*1e9).Round(time.Millisecond), human(int64(e.In)), human(int64(e.Out)))
	}
	if e.Reason != "" {
		text += ": " + v.printable(e.Reason)
	}
	return line{at, text, struct {
		Node string `json:"node"`
		zones.Event
	}{n.ID, e}}
}
