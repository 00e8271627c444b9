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
	LocalType  string    `json:"local_type"` // the file system that holds all data
	Hosts      int       `json:"hosts"`
	CPUs       int       `json:"cpus"`
	Load       string    `json:"load"` // the one-minute load average at the start
	Rounds     int       `json:"rounds"`
	Seeds      []uint64  `json:"seeds"`
	NewSeeds   bool      `json:"new_seeds"`
	Scale      float64   `json:"scale"`
	DropCaches bool      `json:"drop_caches"`
	Systems    []string  `json:"systems"`
	Rows       []*row    `json:"rows"`
	Skipped    []string  `json:"skipped"`
	Failures   []failure `json:"failures"`

	// CompleteSeeds is less than the number of seeds if the run was interrupted.
	CompleteSeeds int `json:"complete_seeds"`
}

type row struct {
	Name    string              `json:"name"`
	Unit    string              `json:"unit"`
	Samples map[string][]sample `json:"samples"`          // by system
	Shapes  map[uint64]string   `json:"shapes,omitempty"` // by seed

	// Only real rows have these. See [program].
	Op      string `json:"op,omitempty"`
	OwnTree bool   `json:"own_tree,omitempty"`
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
	commit := describe("git describe --always --dirty")
	if o.bin != "" {
		commit += " with the build in " + o.bin
	}
	return &report{
		Start: time.Now(), Commit: commit, Kernel: describe("uname -r"),
		CPUs: runtime.NumCPU(), Load: describe("cut -d ' ' -f 1 /proc/loadavg"),
		Hosts: o.suite.hosts, Rounds: o.rounds, Scale: o.scale, DropCaches: o.dropCaches,
		Seeds: o.seeds, NewSeeds: o.newSeeds, LocalType: describe(`df --output=fstype "${TMPDIR:-/tmp}" | tail -1`),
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

// findRow returns nil if the row was not requested.
func (r *report) findRow(name string) *row {
	for _, w := range r.Rows {
		if w.Name == name {
			return w
		}
	}
	return nil
}

func (r *report) addRow(s step, seed uint64) {
	w := r.findRow(s.row)
	if w == nil {
		w = &row{Name: s.row, Unit: s.unit, Samples: map[string][]sample{}, Shapes: map[uint64]string{}}
		r.Rows = append(r.Rows, w)
	}
	if s.task != nil {
		w.Shapes[seed] = s.task.describe()
	}
	if p := s.program; p != nil {
		w.Shapes[seed] = p.describe()
		w.Op = p.op
		w.OwnTree = p.ownTree
	}
}

// selectRows returns the rows whose names start with prefix, except for the probes.
func (r *report) selectRows(prefix string) []*row {
	return slices.DeleteFunc(slices.Clone(r.Rows), func(w *row) bool {
		return !strings.HasPrefix(w.Name, prefix) || strings.HasPrefix(w.Name, probePrefix)
	})
}

// addTrial records the samples of a trial, and err for its rows that have none.
func (r *report) addTrial(t *trial, samples map[string]sample, err error) {
	var failed []string
	for _, s := range t.workload.steps {
		if result, ok := samples[s.row]; ok {
			w := r.findRow(s.row)
			w.Samples[t.system.name] = append(w.Samples[t.system.name], result)
		} else if t.wants(s) {
			failed = append(failed, s.row)
		}
	}
	if err != nil {
		r.Failures = append(r.Failures, failure{failed, t.system.name, t.workload.name + ": " + err.Error()})
	}
}

func (r *report) hasFailed(w *row, system string) bool {
	return slices.ContainsFunc(r.Failures, func(f failure) bool {
		return f.System == system && slices.Contains(f.Rows, w.Name)
	})
}

// collect returns one quantity of a system's samples for a seed, sorted. It returns none if any round failed.
func (r *report) collect(w *row, system string, seed uint64, quantity func(sample) float64) (values []float64) {
	if r.hasFailed(w, system) {
		return nil
	}
	for _, s := range w.Samples[system] {
		if s.Seed == seed {
			values = append(values, quantity(s))
		}
	}
	slices.Sort(values)
	return values
}

// average returns the median of a quantity over the rounds, or 0 if there is none. For a seeded row, it returns the
// geometric mean of the seeds' medians, so that the ratio of two averages is the mean of the seeds' ratios.
func (r *report) average(w *row, system string, quantity func(sample) float64) float64 {
	medians := r.collectMedians(w, system, quantity)
	if len(medians) == 0 {
		return 0
	}
	return bench.GeometricMean(medians)
}

func (r *report) collectMedians(w *row, system string, quantity func(sample) float64) (medians []float64) {
	seeds := []uint64{0}
	if len(w.Shapes) > 0 {
		seeds = r.Seeds
	}
	for _, seed := range seeds {
		if values := r.collect(w, system, seed, quantity); len(values) > 0 {
			medians = append(medians, bench.Median(values))
		}
	}
	return medians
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
	best := 0.0
	for _, other := range c.others {
		best = max(best, r.speed(w, other))
	}
	return divide(r.speed(w, c.system), best)
}

func (r *report) speed(w *row, system string) float64 {
	if w.Unit == "s" {
		return divide(1, r.average(w, system, getValue))
	}
	return r.average(w, system, getValue)
}

// summarize describes the ratios of the rows whose names start with prefix. If BenchFS failed one, there is no mean,
// because leaving the row out could raise it.
func (r *report) summarize(c comparison, prefix string) string {
	rows := r.selectRows(prefix)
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

func formatRatio(ratio float64) string {
	if ratio == 0 {
		return "-"
	}
	return fmt.Sprintf("%.2f", ratio)
}

// formatLines aligns cells that are separated by tabs.
func formatLines(title string, lines []string) string {
	var text strings.Builder
	table := tabwriter.NewWriter(&text, 0, 0, 2, ' ', 0)
	fmt.Fprintf(table, "\n%s\n%s\n", title, strings.Join(lines, "\n"))
	_ = table.Flush() // a strings.Builder never fails
	return text.String()
}

// formatTable formats a line for each row and a cell for each column.
func (r *report) formatTable(title string, columns []string, formatCell func(w *row, column int) string) string {
	lines := []string{"row\t" + strings.Join(columns, "\t")}
	for _, w := range r.Rows {
		line := w.Name
		for i := range columns {
			line += "\t" + formatCell(w, i)
		}
		lines = append(lines, line)
	}
	return formatLines(title, lines)
}

func (r *report) formatResults() string {
	title := "Medians ± half the range"
	if len(r.Seeds) > 0 {
		title += "; for seeded rows, geometric means over the seeds"
	}
	columns := append([]string{"unit"}, r.Systems...)
	return r.formatTable(title, columns, func(w *row, column int) string {
		if column == 0 {
			return w.Unit
		}
		return r.formatResult(w, r.Systems[column-1])
	})
}

func (r *report) formatResult(w *row, system string) string {
	average := r.average(w, system, getValue)
	switch v := r.collect(w, system, 0, getValue); {
	case r.hasFailed(w, system):
		return "FAILED"
	case average == 0:
		return "-"
	case len(v) <= 1:
		return formatValue(average)
	default:
		return fmt.Sprintf("%s ±%.0f%%", formatValue(average), 50*(v[len(v)-1]-v[0])/average)
	}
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
		return formatRatio(r.ratio(w, all[column]))
	})
	for _, c := range summarized {
		text += fmt.Sprintf("%s: %s\n", c.title, r.summarize(c, ""))
		if r.Hosts > 1 {
			text += fmt.Sprintf("%s, job rows: %s\n", c.title, r.summarize(c, jobPrefix))
			text += fmt.Sprintf("%s, real rows: %s\n", c.title, r.summarize(c, realPrefix))
		}
	}
	return text
}

// formatCosts formats the medians of a quantity for the systems that have it.
func (r *report) formatCosts(title string, has func(system string) bool, quantity func(sample) float64) string {
	columns := slices.DeleteFunc(slices.Clone(r.Systems), func(system string) bool { return !has(system) })
	return r.formatTable(title, columns, func(w *row, column int) string {
		if values := r.collectMedians(w, columns[column], quantity); len(values) > 0 {
			return formatValue(bench.Median(values))
		}
		return "-"
	})
}

// formatMultiples relates the other systems to one, if that has run.
func (r *report) formatMultiples(reference string) string {
	if !r.hasRun(reference) {
		return ""
	}
	columns := slices.DeleteFunc(slices.Clone(r.Systems), func(system string) bool { return system == reference })
	title := "Time; CPU time of ranks, servers and mounts, as multiples of " + reference
	return r.formatTable(title, columns, func(w *row, column int) string {
		elapsed := divide(r.speed(w, reference), r.speed(w, columns[column]))
		cpu := divide(r.average(w, columns[column], sample.totalCPU), r.average(w, reference, sample.totalCPU))
		return formatRatio(elapsed) + "; " + formatRatio(cpu)
	})
}

func (r *report) formatSeeds() string {
	if len(r.Seeds) == 0 {
		return ""
	}
	origin := "Chosen"
	if r.NewSeeds {
		origin = "New"
	}
	list := strings.ReplaceAll(strings.Trim(fmt.Sprint(r.Seeds), "[]"), " ", ",")
	return fmt.Sprintf("%s seeds: %s (%d complete); local is %s\n", origin, list, r.CompleteSeeds, r.LocalType)
}

func isBenchFS(system string) bool { return strings.HasPrefix(system, "benchfs") }

func (r *report) formatText() string {
	hasDaemons := func(system string) bool { return system != "local" }
	cpuPerOp := func(s sample) float64 { return 1e6 * s.CPUSeconds / float64(s.Ops) }
	peakRSS := func(s sample) float64 { return s.PeakRSSMiB }
	text := fmt.Sprintf("Commit %s, Linux %s, %d CPUs, load %s at the start, -scale %g -rounds %d -drop-caches=%t\n",
		r.Commit, r.Kernel, r.CPUs, r.Load, r.Scale, r.Rounds, r.DropCaches) +
		r.formatSeeds() + r.formatResults() + r.formatRatios() +
		r.formatMultiples("local") + r.formatMultiples("benchfs-old-1") +
		r.formatCosts("RPCs per operation, served by all nodes", isBenchFS, sample.rpcsPerOp) +
		r.formatCosts("CPU time of servers and mounts, µs per operation", hasDaemons, cpuPerOp) +
		r.formatCosts("Peak RSS of one host's servers and mounts, MiB", hasDaemons, peakRSS)
	if r.Hosts > 1 {
		text += r.formatCosts("MiB sent between hosts", hasDaemons,
			func(s sample) float64 { return float64(s.SentBytes) / mib })
		text += r.formatShapes() + r.formatRealRows() + r.formatTargets()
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
