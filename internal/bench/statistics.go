package bench

import (
	"cmp"
	"math"
	"math/bits"
	"math/rand/v2"
	"slices"
)

// Median returns the median of values, or 0 if there are none.
func Median(values []float64) float64 {
	s := slices.Sorted(slices.Values(values))
	if len(s) == 0 {
		return 0
	}
	return (s[(len(s)-1)/2] + s[len(s)/2]) / 2
}

// GeometricMean returns the geometric mean of one or more values.
func GeometricMean(values []float64) float64 {
	sum := 0.0
	for _, v := range values {
		sum += math.Log(v)
	}
	return math.Exp(sum / float64(len(values)))
}

// rankSumPValue returns the two-sided p-value of a permutation test on rank sums (Wilcoxon rank-sum
// test), which assumes no particular distribution. It is exact for up to 16 samples, and a Monte
// Carlo estimate for more.
func rankSumPValue(a, b []float64) float64 {
	values := slices.Concat(a, b)

	// The number of smaller values minus the number of larger ones is the rank, doubled and centered on 0. Ties
	// thus get their average rank without fractions, and the expected sum of any subset is 0.
	ranks := make([]int, len(values))
	for i, v := range values {
		for _, other := range values {
			ranks[i] += cmp.Compare(v, other)
		}
	}

	// deviation returns how far the rank sum of a subset is from the expected one.
	deviation := func(includes func(i int) bool) (sum int) {
		for i, rank := range ranks {
			if includes(i) {
				sum += rank
			}
		}
		return max(sum, -sum)
	}

	// If a and b have the same distribution, each way to choose len(a) of the values is equally likely. The p-value
	// is the share of choices that deviate at least as much as the real one. Both branches visit the real one
	// first, as the lowest bit set or as the unshuffled order, so the result is never 0.
	var deviations []int
	if len(ranks) <= 16 {
		for set := range uint(1) << len(ranks) {
			if bits.OnesCount(set) == len(a) {
				deviations = append(deviations, deviation(func(i int) bool { return set>>i&1 == 1 }))
			}
		}
	} else {
		// There are too many subsets to list. The fixed seed gives the same reports the same verdict, and 20,000
		// draws have a standard error of 0.0015 at p = 0.05.
		r := rand.New(rand.NewPCG(1, uint64(len(ranks))))
		for range 20_000 {
			deviations = append(deviations, deviation(func(i int) bool { return i < len(a) }))
			r.Shuffle(len(ranks), func(i, j int) { ranks[i], ranks[j] = ranks[j], ranks[i] })
		}
	}

	asExtreme := slices.DeleteFunc(slices.Clone(deviations), func(d int) bool { return d < deviations[0] })
	return float64(len(asExtreme)) / float64(len(deviations))
}
