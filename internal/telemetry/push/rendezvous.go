package push

import (
	"cmp"
	"slices"

	"github.com/cespare/xxhash/v2"
)

// Choose returns the n stores that node should push to. Every node comes to the same answer for each, the nodes spread over
// the stores evenly, and when a store comes or goes only those nodes change that chose it or now do.
func Choose(node string, stores []string, n int) []string {
	weight := func(store string) uint64 { return xxhash.Sum64String(store + "\xff" + node) }
	chosen := slices.Clone(stores)
	slices.SortFunc(chosen, func(a, b string) int {
		return cmp.Or(cmp.Compare(weight(b), weight(a)), cmp.Compare(a, b))
	})
	return chosen[:min(n, len(chosen))]
}
