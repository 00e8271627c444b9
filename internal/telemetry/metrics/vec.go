package metrics

import (
	"math/bits"
	"runtime"
	"strings"
	"sync"
	_ "unsafe" // for linkname

	"github.com/prometheus/client_golang/prometheus"
)

// shards is how many copies of a hot number exist, so that cores seldom meet on one cache line: a power of two.
var shards = min(1<<bits.Len(uint(runtime.GOMAXPROCS(0)-1)), 16)

// Shard picks one of n copies, a power of two, by the processor that the caller runs on: as long as there are enough, no two meet.
func Shard(n int) int {
	p := procPin()
	procUnpin()
	return p & (n - 1)
}

// The runtime has promised to keep these two for those who link to them: go.dev/issue/67401.
//
//go:linkname procPin runtime.procPin
func procPin() int

//go:linkname procUnpin runtime.procUnpin
func procUnpin()

// vec is a set of children of type T, one for each combination of label values.
type vec[T prometheus.Metric] struct {
	desc     *prometheus.Desc
	build    func(labelValues []string) T
	mu       sync.Mutex
	children map[string]T
}

func newVec[T prometheus.Metric](desc *prometheus.Desc, build func([]string) T) vec[T] {
	return vec[T]{desc: desc, build: build, children: map[string]T{}}
}

// With returns the child with the given label values, in the order of the labels. It takes a lock and a lookup: keep what
// it returns. It panics when the number of values is wrong.
func (v *vec[T]) With(values ...string) T {
	key := strings.Join(values, "\xff")
	v.mu.Lock()
	defer v.mu.Unlock()
	child, ok := v.children[key]
	if !ok {
		child = v.build(values)
		v.children[key] = child
	}
	return child
}

// Describe implements prometheus.Collector.
func (v *vec[T]) Describe(ch chan<- *prometheus.Desc) { ch <- v.desc }

// Collect implements prometheus.Collector.
func (v *vec[T]) Collect(ch chan<- prometheus.Metric) {
	v.mu.Lock()
	all := make([]T, 0, len(v.children))
	for _, child := range v.children {
		all = append(all, child)
	}
	v.mu.Unlock()
	for _, child := range all {
		ch <- child
	}
}
