package metadata

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/rpc/wire"
)

// staleLimit is how old an answer may grow while the leader is away.
const staleLimit = time.Minute

// cache holds the leader's answers to lookups.
type cache struct {
	answers *lru.Cache[string, *answer]
	seen    *lru.Cache[string, struct{}] // questions that were turned away once
	size    atomic.Int64                 // 0 = off
	ttl     atomic.Int64                 // nanoseconds
	counts  zones.CacheCounts
}

type answer struct {
	*wire.LookupReply
	at     time.Time // when it was asked for
	asking atomic.Bool
}

func (a *answer) same(r *wire.LookupReply) bool {
	return a.Attr.Ino == r.Attr.Ino && a.Attr.Version == r.Attr.Version
}

func newCache(cfg Config) *cache {
	c := &cache{}
	c.answers, _ = lru.New[string, *answer](1) // fails only for a size below 1
	c.seen, _ = lru.New[string, struct{}](1)
	c.set(cfg.CacheEntries, cfg.CacheTTL)
	return c
}

func (c *cache) set(entries int, ttl time.Duration) {
	c.size.Store(int64(entries))
	c.ttl.Store(int64(ttl))
	c.answers.Resize(max(entries, 1))
	c.seen.Resize(max(entries, 1))
	if entries <= 0 {
		c.answers.Purge()
	}
}

// SetCache changes how many answers [Service.Cached] keeps, 0 for none, and how long each is good for, 0 for asking the
// leader every time whether it still holds.
func (s *Service) SetCache(entries int, ttl time.Duration) { s.cache.set(entries, ttl) }

// CacheLen returns the number of answers kept.
func (s *Service) CacheLen() int { return s.cache.answers.Len() }

// CacheNumbers returns what became of lookups in the cache.
func (s *Service) CacheNumbers() zones.CacheNumbers { return s.cache.counts.Numbers() }

// Cached answers a lookup for which an answer as old as the cache's TTL is good enough; ask puts it to the leader. While the
// leader is away an older one is given. The reply is shared and not to be changed.
func (s *Service) Cached(ctx context.Context, r *wire.LookupRequest, ask func(context.Context) (*wire.LookupReply, error)) (*wire.LookupReply, error) {
	reply, st, err := s.cache.get(ctx, r, ask)
	s.cache.counts.Done(st, 1)
	return reply, err
}

func (c *cache) get(ctx context.Context, r *wire.LookupRequest, ask func(context.Context) (*wire.LookupReply, error)) (*wire.LookupReply, zones.CacheStatus, error) {
	if c.size.Load() <= 0 || r.Open {
		reply, err := ask(ctx)
		return reply, zones.Bypass, err
	}
	question := *r
	question.Session = 0
	key, now, ttl := string(codec.Append(nil, &question)), time.Now(), time.Duration(c.ttl.Load())
	old, ok := c.answers.Get(key)
	switch {
	case !ok:
		reply, err := ask(ctx)
		if err != nil {
			return nil, zones.Miss, err
		}
		return reply, c.admit(key, &answer{LookupReply: reply, at: now}), nil
	case now.Sub(old.at) < ttl:
		return old.LookupReply, zones.Hit, nil
	case ttl > 0 && !old.asking.CompareAndSwap(false, true):
		return old.LookupReply, zones.Updating, nil
	}
	defer old.asking.Store(false)
	reply, err := ask(ctx)
	var final *wire.Status
	switch {
	case err == nil:
		c.answers.Add(key, &answer{LookupReply: reply, at: now})
		if old.same(reply) {
			return reply, zones.Revalidated, nil
		}
		return reply, zones.Expired, nil
	case errors.As(err, &final) && final.Class == wire.Errno:
		c.answers.Remove(key)
	case ttl > 0 && now.Sub(old.at) < staleLimit && ctx.Err() == nil:
		return old.LookupReply, zones.Stale, nil
	}
	return nil, zones.Expired, err
}

// admit keeps an answer if there is room, or if the question was asked before.
func (c *cache) admit(key string, a *answer) zones.CacheStatus {
	if int64(c.answers.Len()) >= c.size.Load() && !c.seen.Remove(key) {
		c.seen.Add(key, struct{}{})
		return zones.Scarce
	}
	c.answers.Add(key, a)
	return zones.Miss
}
