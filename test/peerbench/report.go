package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"

	"github.com/benchfs/benchfs/internal/bench"
)

// report holds all results. It is the content of results.json.
type report struct {
	Start      time.Time `json:"start"`
	Commit     string    `json:"commit"`
	Kernel     string    `json:"kernel"`
	Hosts      int       `json:"hosts"`
	CPUs       int       `json:"cpus"`
	Load       string    `json:"load"` // the one-minute load average at the start
	Rounds     int       `json:"rounds"`
	Scale      float64   `json:"scale"`
	DropCaches bool      `json:"drop_caches"`
	Systems    []string  `json:"systems"`
	Rows       []*row    `json:"rows"`
	Skipped    []string  `json:"skipped"`
	Failures   []failure `json:"failures"`
}

type row struct {
	Name    string              `json:"name"`
	Unit    string              `json:"unit"`
	Samples map[string][]sample `json:"samples"` // by system
}

type failure struct {
	Rows   []string `json:"rows"`
	System string   `json:"system"`
	Error  string   `json:"error"`
}

func newReport(o options) *report {
	describe := func(script string) string {
		out, _ := shell{}.run(script) // optional
		return strings.TrimSpace(out)
	}
	return &report{
		Start: time.Now(), Commit: describe("git describe --always --dirty"), Kernel: describe("uname -r"),
		CPUs: runtime.NumCPU(), Load: describe("cut -d ' ' -f 1 /proc/loadavg"),
		Hosts: o.suite.hosts, Rounds: o.rounds, Scale: o.scale, DropCaches: o.dropCaches,
	}
}

// checkPrograms reports whether sh finds all the programs, and otherwise records what is skipped.
func (r *report) checkPrograms(what string, sh shell, programs string) bool {
	missing := slices.DeleteFunc(strings.Fields(programs), func(program string) bool {
		_, err := sh.run("command -v " + program)
		return err == nil
	})
	if len(missing) > 0 {
		note := fmt.Sprintf("%s: not in PATH: %s", what, strings.Join(missing, ", "))
		log.Print("SKIPPED ", note)
		r.Skipped = append(r.Skipped, note)
	}
	return len(missing) == 0
}

func (r *report) addRow(s step) {
	r.Rows = append(r.Rows, &row{s.row, s.unit, map[string][]sample{}})
}

// addTrial records the samples of a trial, and err for the workload's rows that have none.
func (r *report) addTrial(s system, w workload, samples map[string]sample, err error) {
	var failed []string
	for _, row := range r.Rows {
		if result, ok := samples[row.Name]; ok {
			row.Samples[s.name] = append(row.Samples[s.name], result)
		} else if slices.ContainsFunc(w.steps, func(s step) bool { return s.row == row.Name }) {
			failed = append(failed, row.Name)
		}
	}
	if err != nil {
		r.Failures = append(r.Failures, failure{failed, s.name, err.Error()})
	}
}

func (r *report) hasFailed(w *row, system string) bool {
	return slices.ContainsFunc(r.Failures, func(f failure) bool {
		return f.System == system && slices.Contains(f.Rows, w.Name)
	})
}

// collect returns one quantity of a system's samples, sorted. It returns none if any round failed.
func (r *report) collect(w *row, system string, quantity func(sample) float64) (values []float64) {
	if r.hasFailed(w, system) {
		return nil
	}
	for _, s := range w.Samples[system] {
		values = append(values, quantity(s))
	}
	slices.Sort(values)
	return values
}

func getValue(s sample) float64 { return s.Value }

// comparison relates a BenchFS configuration to the best of some other systems.
type comparison struct {
	title, system string
	others        []string
}

var (
	peerComparisons = []comparison{
		{"1 replica", "benchfs-1", []string{"moosefs-1", "juicefs-1"}},
		{"3 replicas", "benchfs-3", []string{"moosefs-3"}},
		{"1 replica, delay", "benchfs-delay-1", []string{"moosefs-delay-1", "juicefs-delay-1"}},
	}
	baselineComparisons = []comparison{
		{"old, 1 replica", "benchfs-1", []string{"benchfs-old-1"}},
		{"old, 3 replicas", "benchfs-3", []string{"benchfs-old-3"}},
	}
	limitComparisons = []comparison{
		{"loopback", "benchfs-1", []string{"loopback"}},
		{"local", "benchfs-1", []string{"local"}},
	}
)

// selectRun returns the comparisons for which both sides have run.
func (r *report) selectRun(all []comparison) []comparison {
	return slices.DeleteFunc(slices.Clone(all), func(c comparison) bool {
		return !r.hasRun(c.system) || !slices.ContainsFunc(c.others, r.hasRun)
	})
}

func (r *report) hasRun(system string) bool { return slices.Contains(r.Systems, system) }

// ratio returns how many times as fast BenchFS is, or 0 if there is nothing to compare.
func (r *report) ratio(w *row, c comparison) float64 {
	speed := func(system string) float64 {
		values := r.collect(w, system, getValue)
		if len(values) == 0 {
			return 0
		} else if w.Unit == "s" {
			return 1 / bench.Median(values)
		}
		return bench.Median(values)
	}
	best := 0.0
	for _, other := range c.others {
		best = max(best, speed(other))
	}
	if best == 0 {
		return 0
	}
	return speed(c.system) / best
}

