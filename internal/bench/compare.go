package bench

import (
	"fmt"
	"io"
	"math"
	"math/rand/v2"
	"slices"
	"text/tabwriter"
)

// Difference is how a figure of one set of reports stands to that of another.
type Difference struct {
	Name   string  `json:"name"` // of the benchmark and the figure
	Unit   string  `json:"unit"`
	Old    float64 `json:"old"` // medians of all repetitions
	New    float64 `json:"new"`
	Change float64 `json:"change"` // New/Old - 1
	// P is how probable a difference of this size is when nothing has changed. It cannot fall below 0.05 with fewer than
	// four repetitions on each side.
	P        float64 `json:"p"`
	OldCount int     `json:"old_count"`
	NewCount int     `json:"new_count"`
}

// Sure reports whether the difference is more than chance.
func (d Difference) Sure() bool { return d.P < 0.05 }

// samples are the repetitions of one figure, out of all reports that have it.
type samples struct {
	name, unit string
	values     []float64
}

func (s *samples) same(o *samples) bool { return s.name == o.name && s.unit == o.unit }

// pool puts together what several reports say of the same figure: of what the machine itself reached, if shares is true.
func pool(reports []*Report, shares bool) []*samples {
	var all []*samples
	for _, r := range reports {
		for _, f := range r.Results {
			name, unit, limit := r.Name+" "+f.Name, f.Unit, 1.0
			if shares {
				if f.Limit == nil || *f.Limit == 0 {
					continue
				}
				unit, limit = "% of "+f.LimitBy, *f.Limit/100
			}
			i := slices.IndexFunc(all, func(s *samples) bool { return s.name == name && s.unit == unit })
			if i < 0 {
				i = len(all)
				all = append(all, &samples{name: name, unit: unit})
			}
			for _, v := range f.Samples {
				all[i].values = append(all[i].values, v/limit)
			}
		}
	}
	return all
}

// Compare returns the differences of the figures that both sets have, or of their shares of the machine's limits, for reports from
// different machines or hours.
func Compare(old, now []*Report, shares bool) []Difference {
	var found []Difference
	after := pool(now, shares)
	for _, a := range pool(old, shares) {
		i := slices.IndexFunc(after, a.same)
		if i < 0 || len(a.values) == 0 || len(after[i].values) == 0 {
			continue
		}
		b := after[i]
		d := Difference{Name: a.name, Unit: a.unit, Old: median(a.values), New: median(b.values), OldCount: len(a.values), NewCount: len(b.values)}
		d.Change, d.P = d.New/d.Old-1, chance(a.values, b.values)
		found = append(found, d)
	}
	return found
}

// Missing names the figures of old that now lacks.
func Missing(old, now []*Report, shares bool) (names []string) {
	after := pool(now, shares)
	for _, a := range pool(old, shares) {
		if !slices.ContainsFunc(after, a.same) {
			names = append(names, a.name+" in "+a.unit)
		}
	}
	return names
}

// Unlike says in which settings reports of the same benchmark differ, as far as these bear on the figures.
func Unlike(reports []*Report) (found []string) {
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

// WriteDifferences prints differences as a table. What may be chance is marked with a tilde.
func WriteDifferences(w io.Writer, found []Difference) error {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintln(t, "what\told\tnew\tchange\tp\trepetitions")
	for _, d := range found {
		change := fmt.Sprintf("%+.1f%%", d.Change*100)
		if !d.Sure() {
			change = "~ " + change
		}
		fmt.Fprintf(t, "%s\t%s\t%s %s\t%s\t%.3f\t%d+%d\n", d.Name, number(d.Old), number(d.New), d.Unit, change, d.P, d.OldCount, d.NewCount)
	}
	return t.Flush()
}

// shuffles is how many ways to part the samples are looked at when there are too many for all of them.
const shuffles = 20_000

// chance returns the share of all ways to part the samples into two sets of these sizes whose ranks differ at least as much: a
// permutation test, which assumes nothing about how the samples are spread.
func chance(a, b []float64) float64 {
	ranks := ranksOf(slices.Concat(a, b))
	expected := float64(len(a)) * float64(len(ranks)+1) / 2
	far := func(sum float64) bool { return math.Abs(sum-expected) >= math.Abs(sumOf(ranks[:len(a)])-expected)-1e-9 }
	if len(ranks) <= 16 {
		all, hits := 0, 0
		part(ranks, len(a), 0, func(sum float64) {
			if all++; far(sum) {
				hits++
			}
		})
		return float64(hits) / float64(all)
	}
	r := rand.New(rand.NewPCG(1, uint64(len(ranks))))
	mixed, hits := slices.Clone(ranks), 1
	for range shuffles {
		r.Shuffle(len(mixed), func(i, j int) { mixed[i], mixed[j] = mixed[j], mixed[i] })
		if far(sumOf(mixed[:len(a)])) {
			hits++
		}
	}
	return float64(hits) / (shuffles + 1)
}

func sumOf(values []float64) (sum float64) {
	for _, v := range values {
		sum += v
	}
	return sum
}

// part calls fn with the sum of every choice of n of the ranks.
func part(ranks []float64, n int, sum float64, fn func(float64)) {
	if n == 0 {
		fn(sum)
		return
	}
	for i := 0; i <= len(ranks)-n; i++ {
		part(ranks[i+1:], n-1, sum+ranks[i], fn)
	}
}

// ranksOf returns the place of each value among all, from 1; equal ones share the middle of their places.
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
