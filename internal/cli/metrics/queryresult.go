package metrics

import (
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/guptarohit/asciigraph"

	"github.com/benchfs/benchfs/internal/cli/app"
)

// queryResponse is a response from the Prometheus query API.
type queryResponse struct {
	Error    string   `json:"error"`
	Warnings []string `json:"warnings"`
	Data     struct {
		Type   string          `json:"resultType"`
		Result json.RawMessage `json:"result"`
	} `json:"data"`

	Series []series
}

// series is one element of a query result. Instant vectors set Value; range vectors set Values.
type series struct {
	Labels    map[string]string `json:"metric"`
	Value     *sample           `json:"value"`
	Values    []sample          `json:"values"`
	Histogram json.RawMessage   `json:"histogram"`
}

// sample is [time, "value"] in JSON.
type sample struct {
	At    float64 // Unix time in seconds
	Value string
}

func (s *sample) UnmarshalJSON(b []byte) error { return json.Unmarshal(b, &[]any{&s.At, &s.Value}) }

// ParseQueryResponse decodes the body of a successful query.
func ParseQueryResponse(body []byte) (*queryResponse, error) {
	a := new(queryResponse)
	err := json.Unmarshal(body, a)
	if err != nil {
		return nil, fmt.Errorf("decode query response: %w", err)
	}
	switch a.Data.Type {
	case "vector", "matrix":
		err = json.Unmarshal(a.Data.Result, &a.Series)
	case "scalar", "string":
		a.Series = []series{{Value: new(sample)}}
		err = json.Unmarshal(a.Data.Result, a.Series[0].Value)
	default:
		err = fmt.Errorf("unsupported result type %q", a.Data.Type)
	}
	if err != nil {
		return nil, fmt.Errorf("decode query response: %w", err)
	}
	return a, nil
}

// name formats the series as a PromQL selector.
func (s *series) name() string {
	var labels []string
	for _, k := range slices.Sorted(maps.Keys(s.Labels)) {
		if k != "__name__" {
			labels = append(labels, fmt.Sprintf("%s=%q", k, s.Labels[k]))
		}
	}
	if name := s.Labels["__name__"]; len(labels) == 0 && name != "" {
		return name
	}
	return s.Labels["__name__"] + "{" + strings.Join(labels, ", ") + "}"
}

// printTable prints an instant query result with one column per label.
func (v *queryCmd) printTable(a *queryResponse) error {
	keys := map[string]bool{}
	for _, s := range a.Series {
		for k := range s.Labels {
			keys[k] = true
		}
	}
	columns := slices.Sorted(maps.Keys(keys)) // __name__ sorts before lower-case labels
	t := app.Table{Align: strings.Repeat("-", len(columns)) + "r"}
	if len(columns) > 0 {
		t.Add(append(slices.Clone(columns), "value")...)
	}
	for _, s := range a.Series {
		var row []string
		for _, k := range columns {
			row = append(row, s.Labels[k])
		}
		t.Add(append(row, s.formatValues())...)
	}
	if len(a.Series) == 0 {
		fmt.Fprintln(v.Errs, "benchfs: no series match")
	}
	return t.Print(v.Out)
}

func (s *series) formatValues() string {
	switch {
	case s.Value != nil:
		return s.Value.Value
	case s.Histogram != nil:
		return string(s.Histogram)
	}
	var all []string
	for _, p := range s.Values {
		all = append(all, p.Value+"@"+strconv.FormatFloat(p.At, 'f', -1, 64))
	}
	return strings.Join(all, " ")
}

// timeAxis describes the evenly spaced timestamps of a plot.
type timeAxis struct {
	start  time.Time
	step   time.Duration
	points int
}

// With these, a plot and its labels fit a terminal of 80 by 24.
const (
	plotRows    = 12
	axisColumns = 16
)

// maxPlotSeries limits a plot to the number of distinguishable colors.
const maxPlotSeries = 12

func (v *queryCmd) printPlot(a *queryResponse, promql string, g timeAxis) error {
	// The plot spaces its values evenly, so each series is aligned to the axis first. A gap would otherwise shift
	// all that follows.
	var lines [][]float64
	var names []string
	for _, s := range a.Series[:min(len(a.Series), maxPlotSeries)] {
		lines = append(lines, s.alignSamples(g))
		names = append(names, s.name())
	}

	// Notes go to standard error, so that they stay out of a redirected plot.
	if len(lines) == 0 {
		fmt.Fprintln(v.Errs, "benchfs: no series match")
		return nil
	}
	if n := len(a.Series) - len(lines); n > 0 {
		fmt.Fprintf(v.Errs, "benchfs: %d series omitted; use --json to see all\n", n)
	}

	// The labels of the y axis need room beside the plot. A terminal that leaves too little, or reports no size,
	// gets the standard width.
	width, _ := v.TerminalSize()
	if width <= 40 {
		width = 80
	}
	options := []asciigraph.Option{
		asciigraph.Height(plotRows), asciigraph.Width(width - axisColumns), asciigraph.Caption(promql),
		asciigraph.XAxisRange(float64(g.start.Unix()), float64(g.start.Add(time.Duration(g.points-1)*g.step).Unix())),
		asciigraph.XAxisValueFormatter(func(x float64) string { return time.Unix(int64(x), 0).Format("15:04:05") }),
		asciigraph.SeriesLegends(names...),
	}
	if app.IsTerminal(v.Out) {
		options = append(options, asciigraph.SeriesColors(colors[:len(lines)]...))
	}
	plot := asciigraph.PlotMany(lines, options...)
	if !app.IsTerminal(v.Out) {
		plot = colorEscapes.ReplaceAllString(plot, "") // legends contain escapes even without colors
	}
	_, err := fmt.Fprintln(v.Out, plot)
	return err
}

// colorEscapes matches ANSI color sequences.
var colorEscapes = regexp.MustCompile("\x1b\\[[0-9;]*m")

var colors = []asciigraph.AnsiColor{
	asciigraph.Green, asciigraph.Blue, asciigraph.Red, asciigraph.Yellow, asciigraph.Cyan, asciigraph.Magenta,
	asciigraph.Orange, asciigraph.White, asciigraph.Pink, asciigraph.Olive, asciigraph.Teal, asciigraph.Gray,
}

// alignSamples returns one value per timestamp of g, with NaN for missing samples.
func (s *series) alignSamples(g timeAxis) []float64 {
	line := slices.Repeat([]float64{math.NaN()}, g.points)
	start := float64(g.start.UnixMilli()) / 1000
	for _, p := range s.Values {
		i := int(math.Round((p.At - start) / g.step.Seconds()))
		if f, err := strconv.ParseFloat(p.Value, 64); err == nil && i >= 0 && i < len(line) && !math.IsInf(f, 0) {
			line[i] = f
		}
	}
	return line
}
