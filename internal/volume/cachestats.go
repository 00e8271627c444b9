package volume

import (
	"sync"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/rpc/wire"
)

// caches are what this process keeps of answers and data. The cluster is told of them with the uses.
type caches struct {
	mu  sync.Mutex
	all []*cache
}

type cache struct {
	zones.CacheCounts
	name string
	size func() (most, used int64)
	told zones.CacheNumbers
}

// AddCache shows a cache among the cluster's statistics. The caller counts what it does, and size is called from time to time.
func (v *Volume) AddCache(name string, size func() (most, used int64)) *zones.CacheCounts {
	c := &cache{name: name, size: size}
	v.caches.mu.Lock()
	defer v.caches.mu.Unlock()
	v.caches.all = append(v.caches.all, c)
	return &c.CacheCounts
}

// take returns what the cluster does not know yet. giveBack is for what it did not get to know.
func (c *caches) take() (list []wire.CacheUse, giveBack func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	before := map[*cache]zones.CacheNumbers{}
	for _, x := range c.all {
		now := x.Numbers()
		if now == x.told {
			continue
		}
		before[x] = x.told
		news := now
		news.Sub(&x.told)
		x.told = now
		u := wire.CacheUse{Name: x.name, Numbers: news[:]}
		u.Max, u.Used = x.size()
		list = append(list, u)
	}
	return list, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		for x, told := range before {
			x.told = told
		}
	}
}
