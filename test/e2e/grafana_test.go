package e2e

import (
	"encoding/json"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"
)

// panel holds the queries of one Grafana panel.
type panel struct {
	Title   string
	Targets []struct{ Expr, LegendFormat string }
}

var legendLabel = regexp.MustCompile(`{{(\w+)}}`)

// panelHasData reports whether every query of p returns data. It fails the test if a result lacks a
// label used in the legend.
func (c *Cluster) panelHasData(p panel) bool {
	c.t.Helper()
	for _, q := range p.Targets {
		expr := strings.NewReplacer("$__rate_interval", "1m", "$instance", ".*").Replace(q.Expr)
		body, code := c.Get(0, "/api/v1/query?query="+url.QueryEscape(expr))
		var response struct {
			Data struct {
				Result []struct{ Metric map[string]string }
			}
		}
		if err := json.Unmarshal([]byte(body), &response); err != nil || code != http.StatusOK {
			c.t.Fatalf("%s: %s\n%s", p.Title, expr, body)
		}
		if len(response.Data.Result) == 0 {
			return false
		}
		for _, label := range legendLabel.FindAllStringSubmatch(q.LegendFormat, -1) {
			if response.Data.Result[0].Metric[label[1]] == "" {
				c.t.Fatalf("%s: result has no label %s: %s", p.Title, label[1], expr)
			}
		}
	}
	return len(p.Targets) > 0
}

// Every dashboard query returns data on a cluster under load.
func TestGrafanaDashboards(t *testing.T) {
	if RunInOwnProcess(t) {
		return
	}
	t.Setenv("BENCHFS_JOB", "train")
	c := Up(t, 2, "BENCHFS_STORAGE_REPLICAS=2", "BENCHFS_METRICS_PUSH_INTERVAL=1s")
	c.awaitStores(2)
	f := c.Client()
	files, err := filepath.Glob("../../docs/grafana/*.json")
	if err != nil || len(files) == 0 {
		t.Fatalf("dashboards: %d, %v", len(files), err)
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		var board struct{ Panels []panel }
		if err := json.Unmarshal(text, &board); err != nil || len(board.Panels) == 0 {
			t.Fatalf("%s: %d panels, %v", file, len(board.Panels), err)
		}
		for _, p := range board.Panels {
			for started := time.Now(); !c.panelHasData(p); time.Sleep(100 * time.Millisecond) {
				if time.Since(started) > time.Minute {
					t.Errorf("%s: %s has no data", file, p.Title)
					break
				}
				if err := f.WriteFile("/file", []byte("x"), 0o644); err != nil {
					t.Fatal(err)
				}
				if _, err := f.ReadFile("/file"); err != nil {
					t.Fatal(err)
				}
			}
		}
	}
}
