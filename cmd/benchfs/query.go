package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/auth"
)

// maxAnswer bounds an answer of the metrics store in memory.
const maxAnswer = 256 << 20

const askTimeout = 2 * time.Minute

type query struct {
	*app
	login            login
	http, span, step string
}

func queryCommand(a *app) *cobra.Command {
	v := &query{app: a}
	cmd := &cobra.Command{
		Use:   "query PROMQL",
		Short: "Ask the cluster's metrics in PromQL",
		Long: `query asks the cluster's own metrics store and prints a table, or with --range a plot. The HTTP address is found through
the cluster unless --http names one, which may be any server with the API of Prometheus.`,
		Example: `  benchfs query 'sum by (method) (benchfs_rpc_requests_total)'
  benchfs query 'rate(benchfs_chunkstore_write_bytes_total[1m])' --range 15m --step 15s`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error { return v.run(cmd.Context(), args[0]) },
	}
	cmd.Flags().BoolVar(&a.json, "json", false, "print the store's answer as it is")
	f := cmd.Flags()
	f.StringVar(&v.http, "http", "", "HTTP address of a node")
	f.StringVar(&v.span, "range", "", "plot the time from so long ago, such as 15m or 2d, until now")
	f.StringVar(&v.step, "step", "", "time between two points of a plot (default a 60th of the range)")
	v.login.flags(cmd)
	return cmd
}

func (v *query) run(ctx context.Context, promql string) error {
	path, form := "/api/v1/query", url.Values{"query": {promql}}
	if v.step != "" && v.span == "" {
		return usagef("--step needs --range")
	}
	var span, step time.Duration
	now := time.Now()
	if v.span != "" {
		var err error
		if span, step, err = v.times(); err != nil {
			return err
		}
		path = "/api/v1/query_range"
		form.Set("start", seconds(now.Add(-span)))
		form.Set("end", seconds(now))
		form.Set("step", fmt.Sprint(step.Seconds()))
	}
	body, err := v.get(ctx, path+"?"+form.Encode())
	if err != nil {
		return err
	}
	if v.json {
		_, err = fmt.Fprintf(v.out, "%s\n", strings.TrimSpace(string(body)))
		return err
	}
	a, err := parseAnswer(body)
	if err != nil {
		return err
	}
	for _, w := range a.Warnings {
		fmt.Fprintln(v.errs, "benchfs: warning:", w)
	}
	if v.span != "" {
		return v.plot(a, promql, grid{now.Add(-span), step, int(span/step) + 1})
	}
	return v.table(a)
}

// get asks the server that --http names, or else the cluster.
func (v *query) get(ctx context.Context, path string) ([]byte, error) {
	c, base, err := v.login.client(v.http, askTimeout)
	if err != nil {
		return nil, err
	}
	if v.http != "" {
		return askWith(ctx, c, []string{base + path})
	}
	addrs, err := v.httpAddrs(ctx)
	if err != nil {
		return nil, err
	}
	return ask(ctx, addrs, path)
}

func (v *query) times() (span, step time.Duration, err error) {
	if span, err = parseSpan(v.span); err != nil {
		return 0, 0, err
	}
	step = max(span/60, time.Second)
	if v.step != "" {
		if step, err = parseSpan(v.step); err != nil {
			return 0, 0, err
		}
	}
	const most = 11000 // what Prometheus answers at most
	if span/step > most {
		return 0, 0, usagef("%s in steps of %s is more than %d points", span, step, most)
	}
	return span, step, nil
}

// parseSpan reads a length of time as PromQL writes it. Go's own reader knows no days and weeks.
func parseSpan(s string) (time.Duration, error) {
	text, days := s, time.Duration(1)
	if n, ok := strings.CutSuffix(s, "d"); ok {
		text, days = n+"h", 24
	} else if n, ok := strings.CutSuffix(s, "w"); ok {
		text, days = n+"h", 24*7
	}
	d, err := time.ParseDuration(text)
	if err != nil || d <= 0 || d > 100*365*24*time.Hour/days {
		return 0, usagef("%q is not a length of time, such as 30s, 15m or 2d", s)
	}
	return d * days, nil
}

func seconds(t time.Time) string { return fmt.Sprintf("%.3f", float64(t.UnixMilli())/1000) }

// httpAddrs returns where the nodes that are up answer HTTP.
func (a *app) httpAddrs(ctx context.Context) ([]string, error) {
	s, err := a.status(ctx)
	if err != nil {
		return nil, err
	}
	var addrs []string
	for _, n := range s.Nodes {
		if n.State == "up" && n.HTTPAddr != "" {
			addrs = append(addrs, n.HTTPAddr)
		}
	}
	if len(addrs) == 0 {
		return nil, errors.New("no node of the cluster answers HTTP")
	}
	return addrs, nil
}

// ask sends a request to the first of addrs that answers.
func ask(ctx context.Context, addrs []string, path string) ([]byte, error) {
	t, err := known()
	if err != nil {
		return nil, err
	}
	var urls []string
	for _, addr := range addrs {
		urls = append(urls, baseURL(t, addr)+path)
	}
	return askWith(ctx, httpClient(t, askTimeout), urls)
}

func askWith(ctx context.Context, c *http.Client, urls []string) (body []byte, err error) {
	defer c.CloseIdleConnections()
	for _, u := range urls {
		req, e := http.NewRequestWithContext(ctx, http.MethodGet, u, nil)
		if e != nil {
			return nil, usageError{e}
		}
		resp, e := c.Do(req)
		if err = e; err == nil {
			defer resp.Body.Close()
			return readAnswer(resp)
		}
	}
	return nil, err
}

// baseURL returns where the HTTP API of a node is, whose address may have a scheme.
func baseURL(t *auth.Trust, addr string) string {
	if !strings.Contains(addr, "://") {
		addr = t.URL(addr)
	}
	return strings.TrimRight(addr, "/")
}

func readAnswer(resp *http.Response) ([]byte, error) {
	body, err := io.ReadAll(io.LimitReader(resp.Body, maxAnswer+1))
	switch {
	case err != nil:
		return nil, fmt.Errorf("read the answer of %s: %w", resp.Request.URL.Host, err)
	case len(body) > maxAnswer:
		return nil, fmt.Errorf("the answer of %s is larger than %s", resp.Request.URL.Host, human(maxAnswer))
	case resp.StatusCode != http.StatusOK:
		var a answer
		if json.Unmarshal(body, &a) == nil && a.Error != "" {
			return nil, errors.New(a.Error)
		}
		return nil, fmt.Errorf("%s answers %s", resp.Request.URL.Host, resp.Status)
	}
	return body, nil
}
