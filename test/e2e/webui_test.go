package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
)

// browser is a headless browser that displays a node's web UI.
type browser struct {
	t    *testing.T
	c    *Cluster
	ctx  context.Context
	base string // URL of the web UI
}

var storeRefusal = regexp.MustCompile(`status of (429|50\d)`)

// openWebUI loads node i's web UI. Console output fails the test, except for the error responses
// of a metrics store that is down or busy, which the page reports.
func (c *Cluster) openWebUI(t *testing.T, i int) *browser {
	program := ""
	for _, name := range []string{"chromium", "chromium-browser", "google-chrome"} {
		if path, err := exec.LookPath(name); err == nil && program == "" {
			program = path
		}
	}
	if program == "" {
		t.Skip("needs chromium or google-chrome")
	}
	ctx, cancel := context.WithTimeout(t.Context(), 8*time.Minute)
	t.Cleanup(cancel)
	ctx, stop := chromedp.NewExecAllocator(ctx,
		append(chromedp.DefaultExecAllocatorOptions[:], chromedp.NoSandbox, chromedp.ExecPath(program))...)
	t.Cleanup(stop)
	for try, all := 1, ctx; ; try++ { // a browser that crashes on startup needs a new context
		ctx, stop = chromedp.NewContext(all)
		err := chromedp.Do(ctx)
		if err == nil {
			break
		}
		stop()
		if try == 3 {
			t.Fatal(err)
		}
		t.Log(err)
	}
	b := &browser{t, c, ctx, "http://" + c.HTTP[i] + "/"}
	console, ended := chromedp.Console(ctx), make(chan struct{})
	go func() {
		defer close(ended)
		for m, err := range console {
			if err != nil {
				return
			}
			if !strings.Contains(m.URL, "/api/v1/") || !storeRefusal.MatchString(m.String()) {
				t.Errorf("console: %s %s %s", m.Type, m, m.URL)
			}
		}
	}()
	t.Cleanup(func() {
		stop()
		<-ended
	})
	mustSucceed(t, chromedp.Do(ctx, chromedp.EmulateViewport(1400, 1000)))
	b.open("")
	return b
}

// open loads the page with the given URL parameters.
func (b *browser) open(params string) {
	b.t.Helper()
	mustSucceed(b.t, chromedp.Do(b.ctx, chromedp.Navigate(b.base+"?"+params)))
}

// evaluate returns the value of a JavaScript expression, or of the promise that it yields.
func evaluate[T any](b *browser, expression string) T {
	b.t.Helper()
	v, err := chromedp.Run(b.ctx, chromedp.Evaluate[T](expression, chromedp.EvalAwaitPromise))
	mustSucceed(b.t, err)
	return v
}

// click follows the first link within selector whose text starts with prefix.
func (b *browser) click(selector, prefix string) {
	b.t.Helper()
	b.await("a link to "+prefix, func() bool {
		return evaluate[bool](b,
			fmt.Sprintf(`[...document.querySelectorAll(%q)].some((a) => a.textContent.startsWith(%q) && !a.click())`,
				selector+" a", prefix))
	})
}

// awaitText waits until the element that selector matches shows all parts.
func (b *browser) awaitText(selector string, parts ...string) {
	b.t.Helper()
	b.await(fmt.Sprintf("%q in %s", parts, selector), func() bool {
		return !slices.ContainsFunc(parts, func(text string) bool { return !b.shows(selector, text) })
	})
}

// awaitRefreshed is await for what the page polls rarely. It makes the page poll every second, as it does when
// its tab is shown again.
func (b *browser) awaitRefreshed(what string, ok func() bool) {
	b.t.Helper()
	last := time.Now()
	b.await(what, func() bool {
		if time.Since(last) > time.Second {
			evaluate[bool](b, `document.dispatchEvent(new Event('visibilitychange'))`)
			last = time.Now()
		}
		return ok()
	})
}

// awaitPlots waits until at least n plots have data.
func (b *browser) awaitPlots(n int) {
	b.t.Helper()
	b.awaitRefreshed(fmt.Sprint(n, " plots"), func() bool {
		return evaluate[int](b, `document.querySelectorAll('#plots canvas').length`) >= n
	})
}

// capture saves a screenshot if BENCHFS_TEST_SCREENSHOTS names a directory.
func (b *browser) capture(name string) {
	b.t.Helper()
	if dir := os.Getenv("BENCHFS_TEST_SCREENSHOTS"); dir != "" {
		png, err := chromedp.Run(b.ctx, chromedp.FullScreenshot(100))
		mustSucceed(b.t, errors.Join(err, os.WriteFile(filepath.Join(dir, name+".png"), png, 0o644)))
	}
}

// tableRow maps column titles to the cell's raw numeric value if it has one, or else to its text.
type tableRow map[string]any

