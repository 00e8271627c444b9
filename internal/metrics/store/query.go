package store

import (
	"cmp"
	"context"
	"errors"
	"math"
	"net/http"
	"regexp"
	"runtime"
	"sync"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/util/annotations"
	"github.com/prometheus/prometheus/util/stats"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/metrics/admission"
)

// maxPoints limits the points per series of a range query, as in Prometheus: about a week at one-minute steps.
const maxPoints = 11000

// queryAPI answers queries for samples, series, labels and metadata.
type queryAPI struct {
	*env
	front    *frontend
	cluster  *cluster
	engine   admission.Engine
	tsdb     *tsdb.DB // for exemplars and statistics
	families *families
}

// lookback is the PromQL lookback delta, at Prometheus' default: a series without a sample this recent is stale.
const lookback = timing.Lookback

// promqlParser has all experimental syntax enabled, which does not affect standard queries.
var promqlParser = parser.NewParser(parser.Options{EnableExperimentalFunctions: true, EnableBinopFillModifiers: true})

// newEngine returns an engine without a query log, which therefore needs no Close.
func newEngine(e *env, gate *admission.Gate) admission.Engine {
	engine := promql.NewEngine(promql.EngineOpts{
		Logger: newSlogLogger(e.log), Reg: e.registry, MaxSamples: e.cfg.MaxSamples, Timeout: e.cfg.QueryTimeout,
		Parser: promqlParser, LookbackDelta: lookback, EnableAtModifier: true, EnableNegativeOffset: true,
		NoStepSubqueryIntervalFn: func(int64) int64 { return admission.DefaultSubqueryStep.Milliseconds() },
		EnableDelayedNameRemoval: e.cfg.Experimental, UseStartTimestamps: e.cfg.Experimental,
	})
	return admission.Engine{Engine: engine, Gate: gate, MaxSamples: e.cfg.MaxSamples, MaxSteps: e.cfg.maxSubquerySteps}
}

// query evaluates an instant query.
func (a *queryAPI) query(r *http.Request) (*apiResult, error) {
	at, err := param(r, "time", parseTime, a.cfg.Now())
	if err != nil {
		return nil, err
	}
	return runQuery(r, func(ctx context.Context, opts promql.QueryOpts) (promql.Query, error) {
		return a.engine.NewInstantQuery(ctx, a.cluster.queryable(isLocal(r)), opts, r.FormValue("query"), at)
	})
}

// queryRange evaluates a range query.
func (a *queryAPI) queryRange(r *http.Request) (*apiResult, error) {
	// The checks and their messages follow Prometheus, whose clients use this API.
	start, err := parseTime(r.FormValue("start"))
	if err != nil {
		return nil, badParam("start", err)
	}
	end, err := parseTime(r.FormValue("end"))
	if err != nil {
		return nil, badParam("end", err)
	} else if end.Before(start) {
		return nil, badParam("end", errors.New("end timestamp must not be before start time"))
	}
	step, err := parseDuration(r.FormValue("step"))
	if err != nil {
		return nil, badParam("step", err)
	}

	// The engine counts in milliseconds. A smaller step would be zero there, and the parts of a split query would
	// get other timestamps than the whole if fractions added up.
	step = step.Truncate(time.Millisecond)
	if step <= 0 {
		return nil, badParam("step",
			errors.New("zero or negative query resolution step widths are not accepted. Try a positive integer"))
	}

	// Subtract milliseconds, since Time.Sub saturates at 292 years and would let a longer range pass.
	if (end.UnixMilli()-start.UnixMilli())/step.Milliseconds() > maxPoints {
		return nil, a.rejections.Reject("steps", http.StatusBadRequest,
			"exceeded maximum resolution of 11,000 points per timeseries. "+
				"Try decreasing the query resolution (?step=XX)")
	}
	return runQuery(r, func(ctx context.Context, opts promql.QueryOpts) (promql.Query, error) {
		prepare := a.newRangeQuery
		if r.FormValue("stats") != "" { // statistics of a split query cannot be merged
			prepare = a.engine.NewRangeQuery
		}
		return prepare(ctx, a.cluster.queryable(isLocal(r)), opts, r.FormValue("query"), start, end, step)
	})
}

// runQuery executes the query that prepare returns, applying the parameters common to instant and
// range queries.
func runQuery(
	r *http.Request, prepare func(context.Context, promql.QueryOpts) (promql.Query, error),
) (*apiResult, error) {
	limit, limitErr := limitParam(r)

	// The default sets no limit of its own. The parameter can only shorten the engine's timeout.
	timeout, timeoutErr := param(r, "timeout", parseDuration, math.MaxInt64)
	lookback, lookbackErr := param(r, "lookback_delta", parseDuration, 0)
	if err := cmp.Or(limitErr, timeoutErr, lookbackErr); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(r.Context(), timeout)
	defer cancel()

	// Preparing may wait for memory. If the context ends meanwhile, that is a timeout and not the fault of the
	// query.
	q, err := prepare(ctx, promql.NewPrometheusQueryOpts(r.FormValue("stats") == "all", lookback, nil))
	if ctx.Err() != nil && errors.Is(err, ctx.Err()) {
		return nil, err
	} else if err != nil {
		return nil, badParam("query", err)
	}

	// Close hands the result's points back to the engine's pool, where another query would overwrite them. On
	// success, it must therefore wait until the response has been encoded.
	res := q.Exec(ctx)
	if res.Err != nil {
		q.Close()
		return nil, res.Err
	}
	data := queryData{value: res.Value}
	switch v := res.Value.(type) {
	case promql.Vector:
		data.value = truncate(v, limit, &res.Warnings)
	case promql.Matrix:
		data.value = truncate(v, limit, &res.Warnings)
	}
	if r.FormValue("stats") != "" {
		data.stats = stats.NewQueryStats(q.Stats())
	}
	return &apiResult{data: data, warnings: res.Warnings, close: q.Close}, nil
}

