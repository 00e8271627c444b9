package bench

import (
	_ "embed"
	"fmt"
	"html/template"
	"io"
	"math"
	"strings"
)

//go:embed page.html
var pageText string

var page = template.Must(template.New("page").Funcs(template.FuncMap{
	"number": number, "micros": micros, "percent": func(share *float64) float64 { return math.Round(*share * 100) },
	"spread": func(r Result) string { return r.spread() }, "limit": func(r Result) string { return r.limitText() },
	"bars": bars, "times": times, "height": func(rows int) int { return rows * rowHeight }, "decades": decades,
	"curve": newCurve,
}).Parse(pageText))

// WritePage prints reports as one HTML page with plots, which needs nothing from anywhere else.
func WritePage(w io.Writer, reports []*Report) error { return page.Execute(w, reports) }

// In SVG units, as are all places in a plot.
const (
	plotWidth = 600.0
	rowHeight = 26
)

// bar is a figure in a plot: its width, where the limit stands, and a dot for each repetition.
type bar struct {
	Result
	Y, Width, Mark float64 // Mark is 0 without a limit
	Dots           []float64
}

// bars returns the figures of one unit side by side, to one scale.
func bars(r *Report, unit string) []bar {
	most := 0.0
	for _, f := range r.Results {
		if f.Unit != unit {
			continue
		}
		most = max(most, f.Value)
		if f.Limit != nil {
			most = max(most, *f.Limit)
		}
		for _, s := range f.Samples {
			most = max(most, s)
		}
	}
	var all []bar
	for _, f := range r.Results {
		if f.Unit != unit || most == 0 {
			continue
		}
		b := bar{Result: f, Y: float64(len(all) * rowHeight), Width: f.Value / most * plotWidth}
		if f.Limit != nil {
			b.Mark = *f.Limit / most * plotWidth
		}
		for _, s := range f.Samples {
			b.Dots = append(b.Dots, s/most*plotWidth)
		}
		all = append(all, b)
	}
	return all
}

// span is where the latencies of a figure stand on a logarithmic scale.
type span struct {
	Result
	Y, P50, Width, To float64 // Width reaches to the 99th percentile, To is the slowest
}

const maxDecade = 8 // the scale reaches from 1 µs to 100 s

func times(r *Report) []span {
	at := func(us float64) float64 { return min(math.Log10(max(us, 1))/maxDecade, 1) * plotWidth }
	var all []span
	for _, f := range r.Results {
		if l := f.Latency; l != nil {
			all = append(all, span{f, float64(len(all) * rowHeight), at(l.P50), at(l.P99) - at(l.P50), at(l.Max)})
		}
	}
	return all
}

// curve is a series over the time of the run.
type curve struct {
	Series
	Most, Seconds float64
	Points        string
}

// newCurve returns nil for a series that is too short to show anything.
func newCurve(s Series) *curve {
	if len(s.Points) < 2 {
		return nil
	}
	c := &curve{Series: s, Seconds: s.Points[len(s.Points)-1][0]}
	for _, p := range s.Points {
		c.Most = max(c.Most, p[1])
	}
	var b strings.Builder
	for _, p := range s.Points {
		fmt.Fprintf(&b, "%.1f,%.1f ", p[0]/max(c.Seconds, 1)*plotWidth, 100-p[1]/max(c.Most, 1e-9)*100)
	}
	c.Points = b.String()
	return c
}

func decades() (places []float64) {
	for i := range maxDecade + 1 {
		places = append(places, float64(i)/maxDecade*plotWidth)
	}
	return places
}

// Units returns those of the figures, in order.
func (r *Report) Units() []string {
	var units []string
	seen := map[string]bool{}
	for _, f := range r.Results {
		if !seen[f.Unit] {
			seen[f.Unit] = true
			units = append(units, f.Unit)
		}
	}
	return units
}
