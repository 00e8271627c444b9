package admission

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/annotations"
)

// The engine checks its context once per series, but a range function reads a whole window at each
// step, so one series can take hours. These functions are therefore wrapped in a check of their own.

var (
	// interrupted maps the address of a call's first argument to the error that ends its query.
	interrupted sync.Map
	// interruptions counts the queries in interrupted, so that other calls rarely need a lookup.
	interruptions atomic.Int64
)

func isRangeFunction(f *parser.Function) bool {
	return slices.Contains(f.ArgTypes, parser.ValueTypeMatrix)
}

func init() {
	for name, f := range parser.Functions {
		call := promql.FunctionCalls[name]
		if call == nil || !isRangeFunction(f) {
			continue
		}
		promql.FunctionCalls[name] = func(
			in []promql.Vector, m promql.Matrix, args parser.Expressions, h *promql.EvalNodeHelper,
		) (promql.Vector, annotations.Annotations) {
			if interruptions.Load() > 0 {
				if err, ok := interrupted.Load(&args[0]); ok {
					panic(err) // how the engine reports errors
				}
			}
			return call(in, m, args, h)
		}
	}
}

// interruptAfter makes the range functions of the query fail once ctx ends. The caller must call stop
// after evaluation.
func (q *query) interruptAfter(ctx context.Context) (stop func()) {
	// The engine passes no context to a function, only its arguments. Their address is the one thing by which a
	// call can tell which query it belongs to.
	var keys []*parser.Expr
	parser.Inspect(q.Statement().(*parser.EvalStmt).Expr, func(node parser.Node, _ []parser.Node) error {
		if call, ok := node.(*parser.Call); ok && isRangeFunction(call.Func) {
			keys = append(keys, &call.Args[0])
		}
		return nil
	})

	// Nothing is registered until the context ends, so that the wrappers normally cost one atomic load.
	done := make(chan struct{})
	cancel := context.AfterFunc(ctx, func() {
		defer close(done)

		// These are the errors of the engine's own check, so the client sees the same whichever notices first.
		var err error = promql.ErrQueryCanceled("expression evaluation")
		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			err = promql.ErrQueryTimeout("expression evaluation")
		}
		for _, key := range keys {
			interrupted.Store(key, err)
		}
		interruptions.Add(1)
	})
	return func() {
		if cancel() {
			return
		}

		// The function has started. Wait for it, or it could add its entries after they were deleted, and leak
		// them.
		<-done
		interruptions.Add(-1)
		for _, key := range keys {
			interrupted.Delete(key)
		}
	}
}
