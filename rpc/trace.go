package rpc

import (
	"context"
	"encoding/binary"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

// origin is the span that a call comes from, if the call is traced.
type origin struct{ High, Low, Span uint64 }

// Code implements [codec.Message].
func (o *origin) Code(c *codec.Coder) {
	codec.Uint(c, &o.High)
	codec.Uint(c, &o.Low)
	codec.Uint(c, &o.Span)
}

func originOf(s trace.SpanContext) origin {
	t, id := s.TraceID(), s.SpanID()
	return origin{binary.BigEndian.Uint64(t[:8]), binary.BigEndian.Uint64(t[8:]), binary.BigEndian.Uint64(id[:])}
}

func (o *origin) context() trace.SpanContext {
	var t trace.TraceID
	var id trace.SpanID
	binary.BigEndian.PutUint64(t[:8], o.High)
	binary.BigEndian.PutUint64(t[8:], o.Low)
	binary.BigEndian.PutUint64(id[:], o.Span)
	return trace.NewSpanContext(trace.SpanContextConfig{TraceID: t, SpanID: id, TraceFlags: trace.FlagsSampled, Remote: true})
}

// traceOut begins the span of a call to another node: below the one of the call that caller serves, or of the program's own. It returns nil
// when the call is not traced.
func (c *Client) traceOut(ctx context.Context, caller *callContext, addr string, q *request) trace.Span {
	var parent trace.SpanContext
	switch {
	case caller == nil:
		parent = trace.SpanContextFromContext(ctx)
	case caller.span == nil:
		return nil
	default:
		parent = caller.span.SpanContext()
	}
	_, span := c.cfg.Tracer.Start(trace.ContextWithSpanContext(context.Background(), parent), q.name, trace.WithSpanKind(trace.SpanKindClient), trace.WithTimestamp(q.start))
	if !span.IsRecording() {
		return nil
	}
	span.SetAttributes(attribute.String("server.address", addr), attribute.Int("benchfs.bytes", q.outBytes()+len(q.in)))
	q.origin = originOf(span.SpanContext())
	return span
}

func endSpan(s trace.Span, o outcome) {
	if o != outcomeOK {
		s.SetStatus(codes.Error, o.String())
	}
	s.End()
}

// traceIn begins the span of a call from elsewhere, if its caller traces it, or if it is the first of a request and chance has it so.
func (c *call) traceIn(o *origin) {
	ctx := context.Background()
	if *o != (origin{}) {
		ctx = trace.ContextWithRemoteSpanContext(ctx, o.context())
	}
	_, span := c.p.s.cfg.Tracer.Start(ctx, c.m.name, trace.WithSpanKind(trace.SpanKindServer), trace.WithTimestamp(c.start))
	if span.IsRecording() {
		c.span = span
	}
}

var partNames = [...]string{zones.Queue: "benchfs.queue_ms", zones.Disk: "benchfs.disk_ms", zones.Network: "benchfs.network_ms", zones.Metadata: "benchfs.metadata_ms"}

// endTrace ends the span with what the call has waited for.
func (c *call) endTrace(o outcome) {
	for part, name := range partNames {
		if ns := c.spent[part].Load(); ns > 0 {
			c.span.SetAttributes(attribute.Float64(name, float64(ns)/1e6))
		}
	}
	endSpan(c.span, o)
}
