package store

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/tsdb/index"
)

// buildInfo answers which version runs. Grafana takes what the API can do from the version, so it is that of the engine.
func (s *Store) buildInfo(*http.Request) (*reply, error) {
	return &reply{data: map[string]string{
		"version": prometheusVersion(), "revision": "benchfs " + s.cfg.Version, "branch": "", "buildUser": "", "buildDate": "", "goVersion": runtime.Version(),
	}}, nil
}

// prometheusVersion returns the version of the engine that was built in, as Prometheus numbers it: module v0.315.0 is 3.15.0.
func prometheusVersion() string {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return "3.0.0"
	}
	for _, dep := range info.Deps {
		var minor, patch int
		if dep.Path != "github.com/prometheus/prometheus" {
			continue
		} else if _, err := fmt.Sscanf(dep.Version, "v0.%d.%d", &minor, &patch); err == nil {
			return fmt.Sprintf("%d.%d.%d", minor/100, minor%100, patch)
		}
	}
	return "3.0.0"
}

// runtimeInfo answers how the process does.
func (s *Store) runtimeInfo(*http.Request) (*reply, error) {
	host, err := os.Hostname()
	if err != nil {
		return nil, err
	}
	return &reply{data: map[string]any{
		"startTime": s.began, "serverTime": s.cfg.Now(), "hostname": host, "CWD": "", "reloadConfigSuccess": true, "lastConfigTime": s.began,
		"goroutineCount": runtime.NumGoroutine(), "GOMAXPROCS": runtime.GOMAXPROCS(0),
		"GOMEMLIMIT": debug.SetMemoryLimit(-1), "GOGC": os.Getenv("GOGC"), "GODEBUG": os.Getenv("GODEBUG"),
		"storageRetention": model.Duration(s.keep.Load()).String(),
	}}, nil
}

// gauge returns a metric of the database that has no labels.
func (s *Store) gauge(name string) int64 {
	families, err := s.own.Gather()
	if err != nil {
		return 0
	}
	for _, f := range families {
		if f.GetName() == name && len(f.Metric) == 1 {
			return int64(f.Metric[0].GetGauge().GetValue() + f.Metric[0].GetCounter().GetValue())
		}
	}
	return 0
}

// count is one line of a table of status/tsdb.
type count struct {
	Name  string `json:"name"`
	Value uint64 `json:"value"`
}

func counts(stats []index.Stat) []count {
	all := make([]count, len(stats))
	for i, s := range stats {
		all[i] = count{s.Name, s.Count}
	}
	return all
}

// tsdbStatus answers which names and labels have the most series.
func (s *Store) tsdbStatus(r *http.Request) (*reply, error) {
	limit := 10
	if p := r.FormValue("limit"); p != "" {
		var err error
		if limit, err = strconv.Atoi(p); err != nil || limit < 1 || limit > 10_000 {
			return nil, badData(errors.New("limit must be a number from 1 to 10000"))
		}
	}
	head := s.db.Head().Stats(model.MetricNameLabel, limit)
	return &reply{data: map[string]any{
		"headStats": map[string]any{
			"numSeries": head.NumSeries, "numLabelPairs": head.IndexPostingStats.NumLabelPairs, "chunkCount": s.gauge("prometheus_tsdb_head_chunks"),
			"minTime": head.MinTime, "maxTime": head.MaxTime,
		},
		"seriesCountByMetricName":     counts(head.IndexPostingStats.CardinalityMetricsStats),
		"labelValueCountByLabelName":  counts(head.IndexPostingStats.CardinalityLabelStats),
		"memoryInBytesByLabelName":    counts(head.IndexPostingStats.LabelValueStats),
		"seriesCountByLabelValuePair": counts(head.IndexPostingStats.LabelValuePairsStats),
	}}, nil
}

func (s *Store) parse(r *http.Request) (parser.Expr, error) {
	expr, err := s.parser.ParseExpr(r.FormValue("query"))
	if err != nil {
		return nil, badParam("query", err)
	}
	return expr, nil
}

// formatQuery answers a query as it should be written.
func (s *Store) formatQuery(r *http.Request) (*reply, error) {
	expr, err := s.parse(r)
	if err != nil {
		return nil, err
	}
	return &reply{data: expr.Pretty(0)}, nil
}

// parseQuery answers a query as a tree.
func (s *Store) parseQuery(r *http.Request) (*reply, error) {
	expr, err := s.parse(r)
	if err != nil {
		return nil, err
	}
	return &reply{data: tree(expr)}, nil
}
