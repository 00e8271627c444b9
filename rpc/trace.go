package rpc

import (
	"context"
	"encoding/binary"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/trace"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/stats/zones"
)

// traceParent holds the trace ID and the parent span ID of a traced call.
type traceParent struct{ High, Low, Span uint64 }

// Code implements [codec.Message].
func (o *traceParent) Code(c *codec.Coder) {
	codec.Uint(c, &o.High)
	codec.Uint(c, &o.Low)
	codec.Uint(c, &o.Span)
}

func traceParentOf(s trace.SpanContext) traceParent {
	t := s.TraceID()
	id := s.SpanID()
	return traceParent{binary.BigEndian.Uint64(t[:8]), binary.BigEndian.Uint64(t[8:]), binary.BigEndian.Uint64(id[:])}
}

func (o *traceParent) context() trace.SpanContext {
	var t trace.TraceID
	var id trace.SpanID
	binary.BigEndian.PutUint64(t[:8], o.High)
	binary.BigEndian.PutUint64(t[8:], o.Low)
	binary.BigEndian.PutUint64(id[:], o.Span)
	remote := trace.SpanContextConfig{TraceID: t, SpanID: id, TraceFlags: trace.FlagsSampled, Remote: true}
	return trace.NewSpanContext(remote)
}

// startClientSpan starts the span of an outgoing call. Its parent is caller's span or, outside a
// handler, the span in ctx. It returns nil if the call is not sampled.
func (c *Client) startClientSpan(ctx context.Context, caller *callContext, addr string, q *request) trace.Span {
	var parent trace.SpanContext
	switch {
	case caller == nil:
		parent = trace.SpanContextFromContext(ctx)
	case caller.span == nil:
		return nil
	default:
		parent = caller.span.SpanContext()
	}
	_, span := c.cfg.Tracer.Start(trace.ContextWithSpanContext(context.Background(), parent), q.name,
		trace.WithSpanKind(trace.SpanKindClient), trace.WithTimestamp(q.start))
	if !span.IsRecording() {
		return nil
	}
	span.SetAttributes(attribute.String("server.address", addr), attribute.Int("benchfs.bytes", q.outBytes()+len(q.in)))
	q.parent = traceParentOf(span.SpanContext())
	return span
}

func endSpan(s trace.Span, o outcome) {
	if o != outcomeOK {
		s.SetStatus(codes.Error, o.String())
	}
	s.End()
}

// startServerSpan starts the span of an incoming call if the caller is tracing it, or if it is a
// top-level call that the sampler selects.
func (c *call) startServerSpan(o *traceParent) {
	ctx := context.Background()
	if *o != (traceParent{}) {
		ctx = trace.ContextWithRemoteSpanContext(ctx, o.context())
	}
	_, span := c.sc.s.cfg.Tracer.Start(ctx, c.m.name, trace.WithSpanKind(trace.SpanKindServer),
		trace.WithTimestamp(c.start))
	if span.IsRecording() {
		c.span = span
	}
}

var partNames = [...]string{
	zones.Queue: "benchfs.queue_ms", zones.Disk: "benchfs.disk_ms", zones.Network: "benchfs.network_ms",
	zones.Metadata: "benchfs.metadata_ms",
}

// endServerSpan records the call's latency breakdown and ends the span.
func (c *call) endServerSpan(o outcome) {
	for part, name := range partNames {
		if ns := c.spent[part].Load(); ns > 0 {
			c.span.SetAttributes(attribute.Float64(name, float64(ns)/1e6))
		}
	}
	endSpan(c.span, o)
}
