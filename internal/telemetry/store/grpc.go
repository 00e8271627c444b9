package store

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/histogram"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection"
	"google.golang.org/grpc/status"

	"github.com/benchfs/benchfs/internal/telemetry/push"
	pb "github.com/benchfs/benchfs/rpc/metricspb"
)

// GRPC returns a handler for servers of HTTP/2 that answers what metricspb/metrics.proto describes, health checks and reflection.
func (s *Store) GRPC() http.Handler {
	g := grpc.NewServer(grpc.MaxRecvMsgSize(s.cfg.MaxRequestBytes + 64)) // a write has a head of some bytes
	pb.RegisterMetricsServer(g, &grpcAPI{s: s})
	grpc_health_v1.RegisterHealthServer(g, &grpcHealth{health.NewServer(), s})
	reflection.Register(g)
	mux := http.NewServeMux()
	mux.Handle("/", s.whenRead(g))
	mux.Handle(pb.Metrics_Write_FullMethodName, g)
	return s.guard(mux)
}

// grpcHealth tells whether the store takes writes.
type grpcHealth struct {
	*health.Server
	s *Store
}

func (h *grpcHealth) Check(ctx context.Context, r *grpc_health_v1.HealthCheckRequest) (*grpc_health_v1.HealthCheckResponse, error) {
	if h.s.Err() != nil { // which lasts until the next start
		h.Shutdown()
	}
	return h.Server.Check(ctx, r)
}

// grpcAPI asks the same questions as the HTTP API, and turns the answers into messages.
type grpcAPI struct {
	pb.UnimplementedMetricsServer
	s *Store
}

// fault gives an error the code that tells a client whether to try again.
func fault(err error) error {
	code := codes.Internal
	if no := (*refusal)(nil); errors.As(err, &no) {
		if code = codes.InvalidArgument; no.code == http.StatusServiceUnavailable {
			code = codes.Unavailable
		}
		return status.Error(code, err.Error())
	}
	switch classify(err).class {
	case "bad_data", "execution":
		code = codes.InvalidArgument
	case "timeout":
		code = codes.DeadlineExceeded
	case "canceled":
		code = codes.Canceled
	}
	return status.Error(code, err.Error())
}

func (g *grpcAPI) Write(_ context.Context, r *pb.WriteRequest) (*pb.WriteResponse, error) {
	b := writes.Get().(*write)
	defer g.s.done(b)
	err := g.s.take(b, len(r.Request))
	if err != nil {
		return nil, fault(err)
	}
	b.scope = push.Alone
	count, err := g.s.ingest(b, r.Request, snappy.Encode(nil, r.Request), true)
	if no := (*refusal)(nil); err != nil && !errors.As(err, &no) {
		return nil, status.Error(codes.Unavailable, err.Error()) // the store's fault, and to be sent again
	} else if err != nil {
		return nil, fault(err)
	}
	return &pb.WriteResponse{Samples: uint64(count.samples), Histograms: uint64(count.histograms), Exemplars: uint64(count.exemplars)}, nil
}

// form is the parameters of a question as the HTTP API has them.
type form url.Values

func (f form) time(name string, ms int64) form {
	if ms != 0 {
		f[name] = []string{formatTime(ms)}
	}
	return f
}

func (f form) limit(n uint32) form {
	f["limit"] = []string{strconv.Itoa(int(n))}
	return f
}

// ask has the HTTP API's part answer, and use what it said before it is gone.
func ask[T any](ctx context.Context, do answer, f form, use func(data T, rep *reply)) error {
	rep, err := do((&http.Request{Form: url.Values(f)}).WithContext(ctx))
	if err != nil {
		return fault(err)
	}
	if rep.close != nil {
		defer rep.close()
	}
	data, _ := rep.data.(T) // nil stands for an empty answer
	use(data, rep)
	return nil
}

func (g *grpcAPI) Query(ctx context.Context, r *pb.QueryRequest) (*pb.QueryResponse, error) {
	return result(ctx, g.s.query, r.Query, form{"query": {r.Query}}.time("time", r.Time).limit(r.Limit))
}

func (g *grpcAPI) QueryRange(ctx context.Context, r *pb.QueryRangeRequest) (*pb.QueryResponse, error) {
	f := form{"query": {r.Query}, "start": {formatTime(r.Start)}, "end": {formatTime(r.End)}, "step": {formatTime(r.Step)}}
	return result(ctx, g.s.queryRange, r.Query, f.limit(r.Limit))
}