// summarize describes the ratios of the rows whose names start with prefix. If BenchFS failed one, there is no mean,
// because leaving the row out could raise it.
func (r *report) summarize(c comparison, prefix string) string {
	rows := slices.DeleteFunc(slices.Clone(r.Rows), func(w *row) bool { return !strings.HasPrefix(w.Name, prefix) })
	var ratios []float64
	for _, w := range rows {
		if r.hasFailed(w, c.system) {
			return "no mean: " + w.Name + " failed"
		}
		if ratio := r.ratio(w, c); ratio > 0 {
			ratios = append(ratios, ratio)
		}
	}
	if len(ratios) == 0 {
		return "nothing to compare"
	}
	return fmt.Sprintf("geometric mean %.2f, lowest %.2f, over %d of %d rows",
		bench.GeometricMean(ratios), slices.Min(ratios), len(ratios), len(rows))
}

func formatValue(v float64) string {
	if v >= 100 {
		return humanize.Comma(int64(math.Round(v)))
	}
	return fmt.Sprintf("%.3g", v)
}

// formatTable formats a line for each row and a cell for each column.
func (r *report) formatTable(title string, columns []string, formatCell func(w *row, column int) string) string {
	var text strings.Builder
	table := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	fmt.Fprintf(table, "\n%s\nrow\t%s\n", title, strings.Join(columns, "\t"))
	for _, w := range r.Rows {
		fmt.Fprint(table, w.Name)
		for i := range columns {
			fmt.Fprint(table, "\t", formatCell(w, i))
		}
		fmt.Fprintln(table)
	}
	_ = table.Flush() // a strings.Builder never fails
	return text.String()
}

func (r *report) formatResults() string {
	columns := append([]string{"unit"}, r.Systems...)
	return r.formatTable("Medians ± half the range", columns, func(w *row, column int) string {
		if column == 0 {
			return w.Unit
		}
		system := r.Systems[column-1]
		switch v := r.collect(w, system, getValue); {
		case r.hasFailed(w, system):
			return "FAILED"
		case len(v) == 0:
			return "-"
		case len(v) == 1:
			return formatValue(v[0])
		default:
			return fmt.Sprintf("%s ±%.0f%%", formatValue(bench.Median(v)), 50*(v[len(v)-1]-v[0])/bench.Median(v))
		}
	})
}

func (r *report) formatRatios() string {
	summarized := r.selectRun(slices.Concat(peerComparisons, baselineComparisons))
	all := slices.Concat(summarized, r.selectRun(limitComparisons))
	var titles []string
	for _, c := range all {
		titles = append(titles, c.title)
	}
	const title = "Speed relative to the best peer (or old build) with as many replicas, " +
		"and of benchfs-1 to the limits; above 1, BenchFS is faster"
	text := r.formatTable(title, titles, func(w *row, column int) string {
		if ratio := r.ratio(w, all[column]); ratio > 0 {
			return fmt.Sprintf("%.2f", ratio)
		}
		return "-"
	})
	for _, c := range summarized {
		text += fmt.Sprintf("%s: %s\n", c.title, r.summarize(c, ""))
		if r.Hosts > 1 {
			text += fmt.Sprintf("%s, job rows: %s\n", c.title, r.summarize(c, jobPrefix))
		}
	}
	return text
}

// formatCosts formats the medians of a quantity for the systems that have it.
func (r *report) formatCosts(title string, has func(system string) bool, quantity func(sample) float64) string {
	columns := slices.DeleteFunc(slices.Clone(r.Systems), func(system string) bool { return !has(system) })
	return r.formatTable(title, columns, func(w *row, column int) string {
		if values := r.collect(w, columns[column], quantity); len(values) > 0 {
			return formatValue(bench.Median(values))
		}
		return "-"
	})
}

func isBenchFS(system string) bool { return strings.HasPrefix(system, "benchfs") }

func (r *report) formatText() string {
	hasDaemons := func(system string) bool { return system != "local" }
	cpuPerOp := func(s sample) float64 { return 1e6 * s.CPUSeconds / float64(s.Ops) }
	peakRSS := func(s sample) float64 { return s.PeakRSSMiB }
	text := fmt.Sprintf("Commit %s, Linux %s, %d CPUs, load %s at the start, -scale %g -rounds %d -drop-caches=%t\n",
		r.Commit, r.Kernel, r.CPUs, r.Load, r.Scale, r.Rounds, r.DropCaches) +
		r.formatResults() + r.formatRatios() +
		r.formatCosts("RPCs per operation, served by all nodes", isBenchFS, sample.rpcsPerOp) +
		r.formatCosts("CPU time of servers and mounts, µs per operation", hasDaemons, cpuPerOp) +
		r.formatCosts("Peak RSS of one host's servers and mounts, MiB", hasDaemons, peakRSS)
	if r.Hosts > 1 {
		text += r.formatCosts("MiB sent between hosts", hasDaemons,
			func(s sample) float64 { return float64(s.SentBytes) / mib })
	}
	for _, note := range r.Skipped {
		text += "\nSKIPPED " + note
	}
	for _, f := range r.Failures {
		text += fmt.Sprintf("\nFAILED %s on %s: %s", strings.Join(f.Rows, ", "), f.System, f.Error)
	}
	return text + "\n"
}

func (r *report) save(dir string) error {
	results, err := json.MarshalIndent(r, "", " ")
	if err := errors.Join(err, os.MkdirAll(dir, 0o755)); err != nil {
		return err
	}
	return errors.Join(
		os.WriteFile(filepath.Join(dir, "results.json"), results, 0o644),
		os.WriteFile(filepath.Join(dir, "report.txt"), []byte(r.formatText()), 0o644),
		os.WriteFile(filepath.Join(dir, "plot.svg"), r.drawPlot(), 0o644))
}
