package push

import (
	"time"

	dto "github.com/prometheus/client_model/go"

	"github.com/benchfs/benchfs/internal/stats/metrics"
)

// When an idle series changes, the samples that were withheld from it are sent, within these limits. A single
// earlier sample would let rate() see the change, and further ones keep it from extrapolating too much. Six samples
// fill a window of one minute at the default interval.
const (
	maxWithheld    = 6
	maxWithheldAge = time.Minute // relative to the previous push
)

// idleSeries remembers the series that were withheld from the previous push, by [metrics.SeriesKey].
type idleSeries map[string]withheld

// withheld is the constant value of a series that has not been pushed from since to until, which are
// in Unix milliseconds.
type withheld struct {
	metric       *dto.Metric
	since, until int64
}

// next returns the state after a push at now that withholds idle.
func (s idleSeries) next(idle []*dto.MetricFamily, now int64) idleSeries {
	next := make(idleSeries, len(s))
	for _, f := range idle {
		for _, m := range f.Metric {
			key := metrics.SeriesKey(f.GetName(), m)
			w := withheld{m, now, now}
			if old, ok := s[key]; ok {
				w.since = min(old.since, now)
			}
			next[key] = w
		}
	}
	return next
}

// listWithheld returns the latest withheld samples of the series that have become active, oldest first.
func (s idleSeries) listWithheld(
	active []*dto.MetricFamily, interval time.Duration, now int64,
) (earlier []*dto.MetricFamily) {
	for _, f := range active {
		var samples []*dto.Metric
		for _, m := range f.Metric {
			w, ok := s[metrics.SeriesKey(f.GetName(), m)]
			if !ok || w.until >= now { // the clock may have stepped back
				continue
			}

			// The times of the skipped pushes are not recorded. Count back from the last one in whole intervals,
			// but not beyond the time at which the series became idle. Its value has not changed while it was idle,
			// so one copy serves for all samples. Only counters and histograms are ever idle.
			step := max(interval.Milliseconds(), 1)
			for i := min(maxWithheld-1, min(w.until-w.since, maxWithheldAge.Milliseconds())/step); i >= 0; i-- {
				samples = append(samples, &dto.Metric{
					Label: m.Label, Counter: w.metric.Counter, Histogram: w.metric.Histogram,
					TimestampMs: new(w.until - i*step),
				})
			}
		}
		if len(samples) > 0 {
			family := &dto.MetricFamily{Name: f.Name, Help: f.Help, Type: f.Type, Unit: f.Unit, Metric: samples}
			earlier = append(earlier, family)
		}
	}
	return earlier
}
