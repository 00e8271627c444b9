package bench

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"strings"
	"time"
)

// Suite runs the cases of IO500 one after the other, each once cold, and scores them as IO500 does.
type Suite struct {
	Config
	Size  int64 // of the easy data; the hard case has a quarter of it; 0 means 1 GiB
	Files int   // of each client, in the easy case and in the hard one; 0 means 1,000
}

// Run returns one report with the figures of all cases, and the scores.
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
		c.part = one.name + "."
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
		{"files of each client", fmt.Sprint(b.Files)},
		{"clients", fmt.Sprint(b.Clients)},
		{"repetitions", fmt.Sprint(b.Repeat)},
		{"warm-up", fmt.Sprint(b.Warmup)},
		{"seed", fmt.Sprint(b.Seed)},
	}
	all.score()
	return all, nil
}

// score adds the geometric means: of bandwidth in GiB/s, of names in thousands a second, and of both.
func (r *Report) score() {
	var data, names []float64
	for _, f := range r.Results {
		switch {
		case f.Unit == MiBps && (strings.HasSuffix(f.Name, "write") || strings.HasSuffix(f.Name, "read_cold")):
			data = append(data, f.Value/1024)
		case f.Unit == Persec:
			names = append(names, f.Value/1000)
		}
	}
	bw, md := geometricMean(data), geometricMean(names)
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
