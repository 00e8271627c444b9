package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
)

const (
	// maxSubquerySteps limits the total steps of all subqueries in a query. It allows a year at
	// one-minute resolution or a week at one-second resolution.
	maxSubquerySteps = 1_000_000

	// defaultSubqueryStep is the resolution of a subquery that specifies none, as in x[1h:].
	defaultSubqueryStep = time.Minute
)

// limitedEngine is a promql.QueryEngine that rejects oversized subqueries before evaluation.
//
// The Prometheus engine allocates statistics for every subquery step up front, even if no series
// match, and MaxSamples does not cover that memory. x[1y:1ms] would allocate hundreds of gigabytes,
// and Go cannot recover from running out of memory.
type limitedEngine struct {
	engine   *promql.Engine
	maxSteps float64
}

// NewInstantQuery implements promql.QueryEngine.
func (e limitedEngine) NewInstantQuery(ctx context.Context, q storage.Queryable, opts promql.QueryOpts, text string, at time.Time) (promql.Query, error) {
	return e.admitQuery(e.engine.NewInstantQuery(ctx, q, opts, text, at))
}

// NewRangeQuery implements promql.QueryEngine.
func (e limitedEngine) NewRangeQuery(ctx context.Context, q storage.Queryable, opts promql.QueryOpts, text string, start, end time.Time, step time.Duration) (promql.Query, error) {
	return e.admitQuery(e.engine.NewRangeQuery(ctx, q, opts, text, start, end, step))
}

// admitQuery checks a prepared query, in which duration expressions are already resolved.
func (e limitedEngine) admitQuery(q promql.Query, err error) (promql.Query, error) {
	if err != nil {
		return nil, err
	}
	steps := countSubquerySteps(q)
	if steps <= e.maxSteps {
		return q, nil
	}
	q.Close()
	if math.IsInf(steps, 1) {
		return nil, errors.New("invalid subquery: use a step of at least 1ms and a range below 292y")
	}
	return nil, fmt.Errorf("too many subquery steps (%.0f, limit %.0f): "+
		"use a larger step or a shorter range in [range:step], or a shorter query range", steps, e.maxSteps)
}

// countSubquerySteps returns an upper bound on the steps of all subqueries in q, or +Inf if one has
// an unusable range or step. Floating point avoids overflow.
func countSubquerySteps(q promql.Query) float64 {
	stmt := q.Statement().(*parser.EvalStmt)
	return countStepsUnder(stmt.Expr, float64(stmt.End.UnixMilli()-stmt.Start.UnixMilli()))
}

// countStepsUnder counts the subquery steps of a node that is evaluated over span milliseconds. The
// engine evaluates a subquery once, over its parent's span plus its own range, so nested ranges add
// up rather than multiply. Offsets shift the span without changing its length.
func countStepsUnder(node parser.Node, span float64) (steps float64) {
	switch n := node.(type) {
	case *parser.StepInvariantExpr: // evaluated at a single timestamp
		span = 0
	case *parser.SubqueryExpr:
		step := cmp.Or(n.Step, defaultSubqueryStep).Milliseconds()
		if step <= 0 || n.Range < 0 {
			return math.Inf(1)
		}
		span += float64(n.Range.Milliseconds())
		steps = math.Ceil(span / float64(step))
	}
	for child := range parser.ChildrenIter(node) {
		steps += countStepsUnder(child, span)
	}
	return steps
}
