package store

import (
	"strconv"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// object is a JSON object.
type object = map[string]any

// exprJSON converts a syntax tree to the format of Prometheus' parse_query, which its web UI renders. That format
// dictates the keys, including those that are always null here. Prometheus' own converter is in its HTTP API
// package, which would link the service discovery of every cloud provider.
func exprJSON(expr parser.Expr) any {
	// The null keys are for durations that are written as expressions, such as [5m*2]. The parser accepts those,
	// but they are not converted, which affects only the display. OriginalOffset is the offset as it was written;
	// Offset is set only for evaluation.
	switch n := expr.(type) {
	case *parser.AggregateExpr:
		return object{
			"type": "aggregation", "op": n.Op.String(), "expr": exprJSON(n.Expr), "param": exprJSON(n.Param),
			"grouping": nonNilList(n.Grouping), "without": n.Without,
		}
	case *parser.BinaryExpr:
		return object{
			"type": "binaryExpr", "op": n.Op.String(), "lhs": exprJSON(n.LHS), "rhs": exprJSON(n.RHS),
			"matching": matchingJSON(n.VectorMatching), "bool": n.ReturnBool,
		}
	case *parser.Call:
		args := make([]any, len(n.Args))
		for i, arg := range n.Args {
			args[i] = exprJSON(arg)
		}
		return object{"type": "call", "args": args, "func": object{
			"name": n.Func.Name, "argTypes": n.Func.ArgTypes,
			"variadic": n.Func.Variadic, "returnType": n.Func.ReturnType,
		}}
	case *parser.MatrixSelector:
		// The format has no nested selector: a range selector is an instant selector with more fields.
		o := exprJSON(n.VectorSelector).(object)
		o["type"] = "matrixSelector"
		o["range"] = n.Range.Milliseconds()
		o["rangeExpr"] = nil
		return o
	case *parser.SubqueryExpr:
		return object{
			"type": "subquery", "expr": exprJSON(n.Expr), "range": n.Range.Milliseconds(), "rangeExpr": nil,
			"offset": n.OriginalOffset.Milliseconds(), "offsetExpr": nil,
			"step": n.Step.Milliseconds(), "stepExpr": nil,
			"timestamp": n.Timestamp, "startOrEnd": startOrEndJSON(n.StartOrEnd),
		}
	case *parser.NumberLiteral:
		// The value is a string because JSON has no numbers for NaN and infinity.
		return object{"type": "numberLiteral", "val": strconv.FormatFloat(n.Val, 'f', -1, 64)}
	case *parser.ParenExpr:
		return object{"type": "parenExpr", "expr": exprJSON(n.Expr)}
	case *parser.StringLiteral:
		return object{"type": "stringLiteral", "val": n.Val}
	case *parser.UnaryExpr:
		return object{"type": "unaryExpr", "op": n.Op.String(), "expr": exprJSON(n.Expr)}
	case *parser.VectorSelector:
		return object{
			"type": "vectorSelector", "name": n.Name, "offset": n.OriginalOffset.Milliseconds(), "offsetExpr": nil,
			"matchers": matchersJSON(n.LabelMatchers), "timestamp": n.Timestamp,
			"startOrEnd": startOrEndJSON(n.StartOrEnd),
			"anchored":   n.Anchored, "smoothed": n.Smoothed,
		}
	}
	return nil // absent aggregation parameter
}

func matchingJSON(m *parser.VectorMatching) any {
	if m == nil {
		return nil
	}
	return object{
		"card": m.Card.String(), "labels": nonNilList(m.MatchingLabels), "on": m.On, "include": nonNilList(m.Include),
		"fillValues": map[string]*float64{"lhs": m.FillValues.LHS, "rhs": m.FillValues.RHS},
	}
}

func matchersJSON(in []*labels.Matcher) []object {
	out := make([]object, len(in))
	for i, m := range in {
		out[i] = object{"name": m.Name, "value": m.Value, "type": m.Type.String()}
	}
	return out
}

// nonNilList copies s so that nil encodes as [] rather than null.
func nonNilList(s []string) []string { return append([]string{}, s...) }

// startOrEndJSON encodes an @ start() or @ end() modifier.
func startOrEndJSON(i parser.ItemType) any {
	if i == 0 {
		return nil
	}
	return i.String()
}