// table returns a table's rows in display order and the time at which they were evaluated.
func (b *browser) table(id string) (rows []tableRow, at int64) {
	b.t.Helper()
	found, err := chromedp.Run(b.ctx, chromedp.Evaluate[struct {
		Rows []tableRow
		At   int64
	}](fmt.Sprintf(`(() => {
		const table = document.getElementById(%q);
		const titles = [...table?.querySelectorAll('th') ?? []].map((th) => th.textContent);
		const value = (td) => { const data = td.querySelector('data');
			return data ? Number(data.value) : td.textContent; };
		return {
			Rows: [...table?.querySelectorAll('tbody tr') ?? []].filter((tr) => !tr.querySelector('.empty'))
				.map((tr) => Object.fromEntries([...tr.cells].map((td, i) => [titles[i], value(td)]))),
			At: Number(table?.closest('[data-time]')?.dataset.time ?? 0),
		};
	})()`, id)))
	if err != nil {
		b.t.Fatal(err)
	}
	return found.Rows, found.At
}

// await polls ok for up to one minute. On timeout it fails the test and prints the page text.
func (b *browser) await(what string, ok func() bool) {
	b.t.Helper()
	started := time.Now()
	for ; !ok(); time.Sleep(200 * time.Millisecond) {
		if time.Since(started) > time.Minute {
			text, _ := chromedp.Run(b.ctx, chromedp.Evaluate[string](`document.body.innerText`))
			b.t.Fatalf("timed out waiting for the web UI to show %s:\n%s", what, text)
		}
	}
	b.t.Logf("%s after %v", what, time.Since(started).Round(100*time.Millisecond))
}

// queryValueAt evaluates query at the given Unix time. It returns NaN unless there is exactly one
// result.
func (c *Cluster) queryValueAt(query string, at int64) float64 {
	c.t.Helper()
	body, code := c.Get(0, "/api/v1/query?time="+strconv.FormatInt(at, 10)+"&query="+url.QueryEscape(query))
	var response struct {
		Data struct{ Result []struct{ Value [2]any } }
	}
	if err := json.Unmarshal([]byte(body), &response); code != http.StatusOK || err != nil ||
		len(response.Data.Result) != 1 {
		return math.NaN()
	}
	v, _ := strconv.ParseFloat(response.Data.Result[0].Value[1].(string), 64)
	return v
}

// TestWebUI checks the web UI of a cluster under load: all tables have rows, values match the query
// API, a slow disk ranks first, and a node failure is displayed.
func TestWebUI(t *testing.T) {
	t.Parallel()
	// With three replicas, every write involves every node.
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=3", "BENCHFS_METRICS_PUSH_INTERVAL=1s")
	b := c.openWebUI(t, 0)
	f := c.Client()
	ctx, stop := context.WithCancel(t.Context())
	worked := make(chan struct{})
	go func() {
		defer close(worked)
		for i := 0; ctx.Err() == nil; i++ {
			name := fmt.Sprintf("/%d", i%100)
			_ = f.WriteFile(name, make([]byte, 100_000), 0o644) // may fail while a node is down
			_, _ = f.ReadFile(name)
			time.Sleep(20 * time.Millisecond) // leaves CPU time to the browser and the metrics stores
		}
	}()
	t.Cleanup(func() {
		stop()
		<-worked
	})

	b.awaitPlots(3)
	for _, tt := range []struct{ page, tables string }{
		{"events", "events"},
		{"nodes", "nodes targets disks"},
		{"activity", "users directories"},
		{"details", "peers disks clients methods servers caches connections"},
	} {
		b.open("over=60&page=" + tt.page)
		for id := range strings.FieldsSeq(tt.tables) {
			b.await("rows of "+id, func() bool {
				rows, _ := b.table(id)
				return len(rows) > 0
			})
		}
		b.capture(tt.page)
	}
	for _, tt := range []struct{ table, name, row, column, query string }{
		{"servers", "Server", "bulk", "Req/s", `sum(rate(benchfs_server_requests_total{zone="bulk"}[1m]))`},
		{"servers", "Server", "rpc", "Time", `sum(rate(benchfs_server_request_seconds_sum{zone="rpc"}[1m]))`},
		{
			"clients", "Client", "127.0.0.1", "In",
			`sum(rate(benchfs_filter_bytes_total{name="127.0.0.1",direction="in"}[1m]))`,
		},
		{"disks", "Node", "node1", "Write", `sum(rate(benchfs_chunkstore_write_bytes_total{instance="node1"}[1m]))`},
		{"caches", "Cache", "chunks", "Miss", `sum(rate(benchfs_cache_hits_total{zone="chunks",status="miss"}[1m]))`},
	} {
		b.await(tt.column+" of "+tt.row+" matching the API", func() bool {
			rows, at := b.table(tt.table)
			for _, r := range rows {
				if r[tt.name] == tt.row {
					shown, _ := r[tt.column].(float64)
					return shown > 0 && math.Abs(shown-c.queryValueAt(tt.query, at)) < 1e-9*shown
				}
			}
			return false
		})
	}

	c.env = append(c.env, "BENCHFS_FAILPOINTS=chunk.data.before-write=sleep(100ms)")
	c.Kill(2)
	b.click("nav", "Overview")
	b.awaitText(".health", "node2 is down")
	b.awaitText("#events", "of node2 is down")
	b.awaitText(`.incident[data-node="node2"]`, "impossible without a spare target")
	b.click("nav", "Slow requests")
	b.awaitText("#slow", "No response from node2")
	c.Start(2)
	b.click("nav", "Details")
	b.awaitRefreshed("the slow disk first", func() bool {
		rows, _ := b.table("disks")
		if len(rows) != 3 {
			return false
		}
		slow, _ := rows[0]["p99"].(float64)
		return rows[0]["Node"] == "node2" && slow >= 0.1
	})
	b.awaitRefreshed("the slow peer first", func() bool {
		rows, _ := b.table("peers")
		return len(rows) > 0 && rows[0]["Peer"] == "node2"
	})
	b.await("the slow peer first in 'top'", func() bool { return strings.HasPrefix(c.topRow("peers"), "node2 ") })
	b.click("nav", "Slow requests")
	b.await("slow requests that waited for other nodes", func() bool {
		rows, _ := b.table("slow")
		return slices.ContainsFunc(rows, func(r tableRow) bool {
			waited, _ := r["Network"].(float64)
			return waited >= 100 && strings.HasPrefix(fmt.Sprint(r["Node"]), "node")
		})
	})
}