// queryData is the result of a query.
type queryData struct {
	value parser.Value
	stats stats.QueryStats // nil unless requested
}

// truncate keeps the first limit items, or all if that is 0. It adds a warning if it drops any.
func truncate[S ~[]E, E any](all S, limit int, warnings *annotations.Annotations) S {
	if limit == 0 || len(all) <= limit {
		return all
	}
	warnings.Add(errTruncated)
	return all[:limit]
}

// splitSteps is the minimum number of steps per part. Each part selects the series again, which outweighs the gain if
// it then evaluates only a few steps.
const splitSteps = 30

// maxParts limits the parts of a query. Each holds all selected series in memory, so on a large machine, one part per
// CPU would exhaust the query's budget.
const maxParts = 8

// splitQuery runs a range query as consecutive time ranges, one per CPU, because the engine is
// single-threaded per query. Steps are independent, so the result is unchanged. To stop all parts, cancel the context
// that was given to Exec. The method Cancel reaches only the first part.
type splitQuery struct {
	promql.Query // the first part; provides the remaining methods
	parts        []promql.Query
	engine       admission.Engine // limits the samples of each part, but not of the merged result
}

// newRangeQuery returns a range query, split if it is long.
func (a *queryAPI) newRangeQuery(
	ctx context.Context, q storage.Queryable, opts promql.QueryOpts,
	text string, start, end time.Time, step time.Duration,
) (promql.Query, error) {
	// Prepare the whole query first, so that it is checked against the limits as a whole. Otherwise whether it is
	// accepted would depend on the number of CPUs.
	whole, err := a.engine.NewRangeQuery(ctx, q, opts, text, start, end, step)
	if err != nil {
		return nil, err
	}
	steps := int(end.Sub(start)/step) + 1

	// Splitting is an optimization: the engine evaluates a query on one CPU. Each part selects its series again, so
	// it must have enough steps to be worth that.
	n := min(runtime.GOMAXPROCS(0), maxParts, steps/a.cfg.splitSteps)
	// Every part evaluates each subquery again; together they must stay within the step limit.
	n = min(n, a.cfg.maxSubquerySteps/max(1, int(admission.CountSubquerySteps(whole))))

	// Within a part, start() and its like would refer to that part, and change the result.
	if n < 2 || dependsOnRange(text) {
		return whole, nil
	}

	// Divide the steps rather than the time, so that each timestamp of the whole falls in exactly one part.
	whole.Close()
	all := &splitQuery{engine: a.engine}
	for i := range n {
		from := i * steps / n
		to := (i+1)*steps/n - 1
		first := start.Add(time.Duration(from) * step)
		last := start.Add(time.Duration(to) * step)
		part, err := a.engine.NewRangeQuery(ctx, q, opts, text, first, last, step)
		if err != nil {
			all.Close()
			return nil, err
		}
		all.parts = append(all.parts, part)
	}

	// The first part supplies the methods that splitQuery does not override.
	all.Query = all.parts[0]
	return all, nil
}

// dependsOnRange reports whether a query may call start(), end(), range() or step(). It ignores
// case and allows comments before the parenthesis.
var dependsOnRange = regexp.MustCompile(`(?i)(start|end|range|step)(\s|#.*)*\(`).MatchString

// Close implements promql.Query.
func (q *splitQuery) Close() {
	for _, part := range q.parts {
		part.Close()
	}
}

// Exec implements promql.Query.
func (q *splitQuery) Exec(ctx context.Context) *promql.Result {
	// One failure decides the result, so the other parts need not finish. They are stopped through their context,
	// because a part's Cancel races with the start of its Exec, and is lost if it comes first.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	all := &promql.Result{}
	results := make([]*promql.Result, len(q.parts))
	var firstFailure sync.Once
	var wg sync.WaitGroup
	for i, part := range q.parts {
		wg.Go(func() {
			results[i] = part.Exec(ctx)
			if results[i].Err == nil {
				return
			}

			// Later errors may only be the effect of the cancellation.
			firstFailure.Do(func() {
				all.Err = results[i].Err
				cancel()
			})
		})
	}
	wg.Wait()

	// Go through the parts in time order, which keeps each series' points sorted.
	var whole promql.Matrix
	for _, r := range results {
		all.Warnings.Merge(r.Warnings)
		if part, ok := r.Value.(promql.Matrix); ok {
			whole = concatMatrices(whole, part)
		}
	}
	all.Value = whole

	// The engine limits each part separately. Splitting must not multiply the limit.
	if all.Err == nil && whole.TotalSamples() > q.engine.MaxSamples {
		all.Err = q.engine.RejectSamples()
	}
	return all
}

// concatMatrices appends the points of b to the earlier points of a. The inputs and the result are
// sorted by labels.
func concatMatrices(a, b promql.Matrix) promql.Matrix {
	if len(a) == 0 {
		return b
	}
	all := make(promql.Matrix, 0, max(len(a), len(b)))
	for len(a) > 0 && len(b) > 0 {
		switch order := labels.Compare(a[0].Metric, b[0].Metric); {
		case order < 0:
			all = append(all, a[0])
			a = a[1:]
		case order > 0:
			all = append(all, b[0])
			b = b[1:]
		default:
			both := a[0]
			both.Floats = append(both.Floats, b[0].Floats...)
			both.Histograms = append(both.Histograms, b[0].Histograms...)
			all = append(all, both)
			a = a[1:]
			b = b[1:]
		}
	}
	return append(append(all, a...), b...)
}
