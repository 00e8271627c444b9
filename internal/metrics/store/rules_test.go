package store

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/rules"
)

// TestBuiltinRules evaluates the built-in rules once a minute over series in promtool notation and
// checks when each alert fires. No other alert may fire.
func TestBuiltinRules(t *testing.T) {
	t.Parallel()
	bucket := func(le, values string) string {
		return fmt.Sprintf(`benchfs_chunkstore_flush_seconds_bucket{instance="a",le=%q} %s`, le, values)
	}
	for _, tt := range []struct {
		alert       string
		series      []string
		first, last int // first and last minute of firing; -1 means never
	}{
		{
			"", []string{
				`up{job="benchfs",instance="a"} 1x40`, `up{job="other",instance="b"} 0x40`,
				`benchfs_cluster_has_leader{job="benchfs"} 1x40`,
			}, -1, -1,
		},
		{
			"BenchFSNodeDown",
			[]string{`up{job="benchfs",instance="a"} 1x10 0x9 1x20`, `up{job="benchfs",instance="b"} 1x40`},
			12, 20,
		},
		{"BenchFSNodeDown", []string{ // what a node said before it died raises no other alert
			`up{job="benchfs",instance="a"} 1x10 0x30`,
			`benchfs_node_chains{job="benchfs",instance="a",state="unreachable"} 0x9 3`,
		}, 12, 41},
		{"BenchFSNoLeader", []string{`benchfs_cluster_has_leader{job="benchfs"} 1x10 0x9 1x20`}, 12, 20},
		{
			"BenchFSDataUnreachable",
			[]string{`benchfs_node_chains{job="benchfs",state="unreachable"} 0x5 3x10 0x25`},
			7, 16,
		},
		{
			"BenchFSUnderReplicated",
			[]string{`benchfs_node_chains{job="benchfs",state="degraded"} 0x5 3x10 0x5 2x20`},
			38, 41,
		},
		{
			"BenchFSDiskNearlyFull",
			[]string{
				`benchfs_chunkstore_used_bytes{instance="a",dir="d"} 80x10 86x30`,
				`benchfs_chunkstore_capacity_bytes{instance="a",dir="d"} 100x40`,
			},
			21, 41,
		},
		{
			"BenchFSDiskSlow",
			[]string{bucket("0.5", "0+10x40"), bucket("1", "0+10x5 60+20x35"), bucket("+Inf", "0+10x5 60+20x35")},
			17,
			41,
		},
		{"BenchFSChangesLost", []string{`benchfs_cluster_lost_changes_total{instance="a"} 0x10 1x30`}, 11, 41},
		{"BenchFSClientTimedOut", []string{`benchfs_cluster_client_timeouts_total{instance="a"} 0x10 1x30`}, 11, 41},
		{"BenchFSDiskHung", []string{`benchfs_chunkstore_hung{instance="a",dir="d"} 0x10 1x9 0x20`}, 11, 20},
		{
			"BenchFSDataCorrupt",
			[]string{`benchfs_chunkstore_corrupt_sectors_total{instance="a",dir="d"} 0x10 1x30`},
			11, 41,
		},
		{
			"BenchFSMetricsLost",
			[]string{
				`benchfs_metrics_push_batches_total{instance="a",code="stored"} 0+6x40`,
				`benchfs_metrics_push_batches_total{instance="a",code="dropped"} 0x5 2x35`,
			},
			6, 19,
		},
		{
			"BenchFSMetricsStoreLagging",
			[]string{`benchfs_metrics_push_waiting_batches{instance="a"} 0x5 1+6x19 0x15`},
			16, 25,
		},
		{"BenchFSMetricsStoreDown", []string{`benchfs_metrics_store_up{instance="a"} 1x5 0x9 1x25`}, 11, 15},
		{
			"BenchFSMetricsStoreRestarting",
			[]string{`benchfs_metrics_store_restarts_total{instance="a",reason="crash"} 0x5 1x35`},
			6, 19,
		},
		{"BenchFSCertificateExpiring", []string{
			fmt.Sprintf(`benchfs_node_certificate_expiry_timestamp_seconds{instance="a",use="web"} %dx40`,
				time.Now().Add(15*24*time.Hour).Unix()),
			fmt.Sprintf(`benchfs_node_certificate_expiry_timestamp_seconds{instance="b",use="web"} _x10 %dx30`,
				time.Now().Add(13*24*time.Hour).Unix()),
		}, 10, 41},
	} {
		t.Run(tt.alert, func(t *testing.T) {
			// no background evaluation
			s := open(t, Config{Durability: Write, Topology: func() Topology { return Topology{} }})
			begin := time.Now().Add(-2 * time.Hour).Truncate(time.Minute)
			for _, text := range tt.series {
				s.mustWrite(s.parseSeries(text, begin))
			}
			first, last := -1, -1
			for minute := range 42 {
				fires := s.evaluateRules(begin.Add(time.Duration(minute) * time.Minute))
				if slices.ContainsFunc(fires, func(a string) bool { return a != tt.alert }) {
					t.Fatalf("minute %d: unexpected alerts %v", minute, fires)
				}
				if len(fires) > 0 {
					last = minute
					if first < 0 {
						first = minute
					}
				}
			}
			if first != tt.first || last != tt.last {
				t.Errorf("fires from minute %d to %d, want %d to %d", first, last, tt.first, tt.last)
			}
		})
	}
}

