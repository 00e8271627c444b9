package codec

import (
	"maps"
	"slices"
)

// Map codes the sorted keys of a map, and then its values.
func Map[K ~uint32 | ~uint64 | ~int64, V any](c *Coder, m *map[K]V, code func(*Coder, *V)) {
	keys := slices.Sorted(maps.Keys(*m))
	Slice(c, &keys, func(c *Coder, k *K) {
		n := uint64(*k)
		Uint(c, &n)
		*k = K(n)
	})
	if *m == nil && len(keys) > 0 {
		*m = make(map[K]V, len(keys))
	}
	for _, k := range keys {
		v := (*m)[k]
		if code(c, &v); c.Decoding() {
			(*m)[k] = v
		}
	}
}

// Pointer codes a value that may be absent.
func Pointer[T any](c *Coder, p **T, code func(*Coder, *T)) {
	present := *p != nil
	if c.Bool(&present); !present {
		return
	}
	if c.Decoding() {
		*p = new(T)
	}
	code(c, *p)
}
