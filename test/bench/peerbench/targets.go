package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/bench"
)

// The targets of docs/decisions/0049-seeded-benchmark.md.
const (
	minMeanRatio  = 1.4
	minKindRatio  = 0.5
	twinTolerance = 0.2
	maxRanksRatio = 1.5
	maxCPURatio   = 0.7
)

// The targets for real programs.
const (
	minRealMeanRatio = 1.5
	minRealKindRatio = 0.8
	maxBindfsRatio   = 3.0
)

// twins are the rows that differ only in having hashed or numbered names.
var twins = [][2]string{
	{"probe.create_hashed", "probe.create_numbered"},
	{"probe.remove_hashed", "probe.remove_numbered"},
	{"probe.save_hashed", "probe.save_numbered"},
}

// divide returns 0, which stands for no result, if either side has none.
func divide(a, b float64) float64 {
	if b == 0 {
		return 0
	}
	return a / b
}

// formatTargets gives each target a verdict of its own.
func (r *report) formatTargets() string {
	lines := []string{"figure\ttarget\tresult\tverdict\tnote"}
	add := func(figure, target string, value float64, met bool, note string) {
		result := fmt.Sprintf("%.2f\tMISSED\t%s", value, note)
		if value == 0 {
			result = "-\tnot measured\t"
		} else if met {
			result = fmt.Sprintf("%.2f\tmet\t%s", value, note)
		}
		lines = append(lines, figure+"\t"+target+"\t"+result)
	}
	get := func(name, system string, quantity func(sample) float64) float64 {
		if w := r.findRow(name); w != nil {
			return r.average(w, system, quantity)
		}
		return 0
	}
	compareRows := func(a, b, system string) float64 {
		return divide(get(a, system, getValue), get(b, system, getValue))
	}

	mean, lowest, worst := r.compareAllKinds(comparison{system: "benchfs-1", others: []string{"moosefs-1"}}, realPrefix)
	const realSpeed = "real programs: speed / moosefs-1"
	add(realSpeed+", geometric mean", fmt.Sprint("≥ ", minRealMeanRatio), mean, mean >= minRealMeanRatio, "")
	add(realSpeed+", worst kind", fmt.Sprint("≥ ", minRealKindRatio), lowest, lowest >= minRealKindRatio, worst)
	highest, worst := r.findWorstOwnTree()
	add("real programs: time / bindfs, worst in own tree", fmt.Sprint("≤ ", maxBindfsRatio), highest,
		highest <= maxBindfsRatio, worst)

	for _, replicas := range []string{"-1", "-3"} {
		c := comparison{system: "benchfs" + replicas, others: []string{"moosefs" + replicas}}
		mean, lowest, worst := r.compareAllKinds(c, jobPrefix)
		figure := "speed of " + c.system + " / " + c.others[0]
		add(figure+", geometric mean", fmt.Sprint("≥ ", minMeanRatio), mean, mean >= minMeanRatio, "")
		add(figure+", worst kind", fmt.Sprint("≥ ", minKindRatio), lowest, lowest >= minKindRatio, worst)
	}
	for _, pair := range twins {
		ratio := compareRows(pair[0], pair[1], "benchfs-1")
		add("time of "+pair[0]+" / numbered", fmt.Sprint("1 ± ", twinTolerance), ratio,
			ratio >= 1-twinTolerance && ratio <= 1+twinTolerance,
			"local: "+formatRatio(compareRows(pair[0], pair[1], "local")))
	}
	for _, name := range []string{"probe.read", "probe.mmap"} {
		ratio := compareRows(name+"_8", name+"_1", "benchfs-1")
		add("time of "+name+"_8 / one rank", fmt.Sprint("≤ ", maxRanksRatio), ratio, ratio <= maxRanksRatio,
			"local: "+formatRatio(compareRows(name+"_8", name+"_1", "local")))
	}
	perGiB := func(s sample) float64 { return s.totalCPU() / float64(s.Bytes) * 1024 * mib }
	for _, name := range []string{"probe.seq_local", "probe.seq_remote"} {
		now := get(name, "benchfs-1", perGiB)
		old := get(name, "benchfs-old-1", perGiB)
		add("CPU time of "+name+" / old", fmt.Sprint("≤ ", maxCPURatio), divide(now, old), now <= maxCPURatio*old,
			fmt.Sprintf("%.2f s per GiB, old: %.2f, local: %s", now, old, formatRatio(get(name, "local", perGiB))))
	}
	return formatLines("Targets", lines)
}

// compareAllKinds returns zeros unless every row with the prefix has a ratio: a selection of them proves nothing.
func (r *report) compareAllKinds(c comparison, prefix string) (mean, lowest float64, worst string) {
	var names []string
	var ratios []float64
	for _, s := range drawAllRows(1, 1).steps { // all seeds have the same kinds
		if !strings.HasPrefix(s.row, prefix) {
			continue
		}
		w := r.findRow(s.row)
		if w == nil || r.ratio(w, c) == 0 {
			return 0, 0, ""
		}
		names = append(names, s.row)
		ratios = append(ratios, r.ratio(w, c))
	}
	lowest = slices.Min(ratios)
	return bench.GeometricMean(ratios), lowest, names[slices.Index(ratios, lowest)]
}

// formatShapes lists what each seed drew, with its times.
func (r *report) formatShapes() string {
	lines := []string{"row\tseed\t" + strings.Join(r.Systems, "\t") + "\tshape"}
	for _, w := range r.Rows {
		for _, seed := range r.Seeds {
			if w.Shapes[seed] == "" {
				continue
			}
			line := fmt.Sprint(w.Name, "\t", seed)
			for _, system := range r.Systems {
				if values := r.collect(w, system, seed, getValue); len(values) > 0 {
					line += "\t" + formatValue(bench.Median(values))
				} else {
					line += "\t-"
				}
			}
			lines = append(lines, line+"\t"+w.Shapes[seed])
		}
	}
	return formatLines("Seconds and shapes by seed", lines)
}
