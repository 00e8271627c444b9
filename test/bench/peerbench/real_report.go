package main

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/bench"
)

// formatMedian formats a quantity that may be 0 for a seed, and so has no geometric mean.
func (r *report) formatMedian(w *row, system string, quantity func(sample) float64) string {
	if values := r.collectMedians(w, system, quantity); len(values) > 0 {
		return fmt.Sprintf("%.2f", bench.Median(values))
	}
	return "-"
}

// compareToBindfs returns how many times as long as bindfs BenchFS takes, or 0 if the hosts share files in this row.
// The mounts of bindfs do nothing to keep each other coherent, so it is no fair limit for such rows.
func (r *report) compareToBindfs(w *row) float64 {
	if !w.OwnTree {
		return 0
	}
	return divide(r.average(w, "benchfs-1", getValue), r.average(w, "bindfs", getValue))
}

// findWorstOwnTree returns 0 unless all such rows have a result.
func (r *report) findWorstOwnTree() (highest float64, worst string) {
	for _, s := range drawRealSteps(1, 1) { // all seeds have the same kinds
		if !s.program.ownTree {
			continue
		}
		w := r.findRow(s.row)
		if w == nil || r.compareToBindfs(w) == 0 {
			return 0, ""
		}
		if ratio := r.compareToBindfs(w); ratio > highest {
			highest = ratio
			worst = w.Name
		}
	}
	return highest, worst
}

func (r *report) formatRealRows() string {
	rows := r.selectRows(realPrefix)
	if len(rows) == 0 {
		return ""
	}
	systems := []string{"local", "bindfs", "benchfs-1", "moosefs-1"}
	peer := comparison{system: "benchfs-1", others: []string{"moosefs-1"}}
	lines := []string{"row\t" + strings.Join(systems, "\t") + "\tspeed/moosefs\ttime/bindfs\tFUSE\tRPCs\tcommits\tper"}
	for _, w := range rows {
		cells := []string{w.Name}
		for _, system := range systems {
			cells = append(cells, r.formatResult(w, system))
		}
		cells = append(cells, formatRatio(r.ratio(w, peer)), formatRatio(r.compareToBindfs(w)),
			r.formatMedian(w, pausedSystem, sample.fusePerOp), r.formatMedian(w, "benchfs-1", sample.rpcsPerOp),
			r.formatMedian(w, "benchfs-1", sample.commitsPerOp), w.Op)
		lines = append(lines, strings.Join(cells, "\t"))
	}
	const title = "Real programs: seconds, and BenchFS's ratios and requests; time/bindfs if each host has its own tree"
	return r.formatRequests(rows) + r.formatWaiting(rows) + formatLines(title, lines) +
		"Speed against moosefs-1: " + r.summarize(peer, realPrefix) + "\n"
}

func (r *report) formatRequests(rows []*row) string {
	lines := []string{"row\tsystem\tkind\trequests"}
	for _, w := range rows {
		for _, system := range r.Systems {
			add := func(kind string, get func(sample) map[string]float64) {
				if text := formatCounts(w.Samples[system], get); text != "" {
					lines = append(lines, strings.Join([]string{w.Name, system, kind, text}, "\t"))
				}
			}
			add("RPC", func(s sample) map[string]float64 { return s.RPCs })
			add("FUSE", func(s sample) map[string]float64 { return s.FUSE })
		}
	}
	return formatLines("Real programs: mean requests per operation, from 0.02", lines)
}

// formatCounts lists the most frequent requests first.
func formatCounts(samples []sample, get func(sample) map[string]float64) string {
	means := map[string]float64{}
	for _, s := range samples {
		for name, n := range get(s) {
			means[name] += n / float64(s.Ops*len(samples))
		}
	}
	var parts []string
	byCount := func(a, b string) int { return cmp.Or(cmp.Compare(means[b], means[a]), cmp.Compare(a, b)) }
	for _, name := range slices.SortedFunc(maps.Keys(means), byCount) {
		if means[name] >= 0.02 {
			parts = append(parts, fmt.Sprintf("%s %.2f", name, means[name]))
		}
	}
	return strings.Join(parts, ", ")
}

// formatWaiting compares the waiting that a job's report would give with the clock.
func (r *report) formatWaiting(rows []*row) string {
	if !r.hasRun(pausedSystem) || !r.hasRun("local") {
		return ""
	}
	lines := []string{"row\twaiting\tlost\twaiting/lost"}
	for _, w := range rows {
		elapsed := r.average(w, pausedSystem, getValue)
		local := r.average(w, "local", getValue)
		if elapsed == 0 || local == 0 {
			continue
		}
		waiting := r.average(w, pausedSystem, func(s sample) float64 { return s.WaitingSeconds })
		lost := max(elapsed-local, 0)
		lines = append(lines, fmt.Sprintf("%s\t%.0f%%\t%.0f%%\t%s",
			w.Name, 100*waiting/elapsed, 100*lost/elapsed, formatRatio(divide(waiting, lost))))
	}
	return formatLines("Real programs: the report's waiting, and the time lost against local, on "+pausedSystem, lines)
}
