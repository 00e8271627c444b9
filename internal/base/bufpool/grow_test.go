package bufpool

import "testing"

// This deadlocks if a caller that needs no new mapping waits for another's.
func TestMappingBlocksNoOtherCaller(t *testing.T) {
	const n = 1 << minClass
	for len(pool.region) < n {
		allocate(n, &shards[0])
	}
	pool.growing.Lock()
	defer pool.growing.Unlock()
	allocate(n, &shards[0])
	Stats()
	Regions()
}
