package bench

import (
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"slices"
	"text/tabwriter"
)

// Difference is the change in one result between two sets of reports.
type Difference struct {
	Name   string  `json:"name"` // benchmark and result name
	Unit   string  `json:"unit"`
	Old    float64 `json:"old"` // medians of all repetitions
	New    float64 `json:"new"`
	Change float64 `json:"change"` // New/Old - 1
	// P is the two-sided p-value. With equal sample counts, at least four repetitions on each side
	// are needed to get below 0.05.
	P        float64 `json:"p"`
	OldCount int     `json:"old_count"`
	NewCount int     `json:"new_count"`
}

// Significant reports whether the difference is statistically significant (p < 0.05).
func (d Difference) Significant() bool { return d.P < 0.05 }

// sampleSet holds the repetitions of one result across reports.
type sampleSet struct {
	name, unit string
	values     []float64
}

func (s *sampleSet) same(o *sampleSet) bool { return s.name == o.name && s.unit == o.unit }

// groupSamples groups the reports' samples by result. If shares is true, they are converted to
// percentages of the hardware limit.
func groupSamples(reports []*Report, shares bool) []*sampleSet {
	var all []*sampleSet
	for _, r := range reports {
		for _, f := range r.Results {
			name, unit, limit := r.Name+" "+f.Name, f.Unit, 1.0
			if shares {
				if f.Limit == nil || *f.Limit == 0 {
					continue
				}
				unit, limit = "% of "+f.LimitBy, *f.Limit/100
			}
			i := slices.IndexFunc(all, func(s *sampleSet) bool { return s.name == name && s.unit == unit })
			if i < 0 {
				i = len(all)
				all = append(all, &sampleSet{name: name, unit: unit})
			}
			for _, v := range f.Samples {
				all[i].values = append(all[i].values, v/limit)
			}
		}
	}
	return all
}

// Compare returns the differences for the results present in both sets. If shares is true, it
// compares percentages of the hardware limit, which suits reports from different machines or times.
func Compare(old, now []*Report, shares bool) []Difference {
	var diffs []Difference
	after := groupSamples(now, shares)
	for _, a := range groupSamples(old, shares) {
		i := slices.IndexFunc(after, a.same)
		if i < 0 || len(a.values) == 0 || len(after[i].values) == 0 {
			continue
		}
		b := after[i]
		d := Difference{Name: a.name, Unit: a.unit, Old: median(a.values), New: median(b.values), OldCount: len(a.values), NewCount: len(b.values)}
		d.Change, d.P = d.New/d.Old-1, rankSumPValue(a.values, b.values)
		diffs = append(diffs, d)
	}
	return diffs
}

// Missing lists the results that are in old but not in now.
func Missing(old, now []*Report, shares bool) (names []string) {
	after := groupSamples(now, shares)
	for _, a := range groupSamples(old, shares) {
		if !slices.ContainsFunc(after, a.same) {
			names = append(names, a.name+" in "+a.unit)
		}
	}
	return names
}

// SettingMismatches describes the settings that differ between reports of the same benchmark. It
// ignores the seed and the number of repetitions.
func SettingMismatches(reports []*Report) (found []string) {
	first := map[string]string{}
	for _, r := range reports {
		for _, s := range r.Settings {
			key := r.Name + ": " + s.Name
			if was, seen := first[key]; !seen {
				first[key] = s.Value
			} else if was != s.Value && s.Name != "seed" && s.Name != "repetitions" {
				found = append(found, fmt.Sprintf("%s is %s in one run and %s in another", key, was, s.Value))
			}
		}
	}
	slices.Sort(found)
	return slices.Compact(found)
}

// WriteDifferences prints a table of differences. Those that are not significant are marked with a
// tilde.
func WriteDifferences(w io.Writer, diffs []Difference) error {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintln(t, "result\told\tnew\tchange\tp\trepetitions")
	for _, d := range diffs {
		change := fmt.Sprintf("%+.1f%%", d.Change*100)
		if !d.Significant() {
			change = "~ " + change
		}
		fmt.Fprintf(t, "%s\t%s\t%s %s\t%s\t%.3f\t%d+%d\n", d.Name, formatNumber(d.Old), formatNumber(d.New), d.Unit, change, d.P, d.OldCount, d.NewCount)
	}
	return t.Flush()
}

// randomPermutations is the number of permutations sampled when there are too many to enumerate.
const randomPermutations = 20_000

// rankSumPValue returns the two-sided p-value of a permutation test on rank sums (Wilcoxon rank-sum
// test), which assumes no particular distribution. It is exact for up to 16 samples, and a Monte
// Carlo estimate for more.
func rankSumPValue(a, b []float64) float64 {
	ranks := ranksOf(slices.Concat(a, b))
	expected := float64(len(a)) * float64(len(ranks)+1) / 2
	asExtreme := func(sum float64) bool { return math.Abs(sum-expected) >= math.Abs(sumOf(ranks[:len(a)])-expected)-1e-9 }
	if len(ranks) <= 16 {
		all, hits := 0, 0
		forEachRankSum(ranks, len(a), 0, func(sum float64) {
			if all++; asExtreme(sum) {
				hits++
			}
		})
		return float64(hits) / float64(all)
	}
	r := rand.New(rand.NewPCG(1, uint64(len(ranks))))
	mixed, hits := slices.Clone(ranks), 1
	for range randomPermutations {
		r.Shuffle(len(mixed), func(i, j int) { mixed[i], mixed[j] = mixed[j], mixed[i] })
		if asExtreme(sumOf(mixed[:len(a)])) {
			hits++
		}
	}
	return float64(hits) / (randomPermutations + 1)
}

func sumOf(values []float64) (sum float64) {
	for _, v := range values {
		sum += v
	}
	return sum
}

// forEachRankSum calls fn with the sum of every n-element subset of ranks.
func forEachRankSum(ranks []float64, n int, sum float64, fn func(float64)) {
	if n == 0 {
		fn(sum)
		return
	}
	for i := 0; i <= len(ranks)-n; i++ {
		forEachRankSum(ranks[i+1:], n-1, sum+ranks[i], fn)
	}
}

// ranksOf returns the 1-based rank of each value. Ties get their average rank.
func ranksOf(values []float64) []float64 {
	ranks := make([]float64, len(values))
	for i, v := range values {
		below, same := 0, 0
		for _, o := range values {
			if o < v {
				below++
			} else if o == v {
				same++
			}
		}
		ranks[i] = float64(below) + float64(same+1)/2
	}
	return ranks
}
