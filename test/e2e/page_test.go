package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
)

// browser is a page of a node in a real browser.
type browser struct {
	t   *testing.T
	c   *Cluster
	ctx context.Context
}

// browse opens the page of node i. Whatever it writes to the console fails the test.
func (c *Cluster) browse(t *testing.T, i int) *browser {
	program := ""
	for _, name := range []string{"chromium", "chromium-browser", "google-chrome"} {
		if path, err := exec.LookPath(name); err == nil && program == "" {
			program = path
		}
	}
	if program == "" {
		t.Skip("there is no browser: apt-get install chromium")
	}
	ctx, cancel := context.WithTimeout(t.Context(), 8*time.Minute)
	t.Cleanup(cancel)
	ctx, stop := chromedp.NewExecAllocator(ctx, append(chromedp.DefaultExecAllocatorOptions[:], chromedp.NoSandbox, chromedp.ExecPath(program))...)
	t.Cleanup(stop)
	for try, all := 1, ctx; ; try++ { // a browser may die as it starts, and its context is good for nothing then
		ctx, stop = chromedp.NewContext(all)
		err := chromedp.Do(ctx)
		if err == nil {
			break
		}
		if stop(); try == 3 {
			t.Fatal(err)
		}
		t.Log(err)
	}
	b := &browser{t, c, ctx}
	console, ended := chromedp.Console(ctx), make(chan struct{})
	go func() {
		defer close(ended)
		for m, err := range console {
			if err != nil {
				return
			}
			t.Errorf("console: %s %s %s", m.Type, m, m.URL)
		}
	}()
	t.Cleanup(func() { stop(); <-ended })
	if err := chromedp.Do(ctx, chromedp.EmulateViewport(1400, 1000), chromedp.Navigate("http://"+c.HTTP[i]+"/")); err != nil {
		t.Fatal(err)
	}
	return b
}

// row is a line of a table as the page shows it: text, or the number behind it.
type row map[string]any

// table returns a table's rows in their order, and of when they are.
func (b *browser) table(id string) (rows []row, at int64) {
	b.t.Helper()
	found, err := chromedp.Run(b.ctx, chromedp.Evaluate[struct {
		Rows []row
		At   int64
	}](fmt.Sprintf(`(() => {
		const table = document.getElementById(%q);
		const titles = [...table?.querySelectorAll('th') ?? []].map((th) => th.textContent);
		const value = (td) => { const data = td.querySelector('data'); return data ? Number(data.value) : td.textContent; };
		return {
			Rows: [...table?.querySelectorAll('tbody tr') ?? []].filter((tr) => !tr.querySelector('.empty')).map((tr) => Object.fromEntries([...tr.cells].map((td, i) => [titles[i], value(td)]))),
			At: Number(table?.closest('[data-time]')?.dataset.time ?? 0),
		};
	})()`, id)))
	if err != nil {
		b.t.Fatal(err)
	}
	return found.Rows, found.At
}

// await waits until ok, which is told what the page shows when it never is.
func (b *browser) await(what string, ok func() bool) {
	b.t.Helper()
	begun := time.Now()
	for ; !ok(); time.Sleep(200 * time.Millisecond) {
		if time.Since(begun) > time.Minute {
			text, _ := chromedp.Run(b.ctx, chromedp.Evaluate[string](`document.body.innerText`))
			b.t.Fatalf("a minute later the page does not show %s:\n%s", what, text)
		}
	}
	b.t.Logf("%s after %v", what, time.Since(begun).Round(100*time.Millisecond))
}

// value returns what a node answers to a query as of a time, which has to be one number.
func (c *Cluster) value(query string, at int64) float64 {
	c.t.Helper()
	body, code := c.Get(0, "/api/v1/query?time="+strconv.FormatInt(at, 10)+"&query="+url.QueryEscape(query))
	var answer struct {
		Data struct{ Result []struct{ Value [2]any } }
	}
	if err := json.Unmarshal([]byte(body), &answer); code != http.StatusOK || err != nil || len(answer.Data.Result) != 1 {
		return math.NaN()
	}
	v, _ := strconv.ParseFloat(answer.Data.Result[0].Value[1].(string), 64)
	return v
}

