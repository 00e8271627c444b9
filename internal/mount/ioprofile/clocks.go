package ioprofile

import "time"

// roundTrip is an allowance for a request's way from the caller through the kernel and back, which the mount cannot
// time. It is most of what a buffered write costs. The value is an order of magnitude, and affects only reports.
const roundTrip = 10 * time.Microsecond

// stopwatch measures the wall-clock time during which at least one request is pending. Adding up
// durations instead would count concurrent requests several times. Its times must not decrease.
type stopwatch struct {
	pending int           // requests in progress
	since   time.Duration // when it last started or stopped
	total   time.Duration // up to since
}

func (s *stopwatch) start(now time.Duration) {
	s.pending++
	if s.pending == 1 {
		// The allowance cannot exceed the pause since the last request, or the total would exceed the elapsed time.
		s.total += min(now-s.since, roundTrip)
		s.since = now
	}
}

func (s *stopwatch) stop(now time.Duration) {
	s.pending--
	if s.pending == 0 {
		s.total += now - s.since
		s.since = now
	}
}

// cover adds a wait from the given time until now, which has become known only afterwards. To count nothing twice,
// it adds only the part since the stopwatch last stopped, and nothing if it is running.
func (s *stopwatch) cover(from, now time.Duration) {
	if s.pending == 0 {
		s.total += now - max(from, s.since)
		s.since = now
	}
}

func (s *stopwatch) read(now time.Duration) time.Duration {
	if s.pending > 0 {
		return s.total + now - s.since
	}
	return s.total
}

// Limits of the timeline. They are judgments: enough samples for a plot, also of a job that lasts for a second.
const (
	maxSamples = 512
	minStep    = 10 * time.Millisecond
	maxStep    = minStep << 30 // the timeline then spans over a century
)

// timeline is a time series of fixed size, which halves its resolution when it is full.
type timeline struct {
	step    time.Duration // length of a sample
	used    int           // number of samples
	samples [maxSamples]Sample
}

// at returns the sample that covers the given time since the timeline's start.
func (t *timeline) at(elapsed time.Duration) *Sample {
	for elapsed >= t.step*maxSamples {
		for i := range maxSamples / 2 {
			a := t.samples[2*i]
			b := t.samples[2*i+1]
			t.samples[i] = Sample{a.ReadBytes + b.ReadBytes, a.WriteBytes + b.WriteBytes, a.Metadata + b.Metadata}
		}
		clear(t.samples[maxSamples/2:])
		t.step *= 2
	}
	i := int(elapsed / t.step)
	t.used = i + 1
	return &t.samples[i]
}
