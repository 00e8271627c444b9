package bench

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/internal/bench"
	"github.com/benchfs/benchfs/internal/cli/metrics"
	"github.com/benchfs/benchfs/internal/stats/push"
)

const (
	progressPushInterval = time.Second      // phases often last only seconds
	progressPushTimeout  = 10 * time.Second // for a node that the benchmark keeps busy
)

// publishProgress pushes benchmark progress to the metrics store until stop is called, so that
// phases can be correlated with node metrics.
func (v *benchmark) publishProgress(ctx context.Context, name string) (stop func() error, err error) {
	status, err := v.Status(ctx)
	if err != nil {
		return nil, err
	}
	t, err := v.OpenCredentials()
	if err != nil {
		return nil, err
	}

	// Write to one node, as any client would. It knows where the stores are, even if they move or are external, and
	// they replicate the write. A second node is not needed, because the failure of any node ends the benchmark.
	var urls []string
	for _, n := range status.Nodes {
		if n.State == "up" {
			urls = []string{t.URL(n.HTTPAddr) + "/api/v1/write"}
			break
		}
	}

	// The pusher needs a directory for its spool. Progress is of no use to a later run, so that is a temporary one.
	dir, err := os.MkdirTemp("", "benchfs-bench-")
	if err != nil {
		return nil, err
	}
	operations := prometheus.NewGaugeVec(prometheus.GaugeOpts{
		Name: "benchfs_bench_phase_operations", Help: "Operations completed in the current benchmark phase.",
	}, []string{"bench", "phase"})
	reg := prometheus.NewRegistry()
	reg.MustRegister(operations)

	// The start time as the instance gives each run its own series.
	p := push.NewPusher(push.Config{
		Registry: reg, URLs: func() []string { return urls }, Interval: progressPushInterval, Dir: dir,
		Labels: map[string]string{"job": "benchfs-bench", "instance": time.Now().UTC().Format("20060102T150405.000Z")},
		Client: metrics.HTTPClient(t, progressPushTimeout),
		V1:     true, // otherwise, a node without a store refuses the write
	})
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() { ended <- p.Run(ctx) }()

	// A benchmark reports its progress one call at a time, so last needs no lock.
	last := ""
	show := v.config.Progress
	v.config.Progress = func(now string, done, total int64) {
		show(now, done, total)

		// Drop the previous phase's series, so that a chart shows where it has ended. A phase may be shorter than
		// the interval, so push at once, but after its first value is set.
		if now != last {
			operations.Reset()
			last = now
			defer p.Push()
		}
		operations.WithLabelValues(name, now).Set(float64(done))
	}

	// The pusher must have ended before its directory is removed.
	return func() error {
		cancel()
		return errors.Join(<-ended, os.RemoveAll(dir))
	}, nil
}

// runWithMetrics runs w. If the benchmark targets a cluster, it publishes progress metrics and
// attaches node metrics to the report.
func (v *benchmark) runWithMetrics(ctx context.Context, w workload) (r *bench.Report, err error) {
	servers, ok := v.config.Location.Cluster()
	if !ok {
		return w.Run(ctx)
	}
	v.Servers = servers
	stop, err := v.publishProgress(ctx, w.Name())
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, stop()) }()
	r, err = w.Run(ctx)
	if err != nil {
		return nil, err
	}
	r.Series = v.queryNodeSeries(ctx, r)
	return r, nil
}

// rateWindowSeconds is the range of the queries in nodeSeries.
const rateWindowSeconds = 30

// nodeSeries lists the metrics charted in a report.
var nodeSeries = []struct{ name, unit, promql string }{
	{"Chunk read throughput, all nodes", "MiB/s", "(sum(rate(benchfs_chunkstore_read_bytes_total[30s])) + " +
		"(sum(rate(benchfs_chunkstore_local_read_bytes_total[30s])) or vector(0))) / 1048576"},
	{"Chunk write throughput, all nodes", "MiB/s", "sum(rate(benchfs_chunkstore_write_bytes_total[30s])) / 1048576"},
	{"CPU usage, all nodes", "s/s", "sum(rate(process_cpu_seconds_total[30s]))"},
}

// queryNodeSeries fetches nodeSeries for the duration of r. Series whose query fails are omitted.
func (v *benchmark) queryNodeSeries(ctx context.Context, r *bench.Report) (found []bench.Series) {
	// A shorter run would be averaged with the time before it, and its charts would contradict its results.
	if r.Seconds < rateWindowSeconds {
		return nil
	}

	// The charts are an extra. A cluster without a metrics store must not cost the user a finished benchmark, so no
	// error is returned.
	addrs, err := metrics.HTTPAddrs(ctx, v.App)
	if err != nil {
		return nil
	}

	// A hundred points are enough for a chart, however long the run was.
	end := r.Time.Add(time.Duration(r.Seconds * float64(time.Second)))
	step := max(end.Sub(r.Time)/100, time.Second)
	for _, s := range nodeSeries {
		form := url.Values{
			"query": {s.promql}, "start": {metrics.FormatUnixTime(r.Time)},
			"end": {metrics.FormatUnixTime(end)}, "step": {fmt.Sprint(step.Seconds())},
		}
		body, err := metrics.GetFromNodes(ctx, v.App, addrs, "/api/v1/query_range?"+form.Encode())
		if err != nil {
			continue
		}

		// Each query is a sum, and so has one series, or none if the run was too short.
		a, err := metrics.ParseQueryResponse(body)
		if err != nil || len(a.Series) != 1 {
			continue
		}

		// The report counts in seconds since the start of the run.
		one := bench.Series{Name: s.name, Unit: s.unit}
		for _, p := range a.Series[0].Values {
			if value, err := strconv.ParseFloat(p.Value, 64); err == nil {
				one.Points = append(one.Points, [2]float64{p.At - float64(r.Time.UnixMilli())/1000, value})
			}
		}
		found = append(found, one)
	}
	return found
}
