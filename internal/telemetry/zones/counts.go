package zones

import (
	"sync/atomic"
	"time"

	"github.com/benchfs/benchfs/internal/telemetry/metrics"
)

// part is one copy of a zone's numbers.
type part struct {
	requests [Classes]atomic.Uint64
	in, out  atomic.Uint64
	request  timing
	response timing
	_        [64]byte
}

// Counts are the numbers of requests. The zero value has counted nothing.
type Counts struct{ parts [parts]part }

// Done counts a request that has ended.
func (s *Counts) Done(r Request) { s.count(&r) }

// count returns how many requests of the class there were, in one of the parts.
func (s *Counts) count(r *Request) uint64 {
	p := &s.parts[metrics.Shard(parts)]
	n := p.requests[r.Class].Add(1)
	if r.In > 0 {
		p.in.Add(uint64(r.In))
	}
	if r.Out > 0 {
		p.out.Add(uint64(r.Out))
	}
	r.Elapsed = max(r.Elapsed, 0)
	p.request.add(r.Elapsed)
	if r.Response > 0 {
		p.response.add(r.Response)
	}
	return n
}

// sum adds up one of the numbers.
func (s *Counts) sum(of func(*part) *atomic.Uint64) (n uint64) {
	for i := range s.parts {
		n += of(&s.parts[i]).Load()
	}
	return n
}

// Requests returns the number of all requests.
func (s *Counts) Requests() (n uint64) {
	for c := range Classes {
		n += s.class(c)
	}
	return n
}

func (s *Counts) class(c Class) uint64 {
	return s.sum(func(p *part) *atomic.Uint64 { return &p.requests[c] })
}

func (s *Counts) bytes() (in, out uint64) {
	return s.sum(func(p *part) *atomic.Uint64 { return &p.in }), s.sum(func(p *part) *atomic.Uint64 { return &p.out })
}

// times adds up the times of requests, or of responses.
func (s *Counts) times(of func(*part) *timing) (total time.Duration, counts [buckets]uint64) {
	for i := range counts {
		counts[i] = s.sum(func(p *part) *atomic.Uint64 { return &of(p).counts[i] })
	}
	return time.Duration(s.sum(func(p *part) *atomic.Uint64 { return &of(p).nanos })), counts
}

func request(p *part) *timing  { return &p.request }
func response(p *part) *timing { return &p.response }

// numbers returns everything that outlives a restart, always in this order.
func (p *part) numbers() []*atomic.Uint64 {
	var all []*atomic.Uint64
	for i := range p.requests {
		all = append(all, &p.requests[i])
	}
	all = append(all, &p.request.nanos, &p.response.nanos, &p.in, &p.out)
	for i := range buckets {
		all = append(all, &p.request.counts[i], &p.response.counts[i])
	}
	return all
}

// Numbers returns everything that was counted, for [Zone.Tell] and the disk.
func (s *Counts) Numbers() []uint64 {
	var sums []uint64
	for i := range s.parts {
		for j, n := range s.parts[i].numbers() {
			if i == 0 {
				sums = append(sums, 0)
			}
			sums[j] += n.Load()
		}
	}
	return sums
}

// Tell adds what was counted elsewhere, as Numbers gives it. It returns false for numbers of another layout.
func (s *Counts) Tell(numbers []uint64) bool {
	all := s.parts[0].numbers()
	if len(all) != len(numbers) {
		return false
	}
	for i, n := range all {
		n.Add(numbers[i])
	}
	return true
}

// RequestsOf returns how many requests are in what [Counts.Numbers] gave.
func RequestsOf(numbers []uint64) (n uint64) {
	for _, class := range numbers[:Classes] {
		n += class
	}
	return n
}

// BytesOf returns how many bytes are in what [Counts.Numbers] gave, in both directions.
func BytesOf(numbers []uint64) uint64 { return numbers[Classes+2] + numbers[Classes+3] }
