// Command metricsbench compares the benchfsd metrics store with other remote write receivers. It
// runs one server process at a time and sends the load over HTTP from the same host. Run it with
// 'make bench-metrics'.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"text/tabwriter"
	"time"
)

// queries lists typical dashboard queries. Each covers one hour in 60 steps.
var queries = []struct{ name, text string }{
	{"rate by method", `sum by (method) (rate(bench_request_seconds_count[5m]))`},
	{"p99 by method", `histogram_quantile(0.99, sum by (method, le) (rate(bench_request_seconds_bucket[5m])))`},
	{"one instance", `rate(bench_request_seconds_count{instance="node7:9180"}[5m])`},
}

const (
	queryRuns      = 20
	queryTimeLimit = 15 * time.Second // for all runs of one query
)

func main() {
	series := flag.Int("series", 10_000, "active series")
	rounds := flag.Int("rounds", 240, "samples per series, at 15 s intervals")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	fmt.Printf("%d series, %d samples each: 10-bucket histograms with random increments\n", *series, *rounds)
	table := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "server\tsamples/s\tper CPU-second\tmemory/series\tdisk/sample\tafter kill -9\t"+strings.Join(queryNames(), ", p95\t")+", p95")
	fmt.Fprintln(table, goalRow)
	for _, s := range servers() {
		if _, err := exec.LookPath(s.program); err != nil {
			fmt.Fprintf(table, "%s\tnot installed\n", s.name)
			continue
		}
		for _, v2 := range s.versions {
			r, err := measure(ctx, s, newLoad(*series, *rounds, v2))
			if err != nil {
				fmt.Fprintln(os.Stderr, s.name+":", errors.Join(err, table.Flush()))
				os.Exit(1)
			}
			fmt.Fprintln(table, r)
		}
	}
	if err := table.Flush(); err != nil {
		os.Exit(1)
	}
}

// goalRow is the table row with the performance goals for two cores.
const goalRow = "goal\t1000000 (v1.0), 1500000 (v2.0)\twith TLS: -10 percent\t1.00 kB\t\t3 s with -series 1000000\t100 ms\t100 ms\t"

func queryNames() (all []string) {
	for _, q := range queries {
		all = append(all, q.name)
	}
	return all
}

// result is one row of the table.
type result struct {
	name            string
	samples, series int
	wall, cpu       time.Duration
	restart         time.Duration // from kill -9 to the first successful query
	restartCPU      time.Duration
	memory, disk    int64
	latencies       []time.Duration // p95 latency of each query
}

func (r *result) String() string {
	line := fmt.Sprintf("%s\t%.0f\t%.0f\t%.2f kB\t%.2f B\t%.1f s, %.1f CPU-s", r.name, float64(r.samples)/r.wall.Seconds(), float64(r.samples)/r.cpu.Seconds(),
		float64(r.memory)/float64(r.series)/1e3, float64(r.disk)/float64(r.samples), r.restart.Seconds(), r.restartCPU.Seconds())
	for _, l := range r.latencies {
		line += fmt.Sprintf("\t%.1f ms", l.Seconds()*1e3)
	}
	return line
}

// measure starts a server in a new directory and measures ingestion, queries and crash recovery.
func measure(ctx context.Context, s server, l *load) (_ *result, err error) {
	dir, err := os.MkdirTemp("", "metricsbench")
	if err != nil {
		return nil, err
	}
	defer func() { err = cmp.Or(err, os.RemoveAll(dir)) }()
	p, err := s.start(ctx, dir)
	if err != nil {
		return nil, err
	}
	defer func() { p.kill() }()
	r := &result{name: s.name + " " + l.version(), samples: l.samples(), series: l.series}
	idle, busy, begin := p.memory(), p.cpu(), time.Now()
	if err := l.send(ctx, p.client, p.url); err != nil {
		return nil, err
	}
	r.wall, r.cpu, r.memory = time.Since(begin), p.cpu()-busy, p.memory()-idle
	if err := p.awaitSamples(ctx, l); err != nil {
		return nil, err
	}
	for _, q := range queries {
		var took []time.Duration
		for first := time.Now(); len(took) < queryRuns && time.Since(first) < queryTimeLimit; {
			begin := time.Now()
			if err := p.queryRange(ctx, q.text, l.first(), l.last()); err != nil {
				return nil, err
			}
			took = append(took, time.Since(begin))
		}
		slices.Sort(took)
		r.latencies = append(r.latencies, took[(len(took)*95+99)/100-1])
	}
	p.kill()
	begin = time.Now()
	if p, err = s.start(ctx, dir); err != nil {
		return nil, err
	}
	// other servers may lose acknowledged samples
	if err := p.awaitSamples(ctx, l); errors.Is(err, errNoResult) && s.program != "benchfsd" {
		r.name += " (samples lost after kill -9)"
	} else if err != nil {
		return nil, err
	}
	r.restart, r.restartCPU = time.Since(begin), p.cpu()
	p.stop()
	r.disk = diskUsage(filepath.Join(dir, dataDir, s.metrics))
	return r, nil
}
