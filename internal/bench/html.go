package bench

import (
	_ "embed"
	"fmt"
	"html/template"
	"io"
	"math"
	"slices"
	"strings"
)

//go:embed report.html
var reportHTML string

var reportTemplate = template.Must(template.New("report").Funcs(template.FuncMap{
	"number": formatNumber, "micros": formatMicros, "spread": Result.rangeText, "limit": Result.limitText,
	"bars": layoutBars, "times": layoutLatencies, "decades": decades, "curve": newCurve,
	"percent": func(share *float64) float64 { return math.Round(*share * 100) },
	"height":  func(rows int) int { return rows * rowHeight },
}).Parse(reportHTML))

// WriteHTML writes the reports as a self-contained HTML page with plots.
func WriteHTML(w io.Writer, reports []*Report) error { return reportTemplate.Execute(w, reports) }

// Plot dimensions. All coordinates are in SVG user units.
const (
	plotWidth = 600.0
	rowHeight = 26
)

// bar is one plotted result, with a mark at the limit and a dot for each repetition.
type bar struct {
	Result
	Y, Width, Mark float64 // Mark is 0 without a limit
	Dots           []float64
}

// layoutBars returns the bars for all results with the given unit, on a common scale.
func layoutBars(r *Report, unit string) []bar {
	// DeleteFunc works in place, and the report is still needed for the other units.
	results := slices.DeleteFunc(slices.Clone(r.Results), func(f Result) bool { return f.Unit != unit })

	// The scale must also fit the limits and the best repetitions. It starts above zero because it is a divisor.
	upper := math.SmallestNonzeroFloat64
	for _, f := range results {
		upper = max(upper, f.Value)
		if f.Limit != nil {
			upper = max(upper, *f.Limit)
		}
		for _, s := range f.Samples {
			upper = max(upper, s)
		}
	}

	var all []bar
	for _, f := range results {
		b := bar{Result: f, Y: float64(len(all) * rowHeight), Width: f.Value / upper * plotWidth}
		if f.Limit != nil {
			b.Mark = *f.Limit / upper * plotWidth
		}
		for _, s := range f.Samples {
			b.Dots = append(b.Dots, s/upper*plotWidth)
		}
		all = append(all, b)
	}
	return all
}

// latencyBar is a result's latency range on a logarithmic scale.
type latencyBar struct {
	Result
	Y, P50, Width, To float64 // Width spans p50 to p99; To is the maximum
}

const maxDecade = 8 // the scale covers 1 µs to 100 s

func layoutLatencies(r *Report) []latencyBar {
	at := func(us float64) float64 { return min(math.Log10(max(us, 1))/maxDecade, 1) * plotWidth }
	var all []latencyBar
	for _, f := range r.Results {
		if l := f.Latency; l != nil {
			y := float64(len(all) * rowHeight)
			all = append(all, latencyBar{f, y, at(l.P50), at(l.P99) - at(l.P50), at(l.Max)})
		}
	}
	return all
}

// curve is a plotted time series.
type curve struct {
	Series
	Max, Seconds float64
	Points       string
}

// newCurve returns nil if s has fewer than two points.
func newCurve(s Series) *curve {
	if len(s.Points) < 2 {
		return nil
	}
	c := &curve{Series: s, Seconds: s.Points[len(s.Points)-1][0]}
	for _, p := range s.Points {
		c.Max = max(c.Max, p[1])
	}
	var b strings.Builder
	for _, p := range s.Points {
		fmt.Fprintf(&b, "%.1f,%.1f ", p[0]/max(c.Seconds, 1)*plotWidth, 100-p[1]/max(c.Max, 1e-9)*100)
	}
	c.Points = b.String()
	return c
}

func decades() (xs []float64) {
	for i := range maxDecade + 1 {
		xs = append(xs, float64(i)/maxDecade*plotWidth)
	}
	return xs
}

// Units returns the distinct units of the results, in order of first appearance.
func (r *Report) Units() []string {
	var units []string
	for _, f := range r.Results {
		if !slices.Contains(units, f.Unit) {
			units = append(units, f.Unit)
		}
	}
	return units
}
