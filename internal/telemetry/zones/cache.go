package zones

import (
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// CacheStatus is what a cache did for a request.
type CacheStatus uint8

// The statuses.
const (
	Hit         CacheStatus = iota // answered from the cache
	Miss                           // not there: fetched, and kept
	Expired                        // too old: fetched, and something else than before
	Revalidated                    // too old: asked whether it still holds, and it did
	Updating                       // being changed or fetched by another
	Stale                          // too old, and answered with since nobody could be asked
	Bypass                         // not for the cache
	Scarce                         // not there: fetched, and not kept since it is asked for too seldom
	Statuses
)

var statusNames = [Statuses]string{"hit", "miss", "expired", "revalidated", "updating", "stale", "bypass", "scarce"}

// String returns the status as labels and JSON have it.
func (s CacheStatus) String() string { return statusNames[s] }

// CacheNumbers are requests by [CacheStatus], and then what has come into the cache and what was answered from it, in its unit.
type CacheNumbers [Statuses + 2]uint64

// In and Out are where [CacheNumbers] has these.
const (
	In  = Statuses
	Out = Statuses + 1
)

// Add adds numbers to others.
func (n *CacheNumbers) Add(o *CacheNumbers) {
	for i := range n {
		n[i] += o[i]
	}
}

// Sub takes numbers from others.
func (n *CacheNumbers) Sub(o *CacheNumbers) {
	for i := range n {
		n[i] -= o[i]
	}
}

// CacheCounts counts for a cache. The zero value has counted nothing.
type CacheCounts [Statuses + 2]atomic.Uint64

// Done counts a request for n of what the cache holds.
func (c *CacheCounts) Done(s CacheStatus, n int64) {
	c[s].Add(1)
	switch s {
	case Hit, Stale:
		c[Out].Add(uint64(n))
	case Miss, Expired:
		c[In].Add(uint64(n))
	}
}

// Numbers returns what was counted.
func (c *CacheCounts) Numbers() (n CacheNumbers) {
	for i := range c {
		n[i] = c[i].Load()
	}
	return n
}

// Cache describes a cache of this process. Its functions are called when somebody looks.
type Cache struct {
	Size    func() (most, used int64) // bytes, or entries where nobody counts bytes
	Numbers func() CacheNumbers
}

// cacheZone is a cache, or several of the same kind in other processes.
type cacheZone struct {
	Cache
	name string

	mu       sync.Mutex
	more     CacheNumbers // than the process' own: told by others. After a reset less
	restored CacheNumbers // from before the start
	sizes    map[uint64]cacheSize
}

// cacheSize is what another process has told.
type cacheSize struct {
	most, used int64
	at         time.Time
}

// sizeAge is for how long the caches of a process count that tells nothing more.
const sizeAge = 15 * time.Second

// maxCaches bounds what others can have counted with names of their own.
const maxCaches = 100

// AddCache shows a cache with the zones.
func (s *Set) AddCache(name string, c Cache) {
	if z := s.cache(name); z != nil {
		z.Cache = c
	}
}

// TellCache counts what the cache of another process has done since it last told, and how large it is.
func (s *Set) TellCache(name string, who uint64, most, used int64, numbers *CacheNumbers) {
	z := s.cache(name)
	if z == nil {
		return
	}
	z.mu.Lock()
	defer z.mu.Unlock()
	z.more.Add(numbers)
	if z.sizes == nil {
		z.sizes = map[uint64]cacheSize{}
	}
	z.sizes[who] = cacheSize{most, used, time.Now()}
}

// cache returns a cache's zone, which is new if need be, or nil when there are too many.
func (s *Set) cache(name string) *cacheZone {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.IndexFunc(s.caches, func(z *cacheZone) bool { return z.name == name })
	if i >= 0 {
		return s.caches[i]
	}
	if len(s.caches) >= maxCaches {
		return nil
	}
	z := &cacheZone{name: strings.Clone(name)}
	s.caches = append(s.caches, z)
	return z
}

func (s *Set) cacheList() []*cacheZone {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return slices.Clone(s.caches)
}

// own returns what this process has counted itself.
func (z *cacheZone) own() (n CacheNumbers) {
	if z.Numbers != nil {
		n = z.Numbers()
	}
	return n
}

func (z *cacheZone) numbers() CacheNumbers {
	n := z.sinceStart()
	z.mu.Lock()
	defer z.mu.Unlock()
	n.Add(&z.restored)
	return n
}

// sinceStart is [Zone.sinceStart].
func (z *cacheZone) sinceStart() CacheNumbers {
	n := z.own()
	z.mu.Lock()
	defer z.mu.Unlock()
	n.Add(&z.more)
	return n
}

func (z *cacheZone) size() (most, used int64) {
	if z.Size != nil {
		most, used = z.Size()
	}
	z.mu.Lock()
	defer z.mu.Unlock()
	for who, c := range z.sizes {
		if time.Since(c.at) > sizeAge {
			delete(z.sizes, who)
			continue
		}
		most, used = most+c.most, used+c.used
	}
	return most, used
}

func (z *cacheZone) reset() {
	own := z.own()
	z.mu.Lock()
	defer z.mu.Unlock()
	z.more, z.restored = CacheNumbers{}, CacheNumbers{}
	z.more.Sub(&own)
}

// ParseCacheStatus is the inverse of [CacheStatus.String]. It ignores case.
func ParseCacheStatus(name string) (s CacheStatus, ok bool) {
	i := slices.Index(statusNames[:], strings.ToLower(name))
	return CacheStatus(i), i >= 0
}
