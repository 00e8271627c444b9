package admission

import (
	"context"
	"math"
	"slices"
	"sync"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"
)

// count_values makes a series of each distinct value, so the size of its result depends on the samples. Assuming the
// worst would reject most range queries. Instead its operand is wrapped in a function that counts the values. The
// engine evaluates that function for all steps before it aggregates, so the memory is reserved in time.

// meterFunction wraps the operand of count_values. Queries cannot call it, because the parser does not know it.
var meterFunction = &parser.Function{
	Name: "benchfs_meter", ArgTypes: []parser.ValueType{parser.ValueTypeVector, parser.ValueTypeString},
	ReturnType: parser.ValueTypeVector,
}

// meters maps the second argument of each running call to its func(promql.Vector). The engine passes
// no context to functions.
var meters sync.Map

func init() {
	promql.FunctionCalls[meterFunction.Name] = func(
		in []promql.Vector, _ promql.Matrix, args parser.Expressions, h *promql.EvalNodeHelper,
	) (promql.Vector, annotations.Annotations) {
		if meter, ok := meters.Load(args[1]); ok {
			meter.(func(promql.Vector))(in[0])
		}
		return append(h.Out, in[0]...), nil
	}
}

// valueCounter counts the result series of one count_values.
type valueCounter struct {
	seen    map[[2]uint64]struct{} // group and value
	assumed float64                // at least len(seen); the query has reserved memory for as many
	longest float64                // bytes of a histogram as a label value
	scratch []byte
}

// meterCountValues inserts the meters into the query. The caller must call remove after evaluation.
func (q *query) meterCountValues(ctx context.Context) (remove func()) {
	var keys []parser.Expr
	for n, c := range q.estimator.counted {
		key := &parser.StringLiteral{}
		grouping := slices.Sorted(slices.Values(n.Grouping))
		args := parser.Expressions{n.Expr, key}
		n.Expr = &parser.Call{Func: meterFunction, Args: args, PosRange: n.Expr.PositionRange()}
		c.seen = map[[2]uint64]struct{}{}
		keys = append(keys, key)
		meters.Store(key, func(v promql.Vector) {
			if c.countValues(v, grouping, n.Without) {
				_ = q.reserveEstimate(ctx) // a failure cancels the query
			}
		})
	}
	return func() {
		for _, key := range keys {
			meters.Delete(key)
		}
	}
}

// countValues counts the samples of one step and reports whether the assumptions have changed.
func (c *valueCounter) countValues(v promql.Vector, sortedGrouping []string, without bool) (changed bool) {
	for _, s := range v {
		// The bits are compared because a NaN, as a map key, would never equal itself. The group is only hashed, to
		// keep this map small; a collision merely lowers the estimate by one series.
		key := [2]uint64{1: math.Float64bits(s.F)}
		if without {
			key[0], c.scratch = s.Metric.HashWithoutLabels(c.scratch, sortedGrouping...)
		} else {
			key[0], c.scratch = s.Metric.HashForLabels(c.scratch, sortedGrouping...)
		}
		if s.H != nil {
			// Histograms are not compared: each gets a new key, and so counts as a distinct value. Its text becomes
			// a label value, whose length is estimated at eight times the histogram's size in memory.
			key[1] = uint64(len(c.seen))
			if length := 8 * float64(s.H.Size()); length > c.longest {
				c.longest = length
				changed = true
			}
		}
		c.seen[key] = struct{}{}
	}

	// Assume a quarter more, so that the estimate is not recomputed at every step.
	if n := float64(len(c.seen)); n > c.assumed {
		c.assumed = 1.25 * n
		changed = true
	}
	return changed
}
