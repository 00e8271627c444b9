package store

import (
	"strconv"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
)

// object is a JSON object.
type object = map[string]any

// tree returns a query in the form that Prometheus' own pages draw.
func tree(expr parser.Expr) any {
	switch n := expr.(type) {
	case *parser.AggregateExpr:
		return object{
			"type": "aggregation", "op": n.Op.String(), "expr": tree(n.Expr), "param": tree(n.Param),
			"grouping": list(n.Grouping), "without": n.Without,
		}
	case *parser.BinaryExpr:
		return object{
			"type": "binaryExpr", "op": n.Op.String(), "lhs": tree(n.LHS), "rhs": tree(n.RHS),
			"matching": matching(n.VectorMatching), "bool": n.ReturnBool,
		}
	case *parser.Call:
		args := make([]any, len(n.Args))
		for i, arg := range n.Args {
			args[i] = tree(arg)
		}
		return object{"type": "call", "args": args, "func": object{
			"name": n.Func.Name, "argTypes": n.Func.ArgTypes, "variadic": n.Func.Variadic, "returnType": n.Func.ReturnType,
		}}
	case *parser.MatrixSelector:
		o := tree(n.VectorSelector).(object)
		o["type"], o["range"], o["rangeExpr"] = "matrixSelector", n.Range.Milliseconds(), nil
		return o
	case *parser.SubqueryExpr:
		return object{
			"type": "subquery", "expr": tree(n.Expr), "range": n.Range.Milliseconds(), "rangeExpr": nil,
			"offset": n.OriginalOffset.Milliseconds(), "offsetExpr": nil, "step": n.Step.Milliseconds(), "stepExpr": nil,
			"timestamp": n.Timestamp, "startOrEnd": preset(n.StartOrEnd),
		}
	case *parser.NumberLiteral:
		return object{"type": "numberLiteral", "val": strconv.FormatFloat(n.Val, 'f', -1, 64)}
	case *parser.ParenExpr:
		return object{"type": "parenExpr", "expr": tree(n.Expr)}
	case *parser.StringLiteral:
		return object{"type": "stringLiteral", "val": n.Val}
	case *parser.UnaryExpr:
		return object{"type": "unaryExpr", "op": n.Op.String(), "expr": tree(n.Expr)}
	case *parser.VectorSelector:
		return object{
			"type": "vectorSelector", "name": n.Name, "offset": n.OriginalOffset.Milliseconds(), "offsetExpr": nil,
			"matchers": matchers(n.LabelMatchers), "timestamp": n.Timestamp, "startOrEnd": preset(n.StartOrEnd),
			"anchored": n.Anchored, "smoothed": n.Smoothed,
		}
	}
	return nil // no parameter
}

func matching(m *parser.VectorMatching) any {
	if m == nil {
		return nil
	}
	return object{
		"card": m.Card.String(), "labels": list(m.MatchingLabels), "on": m.On, "include": list(m.Include),
		"fillValues": map[string]*float64{"lhs": m.FillValues.LHS, "rhs": m.FillValues.RHS},
	}
}

func matchers(in []*labels.Matcher) []object {
	out := make([]object, len(in))
	for i, m := range in {
		out[i] = object{"name": m.Name, "value": m.Value, "type": m.Type.String()}
	}
	return out
}

// list makes an empty list of none.
func list(s []string) []string { return append([]string{}, s...) }

// preset names start() or end() behind an @.
func preset(i parser.ItemType) any {
	if i == 0 {
		return nil
	}
	return i.String()
}
