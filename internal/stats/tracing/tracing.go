// Package tracing exports request traces to an OpenTelemetry collector over OTLP/HTTP.
package tracing

import (
	"context"
	"fmt"
	"os"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	"go.opentelemetry.io/otel/sdk/resource"
	"go.opentelemetry.io/otel/sdk/trace"
	api "go.opentelemetry.io/otel/trace"

	"github.com/benchfs/benchfs/internal/base/version"
)

// shutdownTimeout bounds the final flush. A collector that does not respond delays every exit by this much.
const shutdownTimeout = 2 * time.Second

// Config configures sampling and export.
type Config struct {
	Collector string // "http://HOST:PORT"; empty means OTEL_EXPORTER_OTLP_ENDPOINT
	// SampleOneIn samples one in this many root spans. Other spans follow their parent. 0 defers to
	// OTEL_TRACES_SAMPLER.
	SampleOneIn int
	Service     string // "benchfsd", "benchfs"
	Instance    string // node ID; empty for clients

	OnError func(error) // receives export errors; installed process-wide
}

// Open returns a tracer and a function that flushes and stops it. If the collector is unreachable,
// spans are dropped without blocking requests.
func Open(ctx context.Context, cfg Config) (t api.Tracer, closer func() error, err error) {
	// The first retry would come after about 5 s, which is later than shutdownTimeout. With retries, a refused
	// connection would therefore delay every exit, and its error would never be reported. The cost is that a
	// collector that is busy for a moment loses a batch of spans, which OnError reports.
	options := []otlptracehttp.Option{otlptracehttp.WithRetry(otlptracehttp.RetryConfig{Enabled: false})}

	// An option overrides the standard OTEL_* variables, so each is passed only if it is configured.
	if cfg.Collector != "" {
		options = append(options, otlptracehttp.WithEndpointURL(cfg.Collector+"/v1/traces"))
	}
	otel.SetErrorHandler(otel.ErrorHandlerFunc(cfg.OnError))
	exporter, err := otlptracehttp.New(ctx, options...)
	if err != nil {
		return nil, nil, fmt.Errorf("create trace exporter: %w", err)
	}

	attrs := []attribute.KeyValue{attribute.String("service.name", cfg.Service)}
	attrs = append(attrs, attribute.String("service.version", version.String()))
	if cfg.Instance != "" {
		attrs = append(attrs, attribute.String("service.instance.id", cfg.Instance))
	}
	service := resource.NewSchemaless(attrs...)

	// The batcher exports in the background, and drops spans when its queue is full. Following the parent's
	// sampling decision keeps a trace complete across nodes.
	providerOptions := []trace.TracerProviderOption{trace.WithBatcher(exporter), trace.WithResource(service)}
	if cfg.SampleOneIn > 0 {
		sampler := trace.ParentBased(trace.TraceIDRatioBased(1 / float64(cfg.SampleOneIn)))
		providerOptions = append(providerOptions, trace.WithSampler(sampler))
	}
	p := trace.NewTracerProvider(providerOptions...)
	return p.Tracer("github.com/benchfs/benchfs"), func() error {
		// ctx has usually been canceled by now, which would discard the last spans.
		ctx, cancel := context.WithTimeout(context.Background(), shutdownTimeout)
		defer cancel()

		// The exporter reports failed exports itself, but not one that is still waiting for a response.
		if err := p.Shutdown(ctx); err != nil {
			cfg.OnError(fmt.Errorf("export the last traces: %w", err))
		}
		return nil
	}, nil
}

// EnabledByEnv reports whether an OTLP endpoint is set in the environment.
func EnabledByEnv() bool {
	return os.Getenv("OTEL_EXPORTER_OTLP_ENDPOINT") != "" || os.Getenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") != ""
}
