package admission

import (
	"cmp"
	"context"
	"errors"
	"math"
	"net/http"
	"time"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
)

// DefaultSubqueryStep is the resolution of a subquery that specifies none, as in x[1h:].
const DefaultSubqueryStep = time.Minute

// Engine is a [promql.QueryEngine] that charges the memory of a query to the context from
// [Gate.Enter] before the query allocates it. The Prometheus engine limits only samples, and only
// those of one query.
type Engine struct {
	Engine     *promql.Engine
	Gate       *Gate
	MaxSamples int // as configured in Engine
	MaxSteps   int // of all subqueries of a query
}

// NewInstantQuery implements [promql.QueryEngine].
func (e Engine) NewInstantQuery(
	ctx context.Context, q storage.Queryable, opts promql.QueryOpts, text string, at time.Time,
) (promql.Query, error) {
	return e.newQuery(ctx, q, text, func(q storage.Queryable) (promql.Query, error) {
		return e.Engine.NewInstantQuery(ctx, q, opts, text, at)
	})
}

// NewRangeQuery implements [promql.QueryEngine].
func (e Engine) NewRangeQuery(
	ctx context.Context, q storage.Queryable, opts promql.QueryOpts,
	text string, start, end time.Time, step time.Duration,
) (promql.Query, error) {
	return e.newQuery(ctx, q, text, func(q storage.Queryable) (promql.Query, error) {
		return e.Engine.NewRangeQuery(ctx, q, opts, text, start, end, step)
	})
}

func (e Engine) newQuery(
	ctx context.Context, source storage.Queryable, text string, prepare func(storage.Queryable) (promql.Query, error),
) (_ promql.Query, err error) {
	if err := e.Gate.CheckText(ctx, text); err != nil {
		return nil, err
	}
	q := &query{engine: e}
	q.Query, err = prepare(storage.QueryableFunc(func(from, to int64) (storage.Querier, error) {
		querier, err := source.Querier(from, to)
		return meteredQuerier{querier, q}, err
	}))
	if err != nil {
		return nil, err
	}
	stmt := q.Statement().(*parser.EvalStmt)
	treeErr := e.Gate.CheckTree(ctx, stmt.Expr)
	stepsErr := e.checkSteps(q)
	if err := cmp.Or(treeErr, stepsErr); err != nil {
		q.Close()
		return nil, err
	}
	q.estimator = newEstimator(stmt)
	return q, nil
}

// checkSteps checks a prepared query, in which duration expressions are already resolved. The engine
// allocates statistics for every subquery step up front, even if no series match.
func (e Engine) checkSteps(q promql.Query) error {
	switch steps := CountSubquerySteps(q); {
	case math.IsInf(steps, 1):
		return errors.New("invalid subquery: use a step of at least 1ms and a range below 292y")
	case steps > float64(e.MaxSteps):
		return e.Gate.rejections.Reject("steps", http.StatusBadRequest, "too many subquery steps (%.0f, limit %d): "+
			"use a larger step or a shorter range in [range:step], or a shorter query range", steps, e.MaxSteps)
	}
	return nil
}

// CountSubquerySteps returns an upper bound on the steps of all subqueries in q, or +Inf if one has
// an unusable range or step. Floating point avoids overflow.
func CountSubquerySteps(q promql.Query) float64 {
	stmt := q.Statement().(*parser.EvalStmt)
	return countStepsUnder(stmt.Expr, newTimeline(stmt))
}

func countStepsUnder(node parser.Node, t timeline) (steps float64) {
	t = t.enter(node)
	if n, ok := node.(*parser.SubqueryExpr); ok {
		if t.step <= 0 || n.Range < 0 {
			return math.Inf(1)
		}
		steps = math.Ceil(t.span / t.step)
	}
	for child := range parser.ChildrenIter(node) {
		steps += countStepsUnder(child, t)
	}
	return steps
}

// timeline is the timestamps at which a node is evaluated, in milliseconds.
type timeline struct{ span, step float64 }

func newTimeline(stmt *parser.EvalStmt) timeline {
	step := max(stmt.Interval.Milliseconds(), 1)
	return timeline{float64(stmt.End.UnixMilli() - stmt.Start.UnixMilli()), float64(step)}
}

func (t timeline) steps() float64 { return math.Floor(t.span/t.step) + 1 }

// enter returns the timeline of the children of node. The engine evaluates a subquery once, over its
// parent's span plus its own range, so nested ranges add up rather than multiply. Offsets shift the
// span without changing its length.
func (t timeline) enter(node parser.Node) timeline {
	switch n := node.(type) {
	case *parser.StepInvariantExpr: // evaluated at a single timestamp
		t.span = 0
	case *parser.SubqueryExpr:
		step := cmp.Or(n.Step, DefaultSubqueryStep)
		t = timeline{t.span + float64(n.Range.Milliseconds()), float64(step.Milliseconds())}
	}
	return t
}

// query is a prepared query.
type query struct {
	promql.Query
	engine    Engine
	estimator *estimator

	charged, expected int64 // bytes reserved for the estimate so far
	longestWindow     int   // most samples read from one series
}

// Exec implements [promql.Query].
func (q *query) Exec(ctx context.Context) *promql.Result {
	// Gate.Enter sets a deadline only for clients. The queries of rules and peers need one as well, because
	// interruptAfter cannot see the engine's own timeout.
	ctx, cancel := context.WithTimeout(ctx, q.engine.Gate.limits.Timeout)
	defer cancel()
	stopInterrupt := q.interruptAfter(ctx)
	defer stopInterrupt()
	removeMeters := q.meterCountValues(ctx)
	defer removeMeters()

	// The last Select makes the reservation. This call is for a query without selectors, which can still be large.
	if err := q.reserveEstimate(ctx); err != nil {
		return &promql.Result{Err: err}
	}
	result := q.Query.Exec(ctx)
	if _, ok := errors.AsType[promql.ErrTooManySamples](result.Err); ok {
		result.Err = q.engine.RejectSamples()
	}
	result.Err = Explain(ctx, result.Err)
	return result
}

// RejectSamples counts and returns the error for a query that holds too many samples.
func (e Engine) RejectSamples() error {
	return e.Gate.rejections.Reject("samples", http.StatusUnprocessableEntity,
		"query processing would load too many samples into memory (limit %d); "+
			"select fewer series or use a larger step, or raise metrics.max_query_samples", e.MaxSamples)
}

// reserveEstimate raises the query's reservation to the current estimate, once all selectors have
// been expanded. The engine evaluates nothing before that.
func (q *query) reserveEstimate(ctx context.Context) error {
	if q.estimator.pending > 0 {
		return nil
	}
	charged, expected := q.estimator.estimate()

	// The engine stops at MaxSamples, so more than that need not be expected. The factor of two allows for slices
	// that double as they grow.
	expected = min(expected, 2*pointBytes*int64(q.engine.MaxSamples))
	err := reserve(ctx, max(charged-q.charged, 0), max(expected-q.expected, 0))
	q.charged = max(q.charged, charged)
	q.expected = max(q.expected, expected)
	return err
}
