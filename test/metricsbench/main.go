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
	ingestOnly := flag.Bool("ingest", false, "only compare the ingest rates of benchfsd and VictoriaMetrics")
	runs := flag.Int("runs", 5, "alternating runs of each server in the ingest comparison")
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	fmt.Printf("%d series, %d samples each: 10-bucket histograms with random increments\n", *series, *rounds)
	var err error
	if !*ingestOnly {
		err = printTable(ctx, *series, *rounds)
	}
	if err == nil {
		err = compareIngest(ctx, *series, *rounds, max(*runs, 1))
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// printTable measures everything once for every server.
func printTable(ctx context.Context, series, rounds int) error {
	table := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "server\tacknowledged when\tsamples/s\tper CPU-second\tmemory/series\tdisk/sample\tafter kill -9\t"+strings.Join(queryNames(), ", p95\t")+", p95")
	fmt.Fprintln(table, goalRow)
	for _, s := range servers(series) {
		if _, err := exec.LookPath(s.program); err != nil {
			fmt.Fprintf(table, "%s\tnot installed\n", s.name)
			continue
		}
		for _, v2 := range s.versions {
			r, err := measure(ctx, s, newLoad(series, rounds, v2), false)
			if err != nil {
				return fmt.Errorf("%s: %w", s.name, errors.Join(err, table.Flush()))
			}
			fmt.Fprintln(table, r)
		}
	}
	return table.Flush()
}

// compareIngest sends the same remote write 1.0 requests to benchfsd and VictoriaMetrics in turn, and
// prints the ratio of their median rates.
func compareIngest(ctx context.Context, series, rounds, runs int) error {
	pair := slices.DeleteFunc(servers(series), func(s server) bool { return s.name != ours && s.name != rival })
	l := newLoad(series, rounds, false)
	var rates, perCPU [2][]float64
	for range runs {
		for i, s := range pair {
			r, err := measure(ctx, s, l, true)
			if err != nil {
				return fmt.Errorf("%s: %w", s.name, err)
			}
			rates[i], perCPU[i] = append(rates[i], float64(r.samples)/r.wall.Seconds()), append(perCPU[i], float64(r.samples)/r.cpu.Seconds())
		}
	}
	median := func(all []float64) float64 { return slices.Sorted(slices.Values(all))[len(all)/2] }
	fmt.Printf("\nIngest by remote write 1.0, until the last acknowledgement; median of %d alternating runs:\n", runs)
	for i, s := range pair {
		fmt.Printf("%s: %.0f samples/s (%.0f to %.0f), %.0f per CPU-second; acknowledged when %s\n",
			s.name, median(rates[i]), slices.Min(rates[i]), slices.Max(rates[i]), median(perCPU[i]), s.durability)
	}
	fmt.Printf("ingest ratio: %.2f (goal: above 1); per CPU-second: %.2f\n", median(rates[0])/median(rates[1]), median(perCPU[0])/median(perCPU[1]))
	return nil
}

// goalRow is the table row with the performance goals for two cores.
const goalRow = "goal\t\t1000000 (v1.0), 1500000 (v2.0)\twith TLS: -10 percent\t1.00 kB\t\t3 s with -series 1000000\t100 ms\t100 ms\t"

func queryNames() (all []string) {
	for _, q := range queries {
		all = append(all, q.name)
	}
	return all
}

// result is one row of the table.
type result struct {
	name, durability string
	samples, series  int
	wall, cpu        time.Duration
	restart          time.Duration // from kill -9 to the first successful query
	restartCPU       time.Duration
	memory, disk     int64
	latencies        []time.Duration // p95 latency of each query
}

func (r *result) String() string {
	line := fmt.Sprintf("%s\t%s\t%.0f\t%.0f\t%.2f kB\t%.2f B\t%.1f s, %.1f CPU-s", r.name, r.durability, float64(r.samples)/r.wall.Seconds(), float64(r.samples)/r.cpu.Seconds(),
		float64(r.memory)/float64(r.series)/1e3, float64(r.disk)/float64(r.samples), r.restart.Seconds(), r.restartCPU.Seconds())
	for _, l := range r.latencies {
		line += fmt.Sprintf("\t%.1f ms", l.Seconds()*1e3)
	}
	return line
}

// measure starts a server in a new directory and measures ingestion, and unless ingestOnly is set,
// queries and crash recovery.
func measure(ctx context.Context, s server, l *load, ingestOnly bool) (_ *result, err error) {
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
	r := &result{name: s.name + " " + l.version(), durability: s.durability, samples: l.samples(), series: l.series}
	idle, busy, begin := p.memory(), p.cpu(), time.Now()
	if err := l.send(ctx, p.client, p.url); err != nil {
		return nil, err
	}
	r.wall, r.cpu, r.memory = time.Since(begin), p.cpu()-busy, p.memory()-idle
	if ingestOnly {
		return r, nil
	}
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
	restarted, err := s.start(ctx, dir)
	if err != nil {
		return nil, err
	}
	p = restarted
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
