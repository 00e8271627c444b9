package pace

import (
	"context"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// model is a source and its readers. All counts are of concurrent requests.
type model struct {
	latency   time.Duration
	capacity  int  // that it serves at full speed
	throttles bool // beyond that it refuses requests, instead of slowing all down
	demand    int
	noise     float64 // by which each second's speed varies
}

// run returns the mean and highest limit, and the share of the possible throughput that was reached. The requests all
// end at once, which is the hardest case to measure.
func (m model) run(c *Controller, rng *rand.Rand, seconds int) (mean, peak int, reached float64) {
	progress := 0.0
	for range seconds {
		offered := min(c.Limit(), m.demand)
		active := offered
		if m.throttles {
			active = min(offered, m.capacity)
		}
		latency := m.latency.Seconds() * max(float64(active)/float64(m.capacity), 1) * (1 + m.noise*(2*rng.Float64()-1))
		progress += 1 / latency
		rounds := int(progress)
		progress -= float64(rounds)
		done := int64(rounds * active)

		mean += c.Limit()
		peak = max(peak, c.Limit())
		reached += float64(min(active, m.capacity)) / float64(min(m.capacity, m.demand, c.ceiling))
		c.Observe(Sample{
			Requests: done, Bytes: done << 22, Took: time.Duration(float64(done) * latency * float64(time.Second)),
			Throttled: int64((offered-active)*max(rounds, 1)) + done/1000,
		}, time.Second)
	}
	return mean / seconds, peak, reached / float64(seconds)
}

func generateModel(rng *rand.Rand) model {
	return model{
		latency:  time.Duration(5+rng.IntN(200)) * time.Millisecond,
		capacity: 4 + rng.IntN(1<<rng.IntN(17)), throttles: rng.IntN(2) == 0,
		demand: 1 + rng.IntN(1<<rng.IntN(24)), noise: rng.Float64() / 10,
	}
}

func TestLimitFollowsGeneratedSources(t *testing.T) {
	for seed := range uint64(2000) {
		rng := rand.New(rand.NewPCG(seed, 0))
		hosts := 1 + rng.IntN(1<<rng.IntN(10))
		c, m := NewController(0, hosts), generateModel(rng)

		// Others begin to use the source, and stop again.
		for _, m.capacity = range []int{m.capacity, m.capacity/8 + 4, m.capacity} {
			m.run(c, rng, 300)
			mean, peak, reached := m.run(c, rng, 600)
			allowed := max(4*min(m.capacity, m.demand), 2*InitialRequests)
			if m.throttles && m.demand > 2*m.capacity {
				allowed = m.capacity * 3 / 2
			}
			if reached < 0.5 || mean > allowed || peak > hosts*HostRequests {
				t.Fatalf("seed %d, %d hosts, %+v: mean limit %d, peak %d, %.2f of the throughput",
					seed, hosts, m, mean, peak, reached)
			}
		}
	}
}

func TestLimitGrowsWithTheJob(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 0))
	m := model{latency: 90 * time.Millisecond, capacity: 1 << 20, demand: 1 << 20, noise: 0.05}
	for _, hosts := range []int{1, 3, 64, 512} {
		c := NewController(0, hosts)
		_, peak, _ := m.run(c, rng, 10)
		if _, _, reached := m.run(c, rng, 600); peak != hosts*HostRequests || reached < 0.98 {
			t.Errorf("%d hosts: %d requests within 10 s, and then %.2f of the throughput", hosts, peak, reached)
		}
	}
}

func TestUserLimitIsNeverExceeded(t *testing.T) {
	for seed := range uint64(500) {
		rng := rand.New(rand.NewPCG(seed, 0))
		limit, fetchers := 1+rng.IntN(1000), 1+rng.IntN(512)
		_, peak, _ := generateModel(rng).run(NewController(limit, 512), rng, 200)
		sum := 0
		for i := range fetchers {
			sum += max(Share(limit, i, fetchers), Share(rng.IntN(limit), i, fetchers))
		}
		if peak != limit || sum != limit {
			t.Fatalf("seed %d: peak %d and shares of %d under a limit of %d", seed, peak, sum, limit)
		}
	}
}

func TestLimitRecoversFromAnOutage(t *testing.T) {
	c := NewController(0, 512)
	for _, phase := range []struct{ throttled, want int }{{1, 1}, {0, InitialRequests}} {
		for range 12 {
			c.Observe(Sample{Throttled: int64(phase.throttled)}, time.Second)
		}
		if c.Limit() != phase.want {
			t.Errorf("limit %d, want %d", c.Limit(), phase.want)
		}
	}
}

func TestGateFollowsItsShare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGate(2)
		ctx, cancel := context.WithCancel(t.Context())
		var admitted atomic.Int64
		expect := func(want int64) {
			t.Helper()
			synctest.Wait()
			if admitted.Load() != want {
				t.Errorf("%d admitted, want %d", admitted.Load(), want)
			}
		}
		for range 9 {
			go func() {
				if g.Acquire(ctx) == nil {
					admitted.Add(1)
				}
			}()
		}
		expect(2)
		g.Exchange(3)
		expect(3)
		g.Exchange(0)
		g.Release()
		g.Release()
		expect(3)
		g.Release()
		expect(4)
		cancel()
		expect(4)
		g.Release()
		if err := g.Acquire(t.Context()); err != nil {
			t.Error(err)
		}
	})
}