// parseSeries parses promtool's series notation, with one value per minute.
func (s *testStore) parseSeries(text string, begin time.Time) prompb.TimeSeries {
	s.t.Helper()
	ls, values, err := promqlParser.ParseSeriesDesc(text)
	if err != nil {
		s.t.Fatalf("%s: %v", text, err)
	}
	ts := prompb.TimeSeries{Labels: prompb.FromLabels(ls, nil)}
	for i, v := range values {
		if !v.Omitted {
			ts.Samples = append(ts.Samples,
				prompb.Sample{Timestamp: begin.Add(time.Duration(i) * time.Minute).UnixMilli(), Value: v.Value})
		}
	}
	return ts
}

// evaluateRules evaluates all rules at the given time and returns the firing alerts.
func (s *testStore) evaluateRules(at time.Time) (fires []string) {
	for _, g := range s.ruler.manager.RuleGroups() {
		g.Eval(s.t.Context(), at)
		for _, r := range g.Rules() {
			if r.LastError() != nil {
				s.t.Errorf("%s: %v", r.Name(), r.LastError())
			}
			if a, ok := r.(*rules.AlertingRule); ok && a.State() == rules.StateFiring {
				fires = append(fires, a.Name())
			}
		}
	}
	return fires
}

// TestUserRules checks that recorded series can be queried and that alerts reach both an
// Alertmanager and a webhook, which fails once.
func TestUserRules(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "rules.yml")
	if err := os.WriteFile(file, []byte(`
groups:
- name: mine
  interval: 1s
  rules:
  - {record: twice, expr: a * 2}
  - {alert: High, expr: twice > 10, labels: {severity: page}, annotations: {summary: 'It is {{ $value }}.'}}
`), 0o600); err != nil {
		t.Fatal(err)
	}
	got := make(chan string, 100)
	tries := 0
	receiver := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		b, _ := io.ReadAll(r.Body)
		if r.URL.Path == "/hook" {
			tries++
			if tries == 1 {
				w.WriteHeader(http.StatusBadGateway)
				return
			}
		}
		got <- r.URL.Path + " " + string(b)
	}))
	t.Cleanup(receiver.Close)
	s := open(t, Config{
		Rules: RuleConfig{
			Files: []string{file}, Alertmanagers: []string{receiver.URL + "/"},
			Webhooks: []string{receiver.URL + "/hook"},
		},
	})
	s.mustWrite(series("a", time.Now().UnixMilli(), 6))
	received := map[string]string{}
	for deadline := time.After(30 * time.Second); len(received) < 2; {
		select {
		case message := <-got:
			path, body, _ := strings.Cut(message, " ")
			received[path] = body
		case <-deadline:
			t.Fatalf("received only %v within 30 s", received)
		}
	}
	var direct []alertPayload
	if err := json.Unmarshal([]byte(received["/api/v2/alerts"]), &direct); err != nil || len(direct) != 1 ||
		direct[0].Annotations.Get("summary") != "It is 12." {
		t.Errorf("Alertmanager got %s", received["/api/v2/alerts"])
	}
	var hooked webhookPayload
	if err := json.Unmarshal([]byte(received["/hook"]), &hooked); err != nil || len(hooked.Alerts) != 1 ||
		hooked.Status != "firing" || hooked.Alerts[0].Labels.Get("severity") != "page" {
		t.Errorf("the webhook got %s", received["/hook"])
	}
	if v := s.value("twice"); v != "12" {
		t.Errorf("twice = %s, want 12", v)
	}
	var alerts struct{ Alerts []activeAlert }
	if err := json.Unmarshal([]byte(s.get("alerts", nil)), &alerts); err != nil || len(alerts.Alerts) != 1 ||
		alerts.Alerts[0].State != "firing" {
		t.Errorf("alerts: %v %+v", err, alerts)
	}
	var groups struct{ Groups []ruleGroup }
	if err := json.Unmarshal([]byte(s.get("rules", url.Values{"rule_group[]": {"mine"}, "type": {"record"}})),
		&groups); err != nil ||
		len(groups.Groups) != 1 || len(groups.Groups[0].Rules) != 1 || groups.Groups[0].Rules[0].Health != "ok" {
		t.Errorf("rules: %v %+v", err, groups)
	}
	far := open(t,
		Config{Topology: func() Topology { return Topology{RuleStores: []string{"http://127.0.0.1:1", s.url}} }})
	if a := far.get("alerts", nil); !strings.Contains(a, "High") {
		t.Errorf("alerts from a store that evaluates no rules: %s", a)
	}
}

// Of two rule evaluators, only the first reachable one calls webhooks.
func TestSingleWebhookSender(t *testing.T) {
	t.Parallel()
	first := open(t,
		Config{Topology: func() Topology { return Topology{RuleStores: []string{"", "http://127.0.0.1:1"}} }})
	second := open(t, Config{Topology: func() Topology { return Topology{RuleStores: []string{first.url, ""}} }})
	if !first.ruler.notifier.isWebhookSender(t.Context()) || second.ruler.notifier.isWebhookSender(t.Context()) {
		t.Errorf("isWebhookSender = %v and %v, want true and false",
			first.ruler.notifier.isWebhookSender(t.Context()), second.ruler.notifier.isWebhookSender(t.Context()))
	}
	if err := first.Close(); err != nil {
		t.Fatal(err)
	}
	if !second.ruler.notifier.isWebhookSender(t.Context()) {
		t.Error("second store did not take over webhooks")
	}
}

func TestInvalidRulesAreRejected(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "rules.yml")
	if err := os.WriteFile(file, []byte("groups: [{name: a, rules: [{record: x, expr: 'sum('}]}]"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, files := range [][]string{{file}, {file + "none"}} {
		if _, err := Open(Config{Dir: t.TempDir(), Rules: RuleConfig{Files: files}}); err == nil ||
			!strings.Contains(err.Error(), files[0]) {
			t.Errorf("%v: %v", files, err)
		}
	}
}