func result(ctx context.Context, do answer, query string, f form) (*pb.QueryResponse, error) {
	out := &pb.QueryResponse{}
	return out, ask(ctx, do, f, func(data queryData, rep *reply) {
		out.Warnings, out.Infos = rep.warnings.AsStrings(query, 10, 10)
		switch v := data.value.(type) {
		case promql.Vector:
			for _, one := range v {
				out.Series = append(out.Series, &pb.Series{Labels: labelMap(one.Metric), Samples: []*pb.Sample{sampleOf(one.T, one.F, one.H)}})
			}
		case promql.Matrix:
			for _, one := range v {
				out.Series = append(out.Series, &pb.Series{Labels: labelMap(one.Metric), Samples: samplesBetween(one)})
			}
		case promql.Scalar:
			out.Series = []*pb.Series{{Samples: []*pb.Sample{{Time: v.T, Value: v.V}}}}
		case promql.String:
			out.Text = v.V
		}
	})
}

// labelMap copies labels, whose strings may lie in a block that is about to be closed.
func labelMap(ls labels.Labels) map[string]string {
	all := map[string]string{}
	ls.Range(func(l labels.Label) { all[strings.Clone(l.Name)] = strings.Clone(l.Value) })
	return all
}

// samplesBetween returns the samples of a series in the order of time.
func samplesBetween(s promql.Series) []*pb.Sample {
	all := make([]*pb.Sample, 0, len(s.Floats)+len(s.Histograms))
	for floats, histograms := s.Floats, s.Histograms; len(floats)+len(histograms) > 0; {
		if len(histograms) == 0 || len(floats) > 0 && floats[0].T < histograms[0].T {
			all, floats = append(all, sampleOf(floats[0].T, floats[0].F, nil)), floats[1:]
		} else {
			all, histograms = append(all, sampleOf(histograms[0].T, 0, histograms[0].H)), histograms[1:]
		}
	}
	return all
}

func sampleOf(t int64, v float64, h *histogram.FloatHistogram) *pb.Sample {
	if h == nil {
		return &pb.Sample{Time: t, Value: v}
	}
	out := &pb.Histogram{Count: h.Count, Sum: h.Sum}
	for it := h.AllBucketIterator(); it.Next(); {
		if b := it.At(); b.Count != 0 {
			out.Buckets = append(out.Buckets, &pb.Bucket{Lower: b.Lower, Upper: b.Upper, Count: b.Count})
		}
	}
	return &pb.Sample{Time: t, Histogram: out}
}

func (g *grpcAPI) Series(ctx context.Context, r *pb.SeriesRequest) (*pb.SeriesResponse, error) {
	out := &pb.SeriesResponse{}
	f := form{"match[]": r.Match}.time("start", r.Start).time("end", r.End).limit(r.Limit)
	return out, ask(ctx, g.s.series, f, func(found seriesList, rep *reply) {
		out.Warnings, _ = rep.warnings.AsStrings("", 10, 0)
		for _, ls := range found {
			out.Series = append(out.Series, &pb.Series{Labels: labelMap(ls)})
		}
	})
}

func (g *grpcAPI) LabelValues(ctx context.Context, r *pb.LabelValuesRequest) (*pb.LabelValuesResponse, error) {
	out := &pb.LabelValuesResponse{}
	values := func(hr *http.Request) (*reply, error) {
		hr.SetPathValue("name", r.Name)
		return g.s.labelValues(hr)
	}
	f := form{"match[]": r.Match}.time("start", r.Start).time("end", r.End).limit(r.Limit)
	return out, ask(ctx, values, f, func(found []string, rep *reply) {
		out.Warnings, _ = rep.warnings.AsStrings("", 10, 0)
		for _, v := range found {
			out.Values = append(out.Values, strings.Clone(v))
		}
	})
}

func (g *grpcAPI) Stats(context.Context, *pb.StatsRequest) (*pb.StatsResponse, error) {
	head := g.s.db.Head()
	return &pb.StatsResponse{Series: head.NumSeries(), First: head.MinTime(), Last: head.MaxTime()}, nil
}

func (g *grpcAPI) BuildInfo(ctx context.Context, _ *pb.BuildInfoRequest) (*pb.BuildInfoResponse, error) {
	out := &pb.BuildInfoResponse{}
	return out, ask(ctx, g.s.buildInfo, nil, func(info map[string]string, _ *reply) {
		out.Version, out.Revision, out.GoVersion = info["version"], info["revision"], info["goVersion"]
	})
}