// TestPage looks at a cluster under load in a browser: every table fills, the numbers are those of the API, a slow disk comes first, and a node
// that dies is seen.
func TestPage(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=3", "BENCHFS_METRICS_PUSH_INTERVAL=1s") // so that each node has to wait for each other one
	b := c.browse(t, 0)
	f := c.Client()
	ctx, stop := context.WithCancel(t.Context())
	worked := make(chan struct{})
	go func() {
		defer close(worked)
		for i := 0; ctx.Err() == nil; i++ {
			name := fmt.Sprintf("/%d", i%100)
			_ = f.WriteFile(name, make([]byte, 100_000), 0o644) // nodes die meanwhile
			_, _ = f.ReadFile(name)
		}
	}()
	t.Cleanup(func() { stop(); <-worked })

	for _, id := range []string{"peers", "disks", "clients", "users", "directories", "methods", "servers", "caches", "connections", "events"} {
		b.await("rows of "+id, func() bool { rows, _ := b.table(id); return len(rows) > 0 })
	}
	b.await("three plots", func() bool {
		n, err := chromedp.Run(b.ctx, chromedp.Evaluate[int](`document.querySelectorAll('#plots canvas').length`))
		return err == nil && n == 3
	})
	for _, tt := range []struct{ table, name, row, column, query string }{
		{"servers", "Server", "bulk", "Req/s", `sum(rate(benchfs_server_requests_total{zone="bulk"}[1m]))`},
		{"servers", "Server", "rpc", "Time", `sum(rate(benchfs_server_request_seconds_sum{zone="rpc"}[1m]))`},
		{"clients", "Client", "127.0.0.1", "In", `sum(rate(benchfs_filter_bytes_total{name="127.0.0.1",direction="in"}[1m]))`},
		{"disks", "Node", "node1", "Write", `sum(rate(benchfs_chunkstore_write_bytes_total{instance="node1"}[1m]))`},
		{"caches", "Cache", "chunks", "Miss", `sum(rate(benchfs_cache_hits_total{zone="chunks",status="miss"}[1m]))`},
	} {
		b.await(tt.column+" of "+tt.row+" as the API has it", func() bool {
			rows, at := b.table(tt.table)
			for _, r := range rows {
				if r[tt.name] == tt.row {
					shown, _ := r[tt.column].(float64)
					return shown > 0 && math.Abs(shown-c.value(tt.query, at)) < 1e-9*shown
				}
			}
			return false
		})
	}

	c.env = append(c.env, "BENCHFS_FAILPOINTS=chunk.data.before-write=sleep(100ms)")
	c.Kill(2)
	b.await("that node2 is down", func() bool { return b.shows(".health", "node2 is down") && b.shows("#events", "node2") })
	b.await("that its slow requests are missing", func() bool { return b.shows("#slow", "No response from node2") })
	c.Start(2)
	b.await("the slow disk first", func() bool {
		rows, _ := b.table("disks")
		if len(rows) != 3 {
			return false
		}
		slow, _ := rows[0]["p99"].(float64)
		return rows[0]["Node"] == "node2" && slow >= 0.1
	})
	b.await("the slow peer first", func() bool { rows, _ := b.table("peers"); return len(rows) > 0 && rows[0]["Peer"] == "node2" })
	b.await("slow requests that waited for other nodes", func() bool {
		rows, _ := b.table("slow")
		return slices.ContainsFunc(rows, func(r row) bool {
			waited, _ := r["Network"].(float64)
			return waited >= 100 && strings.HasPrefix(fmt.Sprint(r["Node"]), "node")
		})
	})
}

func (b *browser) shows(selector, text string) bool {
	b.t.Helper()
	found, err := chromedp.Run(b.ctx, chromedp.Evaluate[string](fmt.Sprintf(`document.querySelector(%q)?.innerText ?? ''`, selector)))
	if err != nil {
		b.t.Fatal(err)
	}
	return strings.Contains(found, text)
}

// TestPageQueries types a query whose answer has what could be markup.
func TestPageQueries(t *testing.T) {
	c := Up(t, 1)
	resp, err := http.Post("http://"+c.HTTP[0]+"/api/v1/import/prometheus", "text/plain", strings.NewReader(`page_test{user="<img src=x onerror=alert(1)>"} 7`+"\n"))
	if err != nil {
		t.Fatal(err)
	}
	resp.Body.Close()
	b := c.browse(t, 0)
	if err := chromedp.Do(b.ctx, chromedp.SendKeys("#query input", "page_test\r")); err != nil {
		t.Fatal(err)
	}
	b.await("the answer as text", func() bool {
		rows, _ := b.table("result")
		return len(rows) == 1 && rows[0]["user"] == "<img src=x onerror=alert(1)>" && rows[0]["Value"] == 7.0
	})
}

// TestStatusOfEveryNode compares what each node says of the cluster with what the command line prints.
func TestStatusOfEveryNode(t *testing.T) {
	t.Parallel()
	c := Up(t, 2)
	capacity := regexp.MustCompile(`"capacity_bytes": ?[1-9]\d*`) // changes with what other programs leave of the disk
	parse := func(text string) string {
		var status any
		if err := json.Unmarshal([]byte(capacity.ReplaceAllString(text, `"capacity_bytes":1`)), &status); err != nil {
			t.Fatalf("%v: %s", err, text)
		}
		return fmt.Sprint(status)
	}
	for i := range c.HTTP {
		wait(t, fmt.Sprintf("status of node%d that is the command line's", i), func() bool {
			body, code := c.Get(i, "/status/cluster")
			return code == http.StatusOK && parse(body) == parse(c.Status("--json"))
		})
	}
	c.Kill(1)
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		body, _ := c.Get(0, "/status/cluster")
		if strings.Contains(body, `"leader":""`) && strings.Contains(body, `"trouble":"not responding"`) {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("node0 does not see that node1 is gone and nobody leads: %s", body)
		}
	}
}