func (b *browser) shows(selector, text string) bool {
	b.t.Helper()
	return strings.Contains(evaluate[string](b, fmt.Sprintf(`document.querySelector(%q)?.innerText ?? ''`, selector)),
		text)
}

// importMetrics stores samples in the Prometheus text format, as soon as the store accepts them.
func (c *Cluster) importMetrics(t *testing.T, text string) {
	t.Helper()
	waitFor(t, "the import to succeed", func() bool {
		resp, err := http.Post("http://"+c.HTTP[0]+"/api/v1/import/prometheus", "text/plain", strings.NewReader(text))
		mustSucceed(t, err)
		resp.Body.Close()
		return resp.StatusCode < http.StatusMultipleChoices
	})
}

// A warning of the query engine appears on the page and flags its plot. Query results that contain
// HTML are escaped.
func TestWebUIShowsWarningsAndEscapesResults(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	b := c.openWebUI(t, 0)
	var text strings.Builder
	for i := range int64(4) {
		fmt.Fprintf(&text, "benchfs_server_request_seconds_bucket{zone=\"bulk\",instance=\"x\","+
			"le=\"malformed\"} %d %d\n", i, time.Now().UnixMilli()-60_000+10_000*i)
	}
	c.importMetrics(t, text.String())
	b.awaitText("#notices", "Some answers may be incomplete", "malformed")
	b.awaitText("#plots", "may be incomplete")
	b.capture("warning")

	c.importMetrics(t, `page_test{user="<img src=x onerror=alert(1)>"} 7`+"\n")
	b.open("page=query")
	if err := chromedp.Do(b.ctx, chromedp.SendKeys("#query input", "page_test\r")); err != nil {
		t.Fatal(err)
	}
	b.await("the result as text", func() bool {
		rows, _ := b.table("result")
		return len(rows) == 1 && rows[0]["user"] == "<img src=x onerror=alert(1)>" && rows[0]["Value"] == 7.0
	})
}

// /status/cluster on every node matches 'benchfs cluster status --json'.
func TestStatusOfEveryNode(t *testing.T) {
	t.Parallel()
	c := Up(t, 2)
	capacity := regexp.MustCompile(`"capacity_bytes": ?[1-9]\d*`) // varies with the host's free space
	parse := func(text string) string {
		var status any
		if err := json.Unmarshal([]byte(capacity.ReplaceAllString(text, `"capacity_bytes":1`)), &status); err != nil {
			t.Fatalf("%v: %s", err, text)
		}
		return fmt.Sprint(status)
	}
	for i := range c.HTTP {
		waitFor(t, fmt.Sprintf("the status of node%d to match the CLI", i), func() bool {
			body, code := c.Get(i, "/status/cluster")
			return code == http.StatusOK && parse(body) == parse(c.Status("--json"))
		})
	}
	c.Kill(1)
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		body, _ := c.Get(0, "/status/cluster")
		if strings.Contains(body, `"leader":""`) && strings.Contains(body, `"problem":"not responding"`) {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("node0 does not report node1 as down and the cluster as leaderless: %s", body)
		}
	}
}
