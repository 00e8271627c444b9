package bench

import "time"

// Report holds the results of a successful benchmark run. A failed run produces no report.
type Report struct {
	Name     string    `json:"name"` // benchmark name, such as "io easy"
	Time     time.Time `json:"time"` // start time
	Seconds  float64   `json:"seconds"`
	Results  []Result  `json:"results"`
	Limits   []Limit   `json:"limits"`
	Settings []Setting `json:"settings"`
	Target   Target    `json:"target"`
	Machine  Machine   `json:"machine"`
	Series   []Series  `json:"series,omitempty"`

	// SeveralHosts means that nodes or clients ran on other hosts, so that no limit applies.
	SeveralHosts bool `json:"several_hosts,omitempty"`

	Lookups *Lookups `json:"lookups,omitempty"` // nil without a stat phase, or if the target is a directory
}

// Series is a time series from the cluster's metrics store that covers the run.
type Series struct {
	Name   string       `json:"name"`
	Unit   string       `json:"unit"`
	Points [][2]float64 `json:"points"` // (seconds since the start, value)
}

// Result is the rate of one phase. Value is the median of all repetitions.
type Result struct {
	Name    string    `json:"name"`
	Value   float64   `json:"value"`
	Unit    string    `json:"unit"`
	Limit   *float64  `json:"limit"`              // hardware limit in Unit; nil if none applies
	Share   *float64  `json:"share"`              // Value / Limit
	LimitBy string    `json:"limit_by,omitempty"` // name of the limit
	Samples []float64 `json:"samples"`            // one per repetition
	Ops     int64     `json:"ops"`                // total over all repetitions
	Latency *Latency  `json:"latency,omitempty"`
}

// Setting is a benchmark parameter. Saved reports are matched by Name, so names must stay stable.
type Setting struct {
	Name  string `json:"name"`
	Value string `json:"value"`
}

// Machine describes the host that ran the benchmark.
type Machine struct {
	Host    string  `json:"host"`
	Kernel  string  `json:"kernel"`
	CPUs    int     `json:"cpus"`
	Load    float64 `json:"load"` // one-minute load average before the run
	Version string  `json:"version"`
}

// newResult aggregates the repetitions of one phase and attaches the named limit.
func newResult(name, unit string, runs []*phaseStats, limits []Limit, limit string) Result {
	r := Result{Name: name, Unit: unit}
	all := newHistogram()
	for _, t := range runs {
		value := float64(t.ops) / t.seconds
		if unit == MiBps {
			value = float64(t.bytes) / t.seconds / (1 << 20)
		}
		r.Samples = append(r.Samples, value)
		r.Ops += t.ops
		all.Merge(t.latency)
	}
	r.Value = Median(r.Samples)
	r.Latency = latencyOf(all)
	for _, l := range limits {
		if l.Name == limit && l.Unit == unit && l.Value > 0 {
			share := r.Value / l.Value
			r.Limit = &l.Value
			r.Share = &share
			r.LimitBy = l.Name
		}
	}
	return r
}
