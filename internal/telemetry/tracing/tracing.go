// Package tracing tells a collector by OpenTelemetry's protocol which calls a request led to, and how long each took.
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

	"github.com/benchfs/benchfs/internal/version"
)

// closeTime bounds what the last spans may cost at the end.
const closeTime = 2 * time.Second

// Config says who is traced, and where that goes.
type Config struct {
	Collector string // "http://HOST:PORT", or "" for what OTEL_EXPORTER_OTLP_ENDPOINT says
	OneIn     int    // of so many requests that begin here one is traced, others are as their callers say; 0 = as OTEL_TRACES_SAMPLER says
	Service   string // "benchfsd", "benchfs"
	Instance  string // name of the node, if it is one

	Lost func(error) // is told why spans were lost; it counts for the whole process
}

// Open returns a tracer. close sends what is left. While the collector is away, spans are lost and nothing waits for it.
func Open(ctx context.Context, cfg Config) (t api.Tracer, closer func() error, err error) {
	var options []otlptracehttp.Option
	if cfg.Collector != "" {
		options = append(options, otlptracehttp.WithEndpointURL(cfg.Collector+"/v1/traces"))
	}
	otel.SetErrorHandler(otel.ErrorHandlerFunc(cfg.Lost))
	exporter, err := otlptracehttp.New(ctx, options...)
	if err != nil {
		return nil, nil, fmt.Errorf("send traces: %w", err)
	}
	about := []attribute.KeyValue{attribute.String("service.name", cfg.Service), attribute.String("service.version", version.String())}
	if cfg.Instance != "" {
		about = append(about, attribute.String("service.instance.id", cfg.Instance))
	}
	how := []trace.TracerProviderOption{trace.WithBatcher(exporter), trace.WithResource(resource.NewSchemaless(about...))}
	if cfg.OneIn > 0 {
		how = append(how, trace.WithSampler(trace.ParentBased(trace.TraceIDRatioBased(1/float64(cfg.OneIn)))))
	}
	p := trace.NewTracerProvider(how...)
	return p.Tracer("github.com/benchfs/benchfs"), func() error {
		ctx, cancel := context.WithTimeout(context.Background(), closeTime)
		defer cancel()
		_ = p.Shutdown(ctx) // Lost has been told
		return nil
	}, nil
}

// Wanted reports whether the environment names a collector.
func Wanted() bool {
	return os.Getenv("OTEL_EXPORTER_OTLP_ENDPOINT") != "" || os.Getenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") != ""
}
