package admission

import (
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// Sizes in the Prometheus engine. Those of a point and of the preallocation are exact. The others are estimates:
// too high, and they reject harmless queries; too low, and only the gate's check of the heap is left.
const (
	pointBytes  = 16
	resultBytes = 320 // of a series in an intermediate result, without labels and points

	// preallocatedPoints is the most points that an operator allocates for a series in advance. They
	// do not count as samples until they are used.
	preallocatedPoints = 5000

	floatTextBytes = 32 // a number as a label value
	assumedScrape  = 10 // seconds between samples

	// hugeAmount bounds all estimates, so that they neither overflow nor become NaN.
	hugeAmount = 1 << 50
)

// estimator bounds the memory of a query from its syntax tree and the series that it selects.
type estimator struct {
	stmt *parser.EvalStmt

	// Selectors are identified by their first matcher.
	selected map[*labels.Matcher]*selection
	unused   map[*labels.Matcher]bool // selected by the engine, but never read
	pending  int                      // selectors that are not yet expanded

	longest float64                        // bytes of the largest selected label set
	values  map[string]map[string]struct{} // selected values of the labels in by clauses
	counted map[*parser.AggregateExpr]*valueCounter

	// State of one estimate.
	generated map[string]float64 // longest value of each label that the query writes
	points    float64            // that the engine counts as samples
}

// selection is the size of the result of a selector.
type selection struct{ series, labelBytes float64 }

// shape bounds the result of a node.
type shape struct {
	series     float64
	labelBytes float64 // per series
	bytes      float64 // of the result, without the points that the engine counts
	peak       float64 // the same, at any time during its evaluation
}

// newEstimator finds what must be observed while series are selected. The storage sees only matchers, not nodes of
// the tree, so the pointer to a selector's first matcher links the two.
func newEstimator(stmt *parser.EvalStmt) *estimator {
	e := &estimator{
		stmt: stmt, selected: map[*labels.Matcher]*selection{}, unused: map[*labels.Matcher]bool{},
		values: map[string]map[string]struct{}{}, counted: map[*parser.AggregateExpr]*valueCounter{},
	}
	parser.Inspect(stmt.Expr, func(node parser.Node, _ []parser.Node) error {
		switch n := node.(type) {
		case *parser.Call:
			// The second argument of info() only filters labels. Its series are never read, and must not be
			// charged. Inspect visits a call before its arguments, so the mark is set in time.
			if n.Func.Name != "info" || len(n.Args) < 2 {
				break
			}
			if filter, ok := n.Args[1].(*parser.VectorSelector); ok && len(filter.LabelMatchers) > 0 {
				e.unused[filter.LabelMatchers[0]] = true
			}
		case *parser.VectorSelector:
			if len(n.LabelMatchers) > 0 && !e.unused[n.LabelMatchers[0]] {
				e.selected[n.LabelMatchers[0]] = &selection{}
			}
		case *parser.AggregateExpr:
			// The size of this result depends on the samples, so it is measured during evaluation; see
			// meterCountValues.
			if n.Op == parser.COUNT_VALUES {
				e.counted[n] = &valueCounter{}
			}

			// The distinct values of these labels bound the number of groups. With "without", the labels that
			// matter are not known in advance.
			for _, name := range n.Grouping {
				if !n.Without {
					e.values[name] = map[string]struct{}{}
				}
			}
		}
		return nil
	})

	// reserveEstimate does nothing until Select has counted this down, since an estimate needs all selectors.
	e.pending = len(e.selected)
	return e
}

// maxTrackedValues bounds the memory of estimator.values. A label with more values may have any
// number of them.
const maxTrackedValues = 1024

func (e *estimator) observeSeries(s *selection, ls labels.Labels) {
	s.series++
	s.labelBytes += float64(ls.ByteSize())
	e.longest = max(e.longest, float64(ls.ByteSize()))
	if len(e.values) == 0 {
		return
	}
	ls.Range(func(l labels.Label) {
		if seen := e.values[l.Name]; seen != nil && len(seen) < maxTrackedValues {
			seen[l.Value] = struct{}{}
		}
	})
}

// estimate returns the bytes that only this estimate limits, and the bytes of the samples that the
// engine limits itself.
func (e *estimator) estimate() (charged, expected int64) {
	e.generated = map[string]float64{}
	e.points = 0
	peak := e.estimateNode(e.stmt.Expr, newTimeline(e.stmt)).peak

	// A query that is only a range selector, such as x[1h], returns every raw sample instead of one point per step.
	// Their number is not known yet, so it is estimated from a typical scrape interval.
	root := e.stmt.Expr
	for paren, ok := root.(*parser.ParenExpr); ok; paren, ok = root.(*parser.ParenExpr) {
		root = paren.Expr
	}
	if raw, ok := root.(*parser.MatrixSelector); ok {
		e.points += e.estimateNode(raw, timeline{0, 1}).series * raw.Range.Seconds() / assumedScrape
	}
	return int64(min(peak, hugeAmount)), int64(min(e.points*pointBytes, hugeAmount))
}

// estimateNode mirrors the engine, which evaluates each operand for all steps and keeps it until the operator's own
// result is complete.
func (e *estimator) estimateNode(node parser.Node, t timeline) shape {
	// While an operand is being evaluated, the results of the earlier ones are held as well.
	var args []shape
	var held, peak float64
	for child := range parser.ChildrenIter(node) {
		arg := e.estimateNode(child, t.enter(node))
		args = append(args, arg)
		peak = max(peak, held+arg.peak)
		held += arg.bytes
	}

	// The defaults are those of a number literal, which the engine expands to one series with a point for each
	// step.
	out := shape{series: 1}
	preallocates := true
	switch n := node.(type) {
	case *parser.StringLiteral:
		return shape{}
	case *parser.ParenExpr, *parser.MatrixSelector, *parser.UnaryExpr:
		return args[0] // these build no new result
	case *parser.SubqueryExpr: // keeps statistics for each step
		args[0].peak += 2 * pointBytes * t.enter(node).steps()
		return args[0]
	case *parser.StepInvariantExpr:
		// The operand is evaluated once. The engine appends copies of its points, and counts each as a sample.
		out = args[0]
		preallocates = false
	case *parser.VectorSelector:
		out = e.estimateSelector(n)

		// An ordinary selector passes the unused capacity of one series on to the next, so little of it is wasted.
		preallocates = n.Smoothed // the engine does not count smoothed points
	case *parser.AggregateExpr:
		// args[0] is the operand. The parameter comes after it, although a query writes it first.
		out, preallocates = e.estimateAggregation(n, args[0])
	case *parser.BinaryExpr:
		out = e.estimateBinary(n, args[0], args[1])
	case *parser.Call:
		out, preallocates = e.estimateCall(n, args)
	}

	// Nested functions can multiply sizes without bound, so clamp at every level.
	out.series = min(out.series, hugeAmount)
	out.labelBytes = min(out.labelBytes, hugeAmount)

	// Points that are allocated in advance take memory even if they stay unused, and the engine's sample limit does
	// not see them, so they are charged. The rest is only expected: the engine limits it, and sparse series may
	// need far less.
	ahead := 0.0
	if preallocates {
		ahead = min(t.steps(), preallocatedPoints)
	}
	e.points += out.series * (t.steps() - ahead)
	out.bytes = out.series * (resultBytes + out.labelBytes + ahead*pointBytes)
	out.peak = max(peak, held+out.bytes)
	return out
}

func (e *estimator) estimateSelector(n *parser.VectorSelector) shape {
	if len(n.LabelMatchers) == 0 || e.unused[n.LabelMatchers[0]] {
		return shape{}
	}
	s := e.selected[n.LabelMatchers[0]]
	return shape{series: s.series, labelBytes: s.labelBytes / max(s.series, 1)}
}

func (e *estimator) estimateAggregation(n *parser.AggregateExpr, in shape) (out shape, preallocates bool) {
	switch {
	case n.Op == parser.COUNT_VALUES:
		// Each distinct value becomes a series with a new label. Their number is 0 before evaluation, and the meter
		// repeats the estimate as it grows.
		c := e.counted[n]
		in.series = c.assumed
		return e.addLabel(in, stringValue(n.Param), max(c.longest, floatTextBytes)), true
	case n.Op == parser.TOPK, n.Op == parser.BOTTOMK, n.Op == parser.LIMITK, n.Op == parser.LIMIT_RATIO:
		// These operators usually return far fewer series than their input has, so the points are expected rather
		// than charged.
		// The number of series is not limited to k, because each group and each step can select other ones.
		return in, false
	case n.Without:
		// The labels that remain are not tracked, so every series may be a group of its own.
		return in, true
	}

	// There are at most as many groups as combinations of the selected values. That says nothing about a label that
	// the query itself writes.
	groups := 1.0
	for _, name := range n.Grouping {
		values := float64(len(e.values[name]) + 1) // series without the label form one more group

		// Beyond maxTrackedValues, observeSeries has stopped counting, and the number is no bound either.
		if _, written := e.generated[name]; written || values > maxTrackedValues {
			values = in.series
		}
		groups = min(groups*values, in.series)
	}

	// labelBytes stays that of the input, of whose labels a group has a subset.
	in.series = groups
	return in, true
}

func (e *estimator) estimateBinary(n *parser.BinaryExpr, left, right shape) shape {
	m := n.VectorMatching
	if m == nil { // one side is a scalar
		return shape{series: max(left.series, right.series), labelBytes: max(left.labelBytes, right.labelBytes)}
	}
	out := left
	if n.Op == parser.LOR || m.FillValues.LHS != nil || m.FillValues.RHS != nil {
		out.series = left.series + right.series
		out.labelBytes = (left.series*left.labelBytes + right.series*right.labelBytes) / max(out.series, 1)
	} else if m.Card == parser.CardOneToMany {
		out = right
	}
	for _, name := range m.Include {
		out.labelBytes += float64(len(name)) + e.longestValue(name)
	}
	return out
}

func (e *estimator) estimateCall(n *parser.Call, args []shape) (out shape, preallocates bool) {
	// Most functions return one series for each of their first vector or matrix argument. The last declared type
	// stands for all variadic arguments.
	out = shape{series: 1}
	preallocates = true
	for i := range n.Args {
		kind := n.Func.ArgTypes[min(i, len(n.Func.ArgTypes)-1)]
		if kind == parser.ValueTypeVector || kind == parser.ValueTypeMatrix {
			out = args[i]

			// A function of a vector may allocate all steps for each series. One of a range passes the unused
			// capacity of a series on to the next.
			preallocates = kind == parser.ValueTypeVector
			break
		}
	}

	// These are the exceptions. Labels matter because no sample limit covers them: each "$" in a replacement, and
	// each source of a join, can copy a whole value, so nested calls make a label grow exponentially.
	text := func(i int) string { return stringValue(n.Args[i]) }
	switch n.Func.Name {
	case "scalar":
		// scalar and absent return at most one series, however large their argument is.
		return shape{series: 1}, true
	case "absent", "absent_over_time":
		return e.estimateAbsent(n.Args[0]), true
	case "label_replace":
		// The arguments after the vector are the destination, the replacement and the source. This function and
		// label_join relabel their operand in place, and so allocate no points.
		length := float64(len(text(2))) + float64(strings.Count(text(2), "$"))*e.longestValue(text(3))
		return e.addLabel(out, text(1), length), false
	case "label_join":
		length := 0.0
		for i := 3; i < len(n.Args); i++ {
			length += float64(len(text(2))) + e.longestValue(text(i))
		}
		return e.addLabel(out, text(1), length), false
	case "histogram_quantiles":
		// Each argument after the vector and the label's name is a quantile, which gets a series of its own.
		out.series *= float64(len(n.Args) - 2)
		return e.addLabel(out, text(1), floatTextBytes), true
	}
	return out, preallocates
}

// estimateAbsent returns the shape of absent(arg), which takes its labels from arg's matchers.
func (e *estimator) estimateAbsent(arg parser.Expr) shape {
	out := shape{series: 1}
	if matrix, ok := arg.(*parser.MatrixSelector); ok {
		arg = matrix.VectorSelector
	}
	if selector, ok := arg.(*parser.VectorSelector); ok {
		for _, m := range selector.LabelMatchers {
			out = e.addLabel(out, m.Name, float64(len(m.Value)))
		}
	}
	return out
}

// longestValue bounds the length of a label's value in the nodes estimated so far.
func (e *estimator) longestValue(name string) float64 { return max(e.longest, e.generated[name]) }

// addLabel returns the shape after a label of the given length is added to each series.
func (e *estimator) addLabel(s shape, name string, length float64) shape {
	e.generated[name] = min(max(e.generated[name], length), hugeAmount)
	s.labelBytes += float64(len(name)) + length
	return s
}
