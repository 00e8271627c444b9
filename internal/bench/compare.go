package bench

import (
	"fmt"
	"io"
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

// resultKey identifies a result across reports.
type resultKey struct{ name, unit string }

// groupSamples groups the reports' samples by result. If shares is true, they are converted to
// percentages of the hardware limit.
func groupSamples(reports []*Report, shares bool) (order []resultKey, samples map[resultKey][]float64) {
	samples = map[resultKey][]float64{}
	for _, r := range reports {
		for _, f := range r.Results {
			key := resultKey{r.Name + " " + f.Name, f.Unit}
			limit := 1.0
			if shares {
				if f.Limit == nil || *f.Limit == 0 {
					continue
				}
				key.unit = "% of " + f.LimitBy
				limit = *f.Limit / 100
			}
			for _, v := range f.Samples {
				if samples[key] == nil {
					order = append(order, key)
				}
				samples[key] = append(samples[key], v/limit)
			}
		}
	}
	return order, samples
}

// Compare returns the differences for the results present in both sets, and names those that are only in
// old. If shares is true, it compares percentages of the hardware limit, which suits reports from
// different machines or times.
func Compare(old, now []*Report, shares bool) (diffs []Difference, missing []string) {
	order, before := groupSamples(old, shares)
	_, after := groupSamples(now, shares)
	for _, key := range order {
		a := before[key]
		b := after[key]
		if b == nil {
			missing = append(missing, key.name+" in "+key.unit)
			continue
		}
		diffs = append(diffs, Difference{
			Name: key.name, Unit: key.unit, Old: Median(a), New: Median(b), OldCount: len(a), NewCount: len(b),
			Change: Median(b)/Median(a) - 1, P: rankSumPValue(a, b),
		})
	}
	return diffs, missing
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
		fmt.Fprintf(t, "%s\t%s\t%s %s\t%s\t%.3f\t%d+%d\n",
			d.Name, formatNumber(d.Old), formatNumber(d.New), d.Unit, change, d.P, d.OldCount, d.NewCount)
	}
	return t.Flush()
}
