package bench

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"strings"
	"time"
)

// Suite runs the IO500 workloads in sequence and computes IO500-style scores from writes, cold
// reads and metadata operations.
type Suite struct {
	Config
	Size  int64 // bytes for ior-easy; ior-hard uses a quarter; 0 means 1 GiB
	Files int   // files per client in both mdtest cases; 0 means 1,000
}

// Run returns a single report with the results of all cases and the scores.
func (b Suite) Run(ctx context.Context) (*Report, error) {
	b.Config = b.Config.withDefaults()
	b.Size, b.Files = cmp.Or(b.Size, 1<<30), cmp.Or(b.Files, 1000)
	var all *Report
	start := time.Now()
	for _, one := range []struct {
		name string
		run  func(Config) (*Report, error)
	}{
		{"ior-easy", func(c Config) (*Report, error) { return IO{Config: c, Pattern: "easy", Size: b.Size}.Run(ctx) }},
		{"mdtest-easy", func(c Config) (*Report, error) {
			return MD{Config: c, Pattern: "easy", Tree: Tree{Files: b.Files}}.Run(ctx)
		}},
		{"ior-hard", func(c Config) (*Report, error) { return IO{Config: c, Pattern: "hard", Size: b.Size / 4}.Run(ctx) }},
		{"mdtest-hard", func(c Config) (*Report, error) {
			return MD{Config: c, Pattern: "hard", Tree: Tree{Files: b.Files}}.Run(ctx)
		}},
	} {
		c := b.Config
		c.dirPrefix = one.name + "."
		progress := c.Progress
		c.Progress = func(phase string, done, total int64) { progress(one.name+" "+phase, done, total) }
		r, err := one.run(c)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", one.name, err)
		}
		for i := range r.Results {
			r.Results[i].Name = one.name + "-" + r.Results[i].Name
		}
		if all == nil {
			all = r
			continue
		}
		all.Results = append(all.Results, r.Results...)
		all.Limits = append(all.Limits, r.Limits...)
	}
	all.Name, all.Seconds = "suite", time.Since(start).Seconds()
	all.Settings = []Setting{
		{"easy data", fmt.Sprint(b.Size)},
		{"hard data", fmt.Sprint(b.Size / 4)},
		{"files per client", fmt.Sprint(b.Files)},
		{"clients", fmt.Sprint(b.Clients)},
		{"repetitions", fmt.Sprint(b.Repeat)},
		{"warm-up", fmt.Sprint(b.Warmup)},
		{"seed", fmt.Sprint(b.Seed)},
	}
	all.addScores()
	return all, nil
}

// addScores appends the geometric means of bandwidth (GiB/s), of metadata rates (kIOPS), and of
// those two.
func (r *Report) addScores() {
	var data, metadata []float64
	for _, f := range r.Results {
		switch {
		case f.Unit == MiBps && (strings.HasSuffix(f.Name, "write") || strings.HasSuffix(f.Name, "read_cold")):
			data = append(data, f.Value/1024)
		case f.Unit == PerSec:
			metadata = append(metadata, f.Value/1000)
		}
	}
	bw, md := geometricMean(data), geometricMean(metadata)
	for _, s := range []Result{
		{Name: "score-bandwidth", Value: bw, Unit: "GiB/s"},
		{Name: "score-names", Value: md, Unit: "k/s"},
		{Name: "score", Value: math.Sqrt(bw * md), Unit: "sqrt(GiB/s * k/s)"},
	} {
		s.Samples = []float64{s.Value}
		r.Results = append(r.Results, s)
	}
}

func geometricMean(values []float64) float64 {
	sum := 0.0
	for _, v := range values {
		sum += math.Log(v)
	}
	return math.Exp(sum / float64(len(values)))
}
